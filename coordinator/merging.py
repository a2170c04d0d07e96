"""Carries out the command Aggregate: frozen inputs in, a durable global adapter and its report out."""

import json
import multiprocessing
import os
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import structlog

from raflora.common.errors import CorruptStore, NotFinite, RafloraError
from raflora.common.lora.adapter import Adapter
from raflora.common.lora.codec import MAX_MAGNITUDE, encoded_pieces, extreme_of, name_of_lora_A, name_of_lora_B
from raflora.common.system.failpoints import reach
from raflora.coordinator.aggregation.clipping import ChangeRule
from raflora.coordinator.aggregation.report import RoundReport
from raflora.coordinator.aggregation.round import (
    Aggregated,
    AggregationInput,
    AggregationJob,
    Run,
    aggregate,
    initialise_pool,
)
from raflora.coordinator.federation.requests import DIVERGED
from raflora.coordinator.federation.rounds import RoundRecord
from raflora.coordinator.federation.state import State
from raflora.coordinator.federation.step import Aggregate
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.secure_aggregation.merging import merge_masked
from raflora.coordinator.stores.blobs import FileBlobs

MAX_THREADS = 4  # each holds a module's factors; more cores are worth processes
_FEW_DIRECTIONS = 32  # stacked; with more of them the time goes into numpy, which needs no interpreter
_REPORTS_KEPT = 64  # read: after every round the last twenty are looked at
MAX_SHARE = 0.1  # of what an update may hold: who starts from an adapter at that bound could send nothing back

log = structlog.get_logger()


class AdapterDiverged(RafloraError):
    """The merged adapter holds numbers that no trained one does; trying again will not mend that."""

    reason = "diverged"


@dataclass(frozen=True)
class MergedRound:
    """What a round brought about."""

    adapter: Adapter
    adapter_digest: str
    report: RoundReport
    seconds: float
    train_loss: float | None = None  # of a masked round, whose clients tell no loss of their own

    def to_json(self) -> str:
        """For the journal."""
        told = {} if self.train_loss is None else {"train_loss": self.train_loss}
        return json.dumps({"report": self.report.to_json(), "aggregation_seconds": self.seconds, **told})


@lru_cache(maxsize=_REPORTS_KEPT)
def report_from_json(text: str) -> tuple[RoundReport, float]:
    """The report and the seconds that the aggregation took. Raises CorruptStore for what this version does not know."""
    content = json.loads(text)
    try:
        return RoundReport.from_json(content["report"]), float(content["aggregation_seconds"])
    except TypeError as error:
        raise CorruptStore(f"a round's report: {error}; a newer version wrote it, start that one") from None


def train_loss_of(record: RoundRecord) -> float | None:
    """The clients' mean training loss, by examples; None if nobody tells any."""
    told = [c.update for c in record.contributions if "train_loss" in c.update.metrics]
    if not told:
        summed: float | None = json.loads(record.report_json).get("train_loss")
        return summed
    return sum(u.metrics["train_loss"] * u.num_examples for u in told) / sum(u.num_examples for u in told)


def make_pool(processes: int) -> Executor:
    """Who merges modules: fresh processes (a fork would inherit gRPC's threads and the state lock), or threads here.

    numpy works without the interpreter's lock, so threads use the cores too; processes never hold up the event loop.
    """
    if processes == 0:
        return ThreadPoolExecutor(min(MAX_THREADS, os.cpu_count() or 1), thread_name_prefix="merge")
    context = multiprocessing.get_context("spawn")
    return ProcessPoolExecutor(processes, mp_context=context, initializer=initialise_pool)


def merge(
    command: Aggregate,
    manifest: Manifest,
    levels: tuple[int, ...],
    blobs: FileBlobs,
    pool: Executor,
    *,
    rule: ChangeRule | None = None,
) -> MergedRound:
    """Verifies every input's digest, aggregates, and makes the result durable. Blocking.

    Raises CorruptStore if a blob changed on disk, NotFinite if the result is not finite, Diverged if it is absurd.
    """
    started, train_loss = time.perf_counter(), None
    try:
        if command.masked is None:
            aggregated = _merge_open(command, manifest, levels, blobs, pool, rule=rule)
        else:
            aggregated, train_loss = merge_masked(command, command.masked, manifest, levels, blobs)
    except np.linalg.LinAlgError as error:
        raise NotFinite(f"round {command.number}: the singular values did not converge: {error}") from error
    reach("adapter.merged")
    check_slices(aggregated.adapter, manifest, levels)
    digest = blobs.put_pieces(encoded_pieces(aggregated.adapter))
    reach("adapter.stored")
    report = aggregated.report
    seconds = time.perf_counter() - started
    log.info(
        "aggregated",
        round=command.number,
        updates=len(command.inputs),
        rho=round(report.rho, 4),
        effective_rank=round(report.effective_rank, 2),
        half_passes=report.certificate.half_passes,
        residual=float(f"{report.certificate.residual:.2g}"),
        captured=round(report.certificate.captured, 6),
        seconds=round(seconds, 3),
    )
    return MergedRound(aggregated.adapter, digest, report, seconds, train_loss)


def _merge_open(
    command: Aggregate,
    manifest: Manifest,
    levels: tuple[int, ...],
    blobs: FileBlobs,
    pool: Executor,
    *,
    rule: ChangeRule | None,
) -> Aggregated:
    digests = [command.previous_digest, *(c.update.digest for c in command.inputs)]
    paths = {digest: blobs.open(digest) for digest in digests}
    job = AggregationJob(
        spec=manifest.update_spec,
        wire_dtype=manifest.adapter.wire_dtype,
        global_rank=manifest.adapter.global_rank,
        previous=paths[command.previous_digest],
        inputs=tuple(
            AggregationInput(
                client_id=c.client_id,
                path=paths[c.update.digest],
                rank=c.rank,
                scaling=manifest.scaling(c.rank),
                num_examples=c.update.num_examples,
                steps=manifest.steps(c.update.num_examples),
            )
            for c in command.inputs
        ),
        options=manifest.aggregation.options,
        levels=levels,
        rule=rule,
    )
    verifying = [pool.submit(blobs.verify, digest) for digest in digests]  # while they are merged
    try:
        return aggregate(job, _run_of(job, pool))
    finally:
        for verified in verifying:
            verified.result()  # bytes that changed on disk are told first: whatever else went wrong follows from them


def _run_of(job: AggregationJob, pool: Executor) -> Run:
    """Who maps the modules: small ones go through one thread, for several would only wait for the interpreter."""
    directions = sum(entry.rank for entry in job.inputs)
    is_small = isinstance(pool, ThreadPoolExecutor) and directions <= _FEW_DIRECTIONS
    return map if is_small else pool.map


def check_slices(adapter: Adapter, manifest: Manifest, ranks: Iterable[int]) -> None:
    """Whether clients of these ranks, and of the global one, could train on from their slices. Raises Diverged."""
    ranks = {*ranks, manifest.adapter.global_rank}
    every = [*adapter.tensors.values(), *(matrix for f in adapter.modules.values() for matrix in (f.lora_A, f.lora_B))]
    smallest = min(1.0, *(manifest.scaling(rank) for rank in ranks))  # what lora_B is divided by
    if all(extreme_of(matrix) / smallest <= MAX_SHARE * MAX_MAGNITUDE for matrix in every):
        return  # whatever the ranks
    largest, where = max(_magnitudes(adapter, manifest, ranks))
    if largest > MAX_SHARE * MAX_MAGNITUDE:
        raise AdapterDiverged(
            f"{DIVERGED}: {where} holds {largest:.3g}, at most {MAX_SHARE * MAX_MAGNITUDE:g} is "
            "published; the last adapter stays; a lower training.learning_rate needs a new federation"
        )


def _magnitudes(adapter: Adapter, manifest: Manifest, ranks: Iterable[int]) -> Iterator[tuple[float, str]]:
    """The largest number of every tensor as it would be handed out, and its name."""
    yield 0.0, "nothing"
    for name, tensor in adapter.tensors.items():
        yield extreme_of(tensor), name
    for name, factors in adapter.modules.items():
        yield extreme_of(factors.lora_A), name_of_lora_A(name)
        largest = np.maximum(factors.lora_B.max(axis=0), -factors.lora_B.min(axis=0))  # no copy, as abs would make
        columns = np.maximum.accumulate(largest)  # [rank]: of the first 1, 2, 3 ... columns
        for rank in ranks:
            yield float(columns[min(rank, adapter.rank) - 1]) / manifest.scaling(rank), name_of_lora_B(name)


def change_rule(manifest: Manifest, state: State) -> ChangeRule | None:
    """For the open round; None: whatever a site sends is taken whole."""
    times, opened = manifest.aggregation.max_change, state.open
    if times is None or opened is None:
        return None
    learning_rate = manifest.learning_rate(opened.number, num_rounds=opened.num_rounds)
    if not state.history:
        return ChangeRule(times, learning_rate)
    report, _ = report_from_json(state.history[-1].report_json)
    return ChangeRule(times, learning_rate, report.clipping.pace)
