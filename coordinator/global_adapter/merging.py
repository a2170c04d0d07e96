"""Execution of the `Aggregate` command: turns a round's frozen inputs into a durable global adapter and a report.

This module also derives a round's clipping rule from the settings and the previous round's report.
"""

import json
import multiprocessing
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from math import nan, sqrt
from pathlib import Path

import numpy as np
import structlog

from raflora.common.changes.references import Patch
from raflora.common.changes.replica import Replica
from raflora.common.errors import CorruptStore, NotFinite, RafloraError
from raflora.common.lora.adapter import Adapter, Array
from raflora.common.lora.codec import (
    MAX_MAGNITUDE,
    extreme_of,
    is_within,
    name_of_lora_A,
    name_of_lora_B,
    read_module,
    read_tensor,
    tensor_in,
)
from raflora.common.lora.core_matrix import name_of_core
from raflora.common.modes import TrainedParts
from raflora.common.recipe.update_weight import update_weight
from raflora.common.system.failpoints import reach
from raflora.common.system.threads import in_threads, num_threads, single_threaded_blas
from raflora.coordinator.aggregation.clipping import ChangeRule, MuonReach
from raflora.coordinator.aggregation.merge import AggregationResult, MapFunction
from raflora.coordinator.aggregation.report import RoundReport
from raflora.coordinator.aggregation.round import AggregationInput, AggregationJob, initialize_pool, merge_of
from raflora.coordinator.federation.requests import DIVERGED
from raflora.coordinator.federation.rounds import ReplicaRecord, RoundRecord
from raflora.coordinator.federation.state import State
from raflora.coordinator.federation.step import Aggregate
from raflora.coordinator.global_adapter.change_files import base_replica, store_patch, store_replica
from raflora.coordinator.global_adapter.module_jobs import (
    FinishedModule,
    FinishedModules,
    adapter_pieces,
    finish_module,
)
from raflora.coordinator.global_adapter.server_momentum import stored_momentum
from raflora.coordinator.manifest import Manifest, transfers_changes
from raflora.coordinator.migrate import current_report
from raflora.coordinator.round_phases import PhaseTimer
from raflora.coordinator.secure_aggregation.merging import masked_merge
from raflora.coordinator.stores.blobs import FileBlobs

_FEW_DIRECTIONS = 32  # with more stacked directions, the time is spent in numpy, which releases the GIL
_REPORTS_KEPT = 64  # parsed reports to cache; the last 20 are read after every round
# The fraction of an update's maximum magnitude that the adapter may reach. A client that started from an adapter at
# the maximum could not upload a valid update.
MAX_SHARE = 0.1

log = structlog.get_logger()


class AdapterDiverged(RafloraError):
    """The aggregated adapter has values too large to result from normal training. Retrying does not help."""

    reason = "diverged"


@dataclass(frozen=True)
class MergedRound:
    """The result of aggregating a round."""

    adapter: Adapter
    adapter_digest: str
    report: RoundReport
    seconds: float
    train_loss: float | None = None  # set under secure aggregation, where clients report no individual loss
    change: float | None = None  # see `relative_change`; measured only if automatic recovery may need it
    replica: ReplicaRecord | None = None
    phases: Mapping[str, float] = field(default_factory=dict)  # in seconds; see round_phases.py

    def to_json(self) -> str:
        """Serialize the report for the journal."""
        optional = {"train_loss": self.train_loss, "change": self.change, "phase_seconds": dict(self.phases) or None}
        known = {name: value for name, value in optional.items() if value is not None}
        return json.dumps({"report": self.report.to_json(), "aggregation_seconds": self.seconds, **known})


@lru_cache(maxsize=_REPORTS_KEPT)
def report_from_json(text: str) -> tuple[RoundReport, float]:
    """Parse a round's report and its aggregation time. Raises CorruptStore for fields unknown to this version."""
    content = json.loads(text)
    try:
        return RoundReport.from_json(current_report(content["report"])), float(content["aggregation_seconds"])
    except TypeError as error:
        raise CorruptStore(f"round report: {error}; a newer version wrote it, so run that version") from None


def train_loss_of(record: RoundRecord) -> float:
    """Return the clients' mean training loss, weighted by examples, or NaN if no loss was reported."""
    reported = [c.update for c in record.contributions if "train_loss" in c.update.metrics]
    if not reported:
        return float(json.loads(record.report_json).get("train_loss", nan))
    total = sum(update.covered_examples for update in reported)
    return sum(update.metrics["train_loss"] * update.covered_examples for update in reported) / total


def make_pool(processes: int) -> Executor:
    """Create the pool that aggregates modules: spawned processes, or threads if `processes` is 0.

    Processes are not forked, because a fork would inherit gRPC's threads and the state lock. Threads also use several
    CPU cores, since numpy releases the GIL, but processes never stall the event loop.
    """
    if processes == 0:
        return ThreadPoolExecutor(num_threads(), thread_name_prefix="merge")
    context = multiprocessing.get_context("spawn")
    return ProcessPoolExecutor(processes, mp_context=context, initializer=initialize_pool)


def merge(
    command: Aggregate,
    manifest: Manifest,
    levels: tuple[int, ...],
    blobs: FileBlobs,
    pool: Executor,
    *,
    rule: ChangeRule | None = None,
) -> MergedRound:
    """Verify the digest of every input, aggregate the updates, and store the result durably. Blocking.

    Raises CorruptStore if a blob changed on disk, NotFinite if the result is not finite, and AdapterDiverged if its
    values are too large.
    """
    started = time.perf_counter()
    timer = PhaseTimer()
    run = _run_of(command, manifest, pool)
    try:
        with timer.phase("checks"):
            _verify_inputs(command, blobs)
            if command.masked is None:
                plan = merge_of(replace(_job_of(command, manifest, levels, blobs), rule=rule), run)
                train_loss = None
            else:
                plan, train_loss = masked_merge(command, command.masked, manifest, levels, blobs)
            base = base_replica(command, manifest, blobs) if transfers_changes(manifest) else None
        with ExitStack() as stack:
            with timer.phase("merge"), single_threaded_blas():
                held = Replica(blobs.open(base.digest), manifest.replica_layout) if base else None
                jobs = plan.jobs()
                results = run(partial(finish_module, held), jobs)
                if isinstance(results, Generator):
                    stack.callback(results.close)  # after an error, this cancels the jobs that have not started
                writers = stack.enter_context(ThreadPoolExecutor(2, thread_name_prefix="changes"))
                tensors = plan.tensors() | _frozen_head(command, manifest, partial(tensor_in, plan.previous))
                running = FinishedModules(_checked(results, tensors, manifest, levels))
                if not jobs:
                    check_slices(Adapter({}, tensors), manifest, levels)
                stores = (store_patch, store_replica) if base else ()
                stored = [writers.submit(each, running, tensors, manifest.replica_layout, blobs) for each in stores]
                digest = _store_adapter(running, tensors, manifest, blobs)
                modules = [running.wait_for(job.name) for job in jobs]
                aggregated = plan.result({each.name: each.merged for each in modules}, tensors)
            replica = None
            if base is not None:
                with timer.phase("store"):
                    patch, following = (each.result() for each in stored)
                    replica = base.after(Patch(base.digest, patch), following, aggregated.change_bounds)
    except np.linalg.LinAlgError as error:
        raise NotFinite(f"round {command.number}: the singular values did not converge: {error}") from error
    seconds = time.perf_counter() - started
    change = None
    if command.measures_change:
        change = relative_change(blobs.open(command.previous_digest), aggregated.adapter, manifest)
    merged = MergedRound(
        aggregated.adapter, digest, aggregated.report, seconds, train_loss, change, replica, timer.seconds
    )
    _log_round(command, merged, modules, timer)
    return merged


def finish_round(
    aggregated: AggregationResult,
    command: Aggregate,
    manifest: Manifest,
    levels: Iterable[int],
    previous_tensor: Callable[[str], Array],
) -> AggregationResult:
    """Return a round's result with the head and the check that `merge` gives it. Raises AdapterDiverged.

    `previous_tensor` reads a tensor of the previous global adapter by its name.
    """
    tensors = {**aggregated.adapter.tensors, **_frozen_head(command, manifest, previous_tensor)}
    adapter = Adapter(aggregated.adapter.modules, tensors)
    check_slices(adapter, manifest, levels)
    return replace(aggregated, adapter=adapter)


def relative_change(previous: Path, adapter: Adapter, manifest: Manifest) -> float:
    """Return the root mean square by which a round changed the adapted layers' outputs, for inputs of unit variance."""
    rank = manifest.adapter.global_rank
    square = 0.0
    layout = manifest.global_layout
    for module in manifest.spec.modules:
        if manifest.trained_parts is TrainedParts.CORE:
            name = name_of_core(module.name)
            moved = manifest.scaling(rank) * (adapter.tensors[name] - read_tensor(previous, layout, name))
            square += float(np.vdot(moved, moved))
        else:
            new = adapter.modules[module.name]
            old = read_module(previous, layout, module.name)
            left = np.hstack([new.lora_B, -old.lora_B])
            right = np.vstack([new.lora_A, old.lora_A])
            square += float(np.vdot(left.T @ left, right @ right.T))
    return round(sqrt(max(0.0, square) / sum(module.out_features for module in manifest.spec.modules)), 3)


def _job_of(command: Aggregate, manifest: Manifest, levels: tuple[int, ...], blobs: FileBlobs) -> AggregationJob:
    plan = manifest.plan(command.number, "", training=command.training)
    weights = [update_weight(plan, c.update.num_examples, c.update.rounds_covered or 1.0) for c in command.inputs]
    return AggregationJob(
        spec=manifest.update_spec,
        wire_dtype=manifest.adapter.wire_dtype,
        global_rank=manifest.adapter.global_rank,
        previous=blobs.open(command.previous_digest),
        inputs=tuple(
            AggregationInput(
                client_id=c.client_id,
                path=blobs.open(c.update.digest),
                rank=c.rank,
                scaling=manifest.scaling(c.rank),
                num_examples=counted.weight,
                steps=manifest.steps(counted.examples, command.training, c.update.partial),
                core_steps=manifest.core_steps(counted.examples, command.training),
            )
            for c, counted in zip(command.inputs, weights, strict=True)
        ),
        options=manifest.aggregation.options,
        balances=manifest.balances_slices,
        has_changes=manifest.uploads_changes,
        levels=levels,
        momentum=stored_momentum(command, manifest, blobs),
    )


def _verify_inputs(command: Aggregate, blobs: FileBlobs) -> None:
    digests = [command.previous_digest, *(each.update.digest for each in command.inputs)]
    list(in_threads(blobs.verify, digests, num_values=sum(each.update.size_bytes for each in command.inputs)))


def _frozen_head(command: Aggregate, manifest: Manifest, previous_tensor: Callable[[str], Array]) -> dict[str, Array]:
    """Return a frozen head, bit for bit. A client may train it, and even a mean of equal values is rounded."""
    return {each.name: np.array(previous_tensor(each.name)) for each in manifest.spec.tensors if command.freezes_head}


def _checked(
    running: Iterable[FinishedModule], tensors: dict[str, Array], manifest: Manifest, levels: Iterable[int]
) -> Iterator[FinishedModule]:
    """Raise AdapterDiverged before any file of such an adapter is complete. The first module stands for the tensors."""
    for number, module in enumerate(running):
        check_slices(Adapter({module.name: module.merged.factors}, {} if number else tensors), manifest, levels)
        yield module


def _store_adapter(modules: FinishedModules, tensors: dict[str, Array], manifest: Manifest, blobs: FileBlobs) -> str:
    """Write the adapter while its jobs run, and return its digest."""

    def pieces() -> Iterator[bytes | memoryview]:
        yield from adapter_pieces(manifest.global_layout, modules, tensors)
        reach("adapter.merged")

    digest = modules.store(pieces(), blobs)
    reach("adapter.stored")
    return digest


def _log_round(command: Aggregate, merged: MergedRound, modules: Iterable[FinishedModule], timer: PhaseTimer) -> None:
    report = merged.report
    log.info(
        "aggregated",
        round=command.number,
        updates=len(command.inputs),
        rho=round(report.rho, 4),
        effective_rank=round(report.effective_rank, 2),
        half_passes=report.certificate.half_passes,
        residual=float(f"{report.certificate.residual:.2g}"),
        captured=round(report.certificate.captured, 6),
        seconds=round(merged.seconds, 3),
        phases=merged.phases,
        jobs_cpu_seconds=round(sum(each.cpu_seconds for each in modules), 3),
        **timer.cpu_seconds(),
    )


def _run_of(command: Aggregate, manifest: Manifest, pool: Executor) -> MapFunction:
    """Return the map function for the modules. Small jobs use one thread, since more would contend for the GIL."""
    directions = manifest.extra_core_rank + sum(each.rank for each in command.inputs)
    is_small = isinstance(pool, ThreadPoolExecutor) and directions <= _FEW_DIRECTIONS
    return map if is_small else pool.map


def check_slices(adapter: Adapter, manifest: Manifest, ranks: Iterable[int]) -> None:
    """Raise AdapterDiverged unless clients of these ranks and of the global rank could train from their slices."""
    ranks = {*ranks, manifest.adapter.global_rank}
    every = [*adapter.tensors.values(), *(matrix for f in adapter.modules.values() for matrix in (f.lora_A, f.lora_B))]
    smallest = min(1.0, *(manifest.scaling(rank) for rank in ranks))  # slicing divides lora_B by the scaling
    if all(is_within(matrix, smallest * MAX_SHARE * MAX_MAGNITUDE) for matrix in every):
        return  # within the bound at every rank
    largest, where = max(_magnitudes(adapter, manifest, ranks))
    if largest > MAX_SHARE * MAX_MAGNITUDE:
        raise AdapterDiverged(
            f"{DIVERGED}: {where} reaches {largest:.3g}, above the limit of {MAX_SHARE * MAX_MAGNITUDE:g}; "
            "the previous adapter is kept"
        )


def _magnitudes(adapter: Adapter, manifest: Manifest, ranks: Iterable[int]) -> Iterator[tuple[float, str]]:
    """Yield the largest magnitude and the name of every tensor, as it would be sent to clients."""
    yield 0.0, "nothing"
    for name, tensor in adapter.tensors.items():
        yield extreme_of(tensor), name
    for name, factors in adapter.modules.items():
        yield extreme_of(factors.lora_A), name_of_lora_A(name)
        largest = np.maximum(factors.lora_B.max(axis=0), -factors.lora_B.min(axis=0))  # abs() would make a copy
        columns = np.maximum.accumulate(largest)  # [rank]: the maximum over the first 1, 2, 3 ... columns
        for rank in ranks:
            yield float(columns[min(rank, adapter.rank) - 1]) / manifest.scaling(rank), name_of_lora_B(name)


def change_rule(manifest: Manifest, state: State) -> ChangeRule | None:
    """Return the clipping rule for the open round, or None if updates are not clipped."""
    times = manifest.aggregation.max_change
    opened = state.open
    if times is None or opened is None:
        return None
    plan = manifest.plan(opened.number, "", num_rounds=opened.num_rounds, head=state.head, training=opened.training)
    uses_muon = plan.muon_step or plan.step_bound
    muon = MuonReach(plan, manifest.adapter.global_rank, len(manifest.spec.modules)) if uses_muon else None
    rule = ChangeRule(times, plan.learning_rate, by_factors=muon is not None or state.freezes_head, muon=muon)
    rule = replace(rule, ignores_head=muon is not None and state.freezes_head)
    if not state.adapter_round:
        return rule
    report, _ = report_from_json(state.history[state.adapter_round - 1].report_json)
    return replace(rule, pace=report.clipping.pace, factor_paces=report.clipping.factor_paces)
