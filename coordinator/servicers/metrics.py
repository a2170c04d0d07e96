"""The status as numbers for Prometheus. No label has the name of a client, so there are never more than a few."""

import asyncio
from collections import Counter
from collections.abc import Iterator, Mapping

from raflora.common.telemetry.metric_names import LOSS, SCORES
from raflora.common.telemetry.metrics import MetricsConfig, Reading, counter, exposed, gauge
from raflora.coordinator.federation.state import Membership
from raflora.coordinator.service import CoordinatorService
from raflora.coordinator.servicers.interceptor import refusals
from raflora.coordinator.servicers.status_view import SharedStatus
from raflora.v1 import status_pb2 as pb

MAX_PARTITIONS = 32  # of ranks; a federation has one for each of its ranks
_MEASURES = (*SCORES, LOSS)  # clients may measure others under any name
_STATES = ("waiting", "working", "late", "done", "failed")


READ_SECONDS = 10.0  # Prometheus' own patience


async def show_metrics(config: MetricsConfig, meter: "Meter") -> None:
    """Until cancelled. Raises ConfigError if the address cannot be had."""
    loop = asyncio.get_running_loop()

    async def read() -> list[Reading]:
        return meter.read()

    # The state belongs to the event loop; who looks waits in a thread of his own.
    with exposed(config, lambda: asyncio.run_coroutine_threadsafe(read(), loop).result(READ_SECONDS)):
        await asyncio.Event().wait()


class Meter:
    """Reads a coordinator, on its event loop."""

    def __init__(self, service: CoordinatorService) -> None:
        self._service = service
        self._status = SharedStatus(service)

    def read(self) -> list[Reading]:
        """Everything, as it stands."""
        engine = self._service.engine
        members = Counter(map(engine.state.standing_of, engine.state.clients.values()))
        return [
            *readings_of(self._status.newest()),
            Reading(
                "raflora_clients",
                "Clients that ever joined, by how they stand to the federation.",
                {(standing,): members[standing] for standing in (*Membership, "revoked", "done")},
                ("state",),
            ),
            gauge("raflora_waiting_requests", "Changes of the state that wait for the journal.", engine.queue_length),
            Reading(
                "raflora_refusals",
                "Calls that were refused, by the reason that the caller was told.",
                {(reason,): number for reason, number in refusals.items()},
                ("reason",),
                "counter",
            ),
        ]


def readings_of(status: pb.FederationStatus) -> Iterator[Reading]:
    """What a status says in numbers."""
    phases = {name.removeprefix("PHASE_").lower(): number for name, number in pb.Phase.items() if number}
    about = ("federation", "version", "method", "base_model", "task")
    named = (status.federation, status.software_version, status.method, status.base_model, status.task)
    yield Reading("raflora_federation_info", "What this coordinator serves; always 1.", {named: 1}, about)
    yield Reading(
        "raflora_phase",
        "1 for where the federation stands, 0 for the others.",
        {(name,): number == status.phase for name, number in phases.items()},
        ("phase",),
    )
    yield gauge("raflora_paused", "Whether no further round opens.", status.paused)
    yield gauge("raflora_round", "The open round, or the next one.", status.round)
    yield gauge("raflora_planned_rounds", "Rounds after which the federation ends.", status.num_rounds)
    yield gauge(
        "raflora_warnings", "What an operator should look at; `raflora status` has the texts.", len(status.warnings)
    )
    yield gauge(
        "raflora_outdated_clients",
        "Clients with an older version than this coordinator's.",
        len(status.outdated_clients),
    )
    yield _assignments(status)
    yield gauge(
        "raflora_deadline_seconds", "Until the open round's deadline; 0: none is open.", status.deadline_seconds
    )
    yield counter("raflora_adapter_sent_bytes", "Adapter bytes to clients since the start.", status.bytes_sent)
    yield counter(
        "raflora_adapter_received_bytes", "Adapter bytes from clients since the start.", status.bytes_received
    )
    yield gauge("raflora_open_uploads", "Uploads that are arriving.", status.uploads_open)
    yield gauge("raflora_disk_used_bytes", "Of blobs and uploads.", status.disk_bytes)
    yield gauge("raflora_disk_free_bytes", "On the state folder's disk.", status.disk_free_bytes)
    yield from _last_round(status.last_round)
    if status.HasField("gains"):
        gains = status.gains
        yield Reading(
            "raflora_gain_clients",
            "Clients that tell what the federation gained them over training alone, by more than their uncertainty.",
            {
                ("better",): gains.better,
                ("worse",): gains.worse,
                ("unclear",): gains.sites - gains.better - gains.worse,
            },
            ("than_alone",),
        )
        yield gauge("raflora_gain_ratio", "Their mean gain: a share of their held-out records.", gains.mean)


def _assignments(status: pb.FederationStatus) -> Reading:
    names = {
        pb.ASSIGNMENT_STATE_WORKING: "working",
        pb.ASSIGNMENT_STATE_DONE: "done",
        pb.ASSIGNMENT_STATE_FAILED: "failed",
    }
    found = Counter("late" if one.late else names.get(one.state, "waiting") for one in status.assignments)
    return Reading(
        "raflora_round_clients",
        "Clients of the open round, by how far they are; late: heartbeats are missing.",
        {(state,): found[state] for state in _STATES},
        ("state",),
    )


def _last_round(last: pb.RoundSummary) -> Iterator[Reading]:
    """Of the newest finished round; nothing before the first."""
    yield counter("raflora_published_rounds", "Rounds whose adapter is published.", last.round)
    if not last.round:
        return
    seconds: dict[tuple[str, ...], float] = {
        ("training",): last.training_seconds,
        ("aggregation",): last.aggregation_seconds,
        ("evaluation",): last.evaluation_seconds,
    }
    yield Reading("raflora_last_round_seconds", "What the last round took, by phase.", seconds, ("phase",))
    yield gauge("raflora_last_round_updates", "Updates in the newest adapter.", len(last.contributions))
    yield gauge("raflora_last_round_train_loss", "The clients' mean, by their examples.", last.train_loss)
    yield gauge("raflora_effective_rank", "Of the newest adapter: exp of its spectrum's entropy.", last.effective_rank)
    yield Reading(
        "raflora_energy_ratio",
        "Share of the newest adapter's energy, by partition of the ranks.",
        {(f"{part.low + 1}-{part.high}",): part.energy_share for part in last.partitions[:MAX_PARTITIONS]},
        ("ranks",),
    )
    scores = {**_scores("federated", last.federated_metrics), **_scores("central", last.central_metrics)}
    if scores:
        text = "What the last evaluation measured: federated on the clients' data, central on the operator's."
        yield Reading("raflora_evaluation", text, scores, ("source", "measure"))


def _scores(source: str, metrics: Mapping[str, float]) -> dict[tuple[str, ...], float]:
    return {(source, name): metrics[name] for name in _MEASURES if name in metrics}
