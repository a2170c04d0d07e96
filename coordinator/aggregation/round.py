"""The merge (merge.py) of a round's readable updates, from validated files or from adapters in memory.

Files are read lazily. A method that averages products keeps a bounded part of one module in memory per pool worker,
however many clients there are. The exception is a layer narrower than five times the global rank, for which all of the
module's factors are loaded. This module never writes or waits.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from pathlib import Path

from threadpoolctl import threadpool_limits

from raflora.common.changes.row_file import RowFile
from raflora.common.changes.upload import ChangeLayout
from raflora.common.errors import AdapterMismatch, InvalidRequest
from raflora.common.lora.adapter import Adapter, AdapterSpec, MixedRankAdapter
from raflora.common.lora.codec import Layout, StoredAdapter, WireDtype
from raflora.common.lora.core_matrix import slice_core_names, with_zero_cores, without_cores
from raflora.common.system.memory import keep_memory_flat
from raflora.coordinator.aggregation.clipping import ChangeRule
from raflora.coordinator.aggregation.contents import ChangeFile, HeldUpdate, UpdateContent, UpdateFile
from raflora.coordinator.aggregation.merge import AggregationResult, MapFunction, RoundMerge
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.aggregation.momentum import Momentum
from raflora.coordinator.aggregation.site_updates import SiteUpdate, SiteUpdates, with_clipping

_LAYOUTS_KEPT = 64  # more distinct ranks than a federation has; bounds the cache


@dataclass(frozen=True)
class AggregationInput:
    """An accepted update in the store. It was validated against its layout on arrival."""

    client_id: str
    path: Path
    rank: int
    scaling: float  # the factor by which the client multiplied lora_B @ lora_A
    num_examples: int
    steps: int = 1  # the optimizer steps that the client took; used by a ChangeRule
    core_steps: float = 1.0  # the core matrices are weighted by num_examples / core_steps; see Manifest.core_steps


@dataclass(frozen=True)
class AggregationJob:
    """All inputs of a round's aggregation, in picklable form."""

    spec: AdapterSpec  # the inputs' spec; includes a core matrix per module if clients train one with their slices
    wire_dtype: WireDtype  # the inputs' dtype
    global_rank: int
    previous: Path  # the global adapter that the round started from, in float32
    inputs: tuple[AggregationInput, ...]  # kept sorted by client id
    options: MethodOptions
    levels: tuple[int, ...]  # the distinct ranks in the federation; for the report only
    rule: ChangeRule | None = None  # None: no clipping
    momentum: Momentum | None = None
    balances: bool = True  # see Manifest.balances_slices
    has_changes: bool = False  # the inputs are compressed changes

    def __post_init__(self) -> None:
        inputs = tuple(sorted(self.inputs, key=lambda entry: entry.client_id))
        _check_ids([entry.client_id for entry in inputs])
        object.__setattr__(self, "inputs", inputs)

    @cached_property
    def cores(self) -> frozenset[str]:
        """The names of the core matrices that clients train with their slices."""
        return slice_core_names((m.name for m in self.spec.modules), (t.name for t in self.spec.tensors))

    @cached_property
    def previous_spec(self) -> AdapterSpec:
        """The spec of the global adapter, which excludes those core matrices."""
        return without_cores(self.spec)


@dataclass(frozen=True)
class EffectiveUpdate:
    """One client's trained adapter in memory, with its scaling folded in (raflora.common.lora.adapter.effective)."""

    client_id: str
    adapter: Adapter | MixedRankAdapter
    num_examples: int
    steps: int = 1  # the optimizer steps that the client took; used by a ChangeRule
    scaling: float = 1.0  # the scaling that is folded in; used by a ChangeRule
    core_steps: float = 1.0  # as in AggregationInput
    change: RowFile | None = None  # the compressed upload; if given, it is merged in place of `adapter`


def aggregate(job: AggregationJob, run: MapFunction = map) -> AggregationResult:
    """Compute the next global adapter and its report, module by module through `run` (`map` or a pool's map).

    The method's errors propagate. NotFinite names the module and the client with the largest update.
    """
    return merge_of(job, run).run(run)


def merge_of(job: AggregationJob, run: MapFunction = map) -> RoundMerge:
    """Decide on the clipping, which needs the sizes of all changes, and return the merge."""
    layouts = {rank: _layout(job.spec, rank, job.wire_dtype) for rank in {entry.rank for entry in job.inputs}}
    change_layouts = {rank: ChangeLayout(layout) for rank, layout in layouts.items()}

    def content_of(entry: AggregationInput) -> UpdateContent:
        if job.has_changes:
            return ChangeFile(entry.scaling, RowFile(entry.path, change_layouts[entry.rank], entry.client_id))
        return UpdateFile(entry.scaling, entry.client_id, entry.path, layouts[entry.rank])

    sites = [SiteUpdate(e.client_id, content_of(e), e.rank, e.num_examples, e.steps, e.core_steps) for e in job.inputs]
    inputs = SiteUpdates(sites, bool(job.cores))
    previous = StoredAdapter(job.previous, _layout(job.previous_spec, job.global_rank, WireDtype.FLOAT32))
    merge = RoundMerge(previous, inputs, job.options, job.levels, job.momentum, job.balances and inputs.has_cores)
    return merge if job.rule is None else with_clipping(merge, inputs, job.rule, run)


def aggregate_adapters(
    previous: Adapter,
    updates: Sequence[EffectiveUpdate],
    options: MethodOptions,
    levels: Sequence[int] = (),
    rule: ChangeRule | None = None,
    *,
    run: MapFunction = map,
    momentum: Momentum | None = None,
    balances: bool = True,
) -> AggregationResult:
    """Aggregate in-memory adapters, reproducibly to the bit. The other arguments are as in AggregationJob."""
    updates = sorted(updates, key=lambda update: update.client_id)
    _check_ids([update.client_id for update in updates])
    has_cores = bool(slice_core_names(previous.modules, updates[0].adapter.tensors))
    shapes = _shapes_of(with_zero_cores(previous, previous.rank) if has_cores else previous)
    for update in updates:
        if _shapes_of(update.adapter) != shapes:
            raise AdapterMismatch(f"{update.client_id}: its modules or tensors differ from the global adapter's")
    inputs = SiteUpdates([_site_update(update) for update in updates], has_cores)
    merge = RoundMerge(previous, inputs, options, tuple(levels), momentum, balances and has_cores)
    return (merge if rule is None else with_clipping(merge, inputs, rule, map)).run(run)


def initialize_pool() -> None:
    """Initialize a pool process for `run`. It uses one BLAS thread, because results can depend on the thread count."""
    threadpool_limits(limits=1)
    keep_memory_flat()  # megabyte-sized matrices are allocated and freed as often as the coordinator's messages


def _site_update(update: EffectiveUpdate) -> SiteUpdate:
    adapter = update.adapter
    held = HeldUpdate(update.scaling, adapter.modules, adapter.tensors)
    return SiteUpdate(
        client_id=update.client_id,
        content=held if update.change is None else ChangeFile(update.scaling, update.change),
        rank=adapter.rank,
        num_examples=update.num_examples,
        steps=update.steps,
        core_steps=update.core_steps,
    )


@lru_cache(maxsize=_LAYOUTS_KEPT)
def _layout(spec: AdapterSpec, rank: int, dtype: WireDtype) -> Layout:
    # A Layout caches the header of the entire file, so reuse it instead of recomputing that for every module.
    return Layout(spec, rank, dtype)


def _shapes_of(adapter: Adapter | MixedRankAdapter) -> tuple[dict[str, tuple[int, int]], dict[str, tuple[int, ...]]]:
    """Return the names and shapes without building a spec, whose validation is too slow for a thousand updates."""
    modules = {name: (f.lora_B.shape[0], f.lora_A.shape[1]) for name, f in adapter.modules.items()}
    return modules, {name: tensor.shape for name, tensor in adapter.tensors.items()}


def _check_ids(client_ids: Sequence[str]) -> None:
    if not client_ids:
        raise InvalidRequest("aggregation: no updates; an empty round keeps its adapter and is not aggregated")
    if len(set(client_ids)) != len(client_ids):
        raise InvalidRequest("aggregation: a client has two updates in one round; one each is expected")
