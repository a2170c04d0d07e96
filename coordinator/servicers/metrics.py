"""The coordinator's Prometheus metrics. No label contains a client name, so cardinality stays low."""

import asyncio
from collections import Counter
from collections.abc import Iterator, Mapping
from math import isnan

from raflora.common.telemetry.metric_names import LOSS, SCORES
from raflora.common.telemetry.metrics import MetricsConfig, Reading, counter, exposed, gauge
from raflora.coordinator.federation.state import Membership
from raflora.coordinator.service import CoordinatorService
from raflora.coordinator.servicers.interceptor import refusals
from raflora.coordinator.servicers.status_view import SharedStatus
from raflora.v1 import status_pb2 as pb

MAX_PARTITIONS = 32  # rank partitions to export; a federation has one per distinct rank
_MEASURES = (*SCORES, LOSS)  # a fixed list, because clients can report other metrics under any name
_STATES = ("waiting", "working", "late", "done", "failed")


READ_SECONDS = 10.0  # Prometheus's default scrape timeout


async def show_metrics(config: MetricsConfig, meter: MetricsCollector) -> None:
    """Serve the metrics until canceled. Raises ConfigError if the address cannot be bound."""
    loop = asyncio.get_running_loop()

    async def read() -> list[Reading]:
        return meter.read()

    # The state belongs to the event loop, so each scrape waits for it in its own thread.
    with exposed(config, lambda: asyncio.run_coroutine_threadsafe(read(), loop).result(READ_SECONDS)):
        await asyncio.Event().wait()


class MetricsCollector:
    """Collects a coordinator's metrics. Use it only on the coordinator's event loop."""

    def __init__(self, service: CoordinatorService) -> None:
        self._service = service
        self._status = SharedStatus(service)

    def read(self) -> list[Reading]:
        """Return the current value of every metric."""
        engine = self._service.engine
        members = Counter(map(engine.state.status_of, engine.state.clients.values()))
        return [
            *readings_of(self._status.newest()),
            Reading(
                "raflora_clients",
                "Clients that have ever joined, by membership state.",
                {(status,): members[status] for status in (*Membership, "revoked", "done")},
                ("state",),
            ),
            gauge(
                "raflora_waiting_requests", "State changes waiting to be written to the journal.", engine.queue_length
            ),
            Reading(
                "raflora_refusals",
                "Rejected calls, by the reason returned to the caller.",
                {(reason,): number for reason, number in refusals.items()},
                ("reason",),
                "counter",
            ),
        ]


def readings_of(status: pb.FederationStatus) -> Iterator[Reading]:
    """Yield the metrics derived from a status message."""
    phases = {name.removeprefix("PHASE_").lower(): number for name, number in pb.Phase.items() if number}
    about = ("federation", "version", "method", "base_model", "task")
    named = (status.federation, status.software_version, status.method, status.base_model, status.task)
    yield Reading(
        "raflora_federation_info", "The federation that this coordinator serves; always 1.", {named: 1}, about
    )
    yield Reading(
        "raflora_phase",
        "1 for the federation's current phase, 0 for the others.",
        {(name,): number == status.phase for name, number in phases.items()},
        ("phase",),
    )
    yield gauge("raflora_paused", "1 if the federation is paused and opens no new rounds.", status.paused)
    yield gauge("raflora_round", "Number of the open round, or of the next one.", status.round)
    yield gauge("raflora_planned_rounds", "Total number of planned rounds.", status.num_rounds)
    yield gauge("raflora_warnings", "Number of active warnings; `raflora status` lists them.", len(status.warnings))
    yield gauge(
        "raflora_outdated_clients",
        "Clients with an older version than this coordinator's.",
        len(status.outdated_clients),
    )
    yield _assignments(status)
    yield gauge(
        "raflora_deadline_seconds",
        "Seconds until the open round's deadline; 0 if none is open.",
        status.deadline_seconds,
    )
    yield counter("raflora_adapter_sent_bytes", "Adapter bytes sent to clients since startup.", status.bytes_sent)
    yield counter(
        "raflora_adapter_received_bytes", "Adapter bytes received from clients since startup.", status.bytes_received
    )
    yield gauge("raflora_open_uploads", "Uploads in progress.", status.uploads_open)
    yield gauge("raflora_disk_used_bytes", "Disk space used by blobs and uploads.", status.disk_bytes)
    yield gauge("raflora_disk_free_bytes", "Free space on the state folder's disk.", status.disk_free_bytes)
    yield from _last_round(status.last_round, status.restored_round if status.HasField("restored_round") else None)
    if status.HasField("gains"):
        gains = status.gains
        yield Reading(
            "raflora_gain_clients",
            "Clients that report a gain over local-only training, by outcome; unclear: within their uncertainty.",
            {
                ("better",): gains.better,
                ("worse",): gains.worse,
                ("unclear",): gains.sites - gains.better - gains.worse,
            },
            ("than_alone",),
        )
        yield gauge("raflora_gain_ratio", "Mean reported gain, as a fraction of the held-out records.", gains.mean)


def _assignments(status: pb.FederationStatus) -> Reading:
    names = {
        pb.ASSIGNMENT_STATE_WORKING: "working",
        pb.ASSIGNMENT_STATE_DONE: "done",
        pb.ASSIGNMENT_STATE_FAILED: "failed",
    }
    found = Counter("late" if one.late else names.get(one.state, "waiting") for one in status.assignments)
    return Reading(
        "raflora_round_clients",
        "Clients in the open round, by task state; late: heartbeats are missing.",
        {(state,): found[state] for state in _STATES},
        ("state",),
    )


def _last_round(last: pb.RoundSummary, restored: pb.RoundSummary | None) -> Iterator[Reading]:
    """Yield the metrics of the latest finished round. Before the first round, only the round counter is yielded."""
    yield counter("raflora_published_rounds", "Rounds whose adapter has been published.", last.round)
    if not last.round:
        return
    seconds: dict[tuple[str, ...], float] = {
        ("training",): last.training_seconds,
        ("aggregation",): last.aggregation_seconds,
        ("evaluation",): last.evaluation_seconds,
    }
    yield Reading("raflora_last_round_seconds", "Duration of the last round, by phase.", seconds, ("phase",))
    yield gauge("raflora_last_round_updates", "Updates aggregated into the latest adapter.", len(last.contributions))
    if not isnan(last.train_loss):
        yield gauge("raflora_last_round_train_loss", "Mean training loss, weighted by examples.", last.train_loss)
    yield gauge(
        "raflora_effective_rank",
        "Effective rank of the latest adapter: exp of its spectral entropy.",
        last.effective_rank,
    )
    yield Reading(
        "raflora_energy_ratio",
        "Fraction of the latest adapter's energy, by rank partition.",
        {(f"{part.low + 1}-{part.high}",): part.energy_share for part in last.partitions[:MAX_PARTITIONS]},
        ("ranks",),
    )
    current = restored or last
    scores = {**_scores("federated", current.federated_metrics), **_scores("central", current.central_metrics)}
    if scores:
        text = "Metrics of the last evaluation: federated on the clients' data, central on the operator's."
        yield Reading("raflora_evaluation", text, scores, ("source", "measure"))


def _scores(source: str, metrics: Mapping[str, float]) -> dict[tuple[str, ...], float]:
    return {(source, name): metrics[name] for name in _MEASURES if name in metrics}
