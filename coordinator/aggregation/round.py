"""Aggregation of one round: from validated files or in-memory adapters to the next global adapter and its report.

The result depends only on the input, not on the order of arrival, the number of processes or the map function. Files
are read lazily. A method that averages products keeps only a few blocks of one module in memory per pool worker,
however many clients there are. The exception is a layer narrower than five times the global rank, for which all of the
module's factors are loaded. This module never writes or waits.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, lru_cache, partial
from math import prod
from pathlib import Path
from typing import Protocol, TypeVar

import numpy as np
from threadpoolctl import ThreadpoolController, threadpool_limits

from raflora.common.errors import AdapterMismatch, InvalidRequest, NotFinite
from raflora.common.lora.adapter import Adapter, AdapterSpec, Array, Factors, MixedRankAdapter
from raflora.common.lora.codec import Layout, WireDtype, read_module, read_tensor
from raflora.common.lora.core_matrix import (
    balanced,
    core_delta,
    core_spectra,
    name_of_core,
    prepare_for_core_training,
    slice_core_names,
    without_cores,
)
from raflora.common.lora.moments import merged_core, name_of_moments, with_moments
from raflora.common.system.memory import keep_memory_flat
from raflora.coordinator.aggregation.certificate import worst_of
from raflora.coordinator.aggregation.clipping import (
    NO_CLIPPING,
    ChangeRule,
    Changes,
    Clipping,
    KeptFractions,
    clip,
    clipped_factors,
    scale_change,
    square_of,
    squares_by_factor,
)
from raflora.coordinator.aggregation.low_rank import Matrix
from raflora.coordinator.aggregation.method import MergedModule, MethodOptions
from raflora.coordinator.aggregation.methods import make_method
from raflora.coordinator.aggregation.momentum import Momentum
from raflora.coordinator.aggregation.report import Participation, RoundReport, report_round
from raflora.coordinator.aggregation.stored import ClippedPart, StoredPart, StoredUpdates
from raflora.coordinator.aggregation.updates import parts_of

_LAYOUTS_KEPT = 64  # more distinct ranks than a federation has; bounds the cache
_S = TypeVar("_S")
_T = TypeVar("_T")


class MapFunction(Protocol):
    """A map function that runs in this process or in a pool and returns results in input order."""

    def __call__(self, function: Callable[[_S], _T], each: Sequence[_S], /) -> Iterable[_T]:
        """Apply the function to every item."""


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
    has_moments: bool = False  # the file also holds the input moments of its core matrices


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

    @cached_property
    def spec_with_moments(self) -> AdapterSpec:
        """The spec of the inputs that hold moments."""
        return with_moments(self.spec, self.global_rank)

    def layout_of(self, entry: AggregationInput) -> Layout:
        """Return the layout of an input's file."""
        kind = entry.rank, entry.has_moments
        if kind not in self._layouts:
            spec = self.spec_with_moments if entry.has_moments else self.spec
            self._layouts[kind] = _layout(spec, entry.rank, self.wire_dtype)
        return self._layouts[kind]

    @cached_property
    def _layouts(self) -> dict[tuple[int, bool], Layout]:
        return {}


@dataclass(frozen=True)
class EffectiveUpdate:
    """One client's trained adapter in memory, with its scaling folded in (raflora.common.lora.adapter.effective)."""

    client_id: str
    adapter: Adapter | MixedRankAdapter
    num_examples: int
    steps: int = 1  # the optimizer steps that the client took; used by a ChangeRule
    scaling: float = 1.0  # the scaling that is folded in; used by a ChangeRule
    core_steps: float = 1.0  # as in AggregationInput
    moments: Mapping[str, Array] = field(default_factory=dict)  # of its core matrices, by wire name; empty: none


@dataclass(frozen=True)
class AggregationResult:
    """The result of a round's aggregation."""

    adapter: Adapter  # the next global adapter
    report: RoundReport  # covers the adapter only, not changes to the base model
    # By module, what every client adds to its frozen weight. Empty unless the method changes the base model.
    base_changes: Mapping[str, Factors] = field(default_factory=dict)
    change_bounds: tuple[float, ...] = ()  # as in ReplicaRecord


@dataclass(frozen=True)
class _Cohort:
    """The clients whose updates are aggregated, in order."""

    client_ids: tuple[str, ...]
    num_examples: tuple[int, ...]


@dataclass(frozen=True)
class _Module:
    """A module's state at the start of the round."""

    name: str
    previous: Factors
    core: Array | None = None  # the clients' merged core matrix, if they trained one with their slices
    momentum: Momentum | None = None


def aggregate(job: AggregationJob, run: MapFunction = map) -> AggregationResult:
    """Compute the next global adapter and its report, module by module through `run` (`map` or a pool's map).

    The method's errors propagate. NotFinite names the module and the client with the largest update.
    """
    make_method(job.options)  # reject an unknown method here rather than inside the pool
    names = [module.name for module in job.spec.modules]
    tensor_names = [tensor.name for tensor in job.previous_spec.tensors]
    with blas().limit(limits=1):
        kept, clipping = _clipped_stored(job, run)
        merged = dict(zip(names, run(partial(_merge_stored, job, kept), names), strict=True))
        tensors = dict(zip(tensor_names, run(partial(_next_tensor, job, kept), tensor_names), strict=True))
    ranks, num_examples = zip(*((entry.rank, entry.num_examples) for entry in job.inputs), strict=True)
    return _with_clipping(
        assembled(merged, tensors, Participation(ranks, num_examples, job.levels, bool(job.cores))), clipping
    )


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
    cohort = _Cohort(
        client_ids=tuple(update.client_id for update in updates),
        num_examples=tuple(update.num_examples for update in updates),
    )
    _check_ids(cohort.client_ids)
    started = (
        prepare_for_core_training(previous, balances=balances)
        if slice_core_names(previous.modules, updates[0].adapter.tensors)
        else previous
    )
    shapes = _shapes_of(started)
    for update in updates:
        if _shapes_of(update.adapter) != shapes:
            raise AdapterMismatch(f"{update.client_id}: its modules or tensors differ from the global adapter's")
    with blas().limit(limits=1):
        updates, clipping = _clipped(started, updates, rule)
        cores = slice_core_names(previous.modules, started.tensors)
        tensors = {
            name: _average((update.adapter.tensors[name] for update in updates), _weights(updates, is_core=False))
            for name in started.tensors
            if name not in cores
        }
        held = [
            (
                _Module(
                    name, factors, _held_core(updates, name) if cores else None, momentum and momentum.of_module(name)
                ),
                [update.adapter.modules[name] for update in updates],
            )
            for name, factors in previous.modules.items()
        ]
        if momentum is not None:
            tensors = {name: momentum.on_tensor(name, mean, previous.tensors[name]) for name, mean in tensors.items()}
        merged = dict(zip(previous.modules, run(partial(_merge_held, options, cohort), held), strict=True))
    ranks = tuple(update.adapter.rank for update in updates)
    return _with_clipping(
        assembled(merged, tensors, Participation(ranks, cohort.num_examples, tuple(levels), started is not previous)),
        clipping,
    )


def _clipped_stored(job: AggregationJob, run: MapFunction) -> tuple[KeptFractions, Clipping]:
    """Compute the fraction of each stored update's change to keep, and the clipping statistics."""
    if job.rule is None:
        return KeptFractions(), NO_CLIPPING
    spec = job.spec
    names = [tensor.name for tensor in job.spec.tensors]
    beside = dict(zip(names, run(partial(_square_stored, job, job.rule), names), strict=True))
    squares = run(partial(_squares_stored, job), [m.name for m in spec.modules])
    of_both, of_lora_A = _summed(squares, 2, len(job.inputs), job.global_rank)
    of_index = sum(m.out_features + m.in_features for m in spec.modules)
    changes = Changes(
        client_ids=tuple(entry.client_id for entry in job.inputs),
        ranks=tuple(entry.rank for entry in job.inputs),
        steps=tuple(entry.steps for entry in job.inputs),
        squares=of_both,
        of_lora_A=of_lora_A,
        scalings=np.array([entry.scaling for entry in job.inputs]),
        input_share=sum(m.in_features for m in spec.modules) / max(1, of_index),
        beside=_summed(beside.values(), len(job.inputs)),
        cores=_summed((square for name, square in beside.items() if name in job.cores), len(job.inputs)),
        numbers=(of_index, sum(prod(t.shape) for t in spec.tensors)),
    )
    return clip(job.rule, changes)


def _clipped(
    previous: Adapter, updates: Sequence[EffectiveUpdate], rule: ChangeRule | None
) -> tuple[Sequence[EffectiveUpdate], Clipping]:
    """Return the clipped updates and the clipping statistics."""
    if rule is None:
        return updates, NO_CLIPPING
    # The order of a spec.
    modules = sorted(previous.modules.items())
    tensors = sorted(previous.tensors.items())
    scalings = [update.scaling for update in updates]
    cores = slice_core_names(previous.modules, previous.tensors)
    squares = (
        squares_by_factor(f, parts_of([u.adapter.modules[name] for u in updates]), scalings) for name, f in modules
    )
    beside = {
        name: square_of(before, [u.adapter.tensors[name] for u in updates]) / rule.scale_of(name, cores) ** 2
        for name, before in tensors
    }
    of_both, of_lora_A = _summed(squares, 2, len(updates), previous.rank)
    of_index = sum(f.lora_B.shape[0] + f.lora_A.shape[1] for _, f in modules)
    changes = Changes(
        client_ids=tuple(update.client_id for update in updates),
        ranks=tuple(update.adapter.rank for update in updates),
        steps=tuple(update.steps for update in updates),
        squares=of_both,
        of_lora_A=of_lora_A,
        scalings=np.array(scalings),
        input_share=sum(f.lora_A.shape[1] for _, f in modules) / max(1, of_index),
        beside=_summed(beside.values(), len(updates)),
        cores=_summed((square for name, square in beside.items() if name in cores), len(updates)),
        numbers=(of_index, sum(t.size for _, t in tensors)),
    )
    kept, clipping = clip(rule, changes)
    return [replace(update, adapter=_apply_clipping(previous, update, kept)) for update in updates], clipping


def _summed(parts: Iterable[Matrix], *shape: int) -> Matrix:
    """Sum the parts in order, one at a time. With many layers and clients they would not all fit in memory."""
    total = np.zeros(shape)
    for part in parts:
        total += part
    return total


def _apply_clipping(previous: Adapter, update: EffectiveUpdate, kept: KeptFractions) -> Adapter | MixedRankAdapter:
    adapter = update.adapter
    client_id = update.client_id
    modules = adapter.modules
    tensors = adapter.tensors
    if (of_factors := kept.factors.get(client_id)) is not None:
        modules = {name: clipped_factors(f, previous.modules[name], of_factors) for name, f in modules.items()}
    if (of_tensors := kept.beside.get(client_id)) is not None:
        tensors = {name: scale_change(tensor, previous.tensors[name], of_tensors) for name, tensor in tensors.items()}
    return replace(adapter, modules=modules, tensors=tensors)


def _with_clipping(aggregated: AggregationResult, clipping: Clipping) -> AggregationResult:
    return replace(aggregated, report=replace(aggregated.report, clipping=clipping))


def initialize_pool() -> None:
    """Initialize a pool process for `run`. It uses one BLAS thread, because results can depend on the thread count."""
    threadpool_limits(limits=1)
    keep_memory_flat()  # megabyte-sized matrices are allocated and freed as often as the coordinator's messages


@cache
def blas() -> ThreadpoolController:
    """Return the BLAS thread controller. Aggregation uses one thread, because results can depend on the count."""
    # Cached because the library scan takes milliseconds. numpy's BLAS is already loaded, and no other one is used here.
    return ThreadpoolController()


def _merge_stored(job: AggregationJob, kept: KeptFractions, name: str) -> MergedModule:
    """Aggregate one module of a job, reading only that module from the files."""
    previous = _previous_module(job, name)
    started = balanced(name, previous) if job.cores and job.balances and kept.factors else previous
    parts = [
        ClippedPart(**vars(part), previous=started, kept=kept.factors[part.client_id])
        if part.client_id in kept.factors
        else part
        for part in _parts(job, name)
    ]
    cohort = _Cohort(
        client_ids=tuple(entry.client_id for entry in job.inputs),
        num_examples=tuple(entry.num_examples for entry in job.inputs),
    )
    core = _stored_core(job, kept, name) if name_of_core(name) in job.cores else None
    return _merge(job.options, _Module(name, previous, core, job.momentum), StoredUpdates(parts), cohort)


def _next_tensor(job: AggregationJob, kept: KeptFractions, name: str) -> Array:
    mean = _average(_clipped_values(job, kept, name), _weights(job.inputs, is_core=False))
    return mean if job.momentum is None else job.momentum.on_tensor(name, mean, _previous_tensor(job, name))


def _stored_core(job: AggregationJob, kept: KeptFractions, module: str) -> Array:
    cores = _clipped_values(job, kept, name_of_core(module))
    weights = _weights(job.inputs, is_core=True)
    if not any(entry.has_moments for entry in job.inputs):
        return _average(cores, weights)
    name = name_of_moments(module)
    moments = (read_tensor(e.path, job.layout_of(e), name) if e.has_moments else None for e in job.inputs)
    return merged_core(zip(weights, cores, moments, strict=True))


def _held_core(updates: Sequence[EffectiveUpdate], module: str) -> Array:
    cores = (update.adapter.tensors[name_of_core(module)] for update in updates)
    weights = _weights(updates, is_core=True)
    if not any(update.moments for update in updates):
        return _average(cores, weights)
    moments = (update.moments.get(name_of_moments(module)) for update in updates)
    return merged_core(zip(weights, cores, moments, strict=True))


def _clipped_values(job: AggregationJob, kept: KeptFractions, name: str) -> Iterable[Array]:
    values = _values(job, name)
    if kept.beside:
        previous = _previous_tensor(job, name)
        shares = [kept.beside.get(entry.client_id) for entry in job.inputs]
        values = (v if s is None else scale_change(v, previous, s) for v, s in zip(values, shares, strict=True))
    return values


def _parts(job: AggregationJob, name: str) -> list[StoredPart]:
    """Return a lazy reader of one module for each client's file."""
    return [StoredPart(e.client_id, e.path, job.layout_of(e), name, e.scaling) for e in job.inputs]


def _values(job: AggregationJob, name: str) -> Iterable[Array]:
    """Read one tensor lazily from each client's file."""
    return (read_tensor(entry.path, job.layout_of(entry), name) for entry in job.inputs)


def _squares_stored(job: AggregationJob, name: str) -> Matrix:
    previous = _previous_module(job, name)
    started = balanced(name, previous) if job.cores and job.balances else previous
    return squares_by_factor(started, _parts(job, name), [entry.scaling for entry in job.inputs])


def _square_stored(job: AggregationJob, rule: ChangeRule, name: str) -> Matrix:
    return square_of(_previous_tensor(job, name), _values(job, name)) / rule.scale_of(name, job.cores) ** 2


def _previous_module(job: AggregationJob, name: str) -> Factors:
    return read_module(job.previous, _layout(job.previous_spec, job.global_rank, WireDtype.FLOAT32), name)


def _previous_tensor(job: AggregationJob, name: str) -> Array:
    if name in job.cores:
        return np.zeros((job.global_rank, job.global_rank), np.float32)
    return read_tensor(job.previous, _layout(job.previous_spec, job.global_rank, WireDtype.FLOAT32), name)


@lru_cache(maxsize=_LAYOUTS_KEPT)
def _layout(spec: AdapterSpec, rank: int, dtype: WireDtype) -> Layout:
    # A Layout caches the header of the entire file, so reuse it instead of recomputing that for every module.
    return Layout(spec, rank, dtype)


def _merge_held(options: MethodOptions, cohort: _Cohort, held: tuple[_Module, Sequence[Factors]]) -> MergedModule:
    return _merge(options, *held, cohort)


def _merge(options: MethodOptions, module: _Module, updates: Sequence[Factors], cohort: _Cohort) -> MergedModule:
    merged = _apply_method(options, module, updates, cohort)
    return merged if module.momentum is None else module.momentum.on_module(module.name, merged, module.previous)


def _apply_method(options: MethodOptions, module: _Module, updates: Sequence[Factors], cohort: _Cohort) -> MergedModule:
    method = make_method(options)
    try:
        if module.core is None:
            return method.merge(module.previous, updates, cohort.num_examples)
        if method.merge_with_core is None:
            raise AdapterMismatch(f"{module.name}: {options.name} cannot aggregate the core matrices in the updates")
        core_change = core_delta(module.name, module.previous, module.core)
        return method.merge_with_core(module.previous, updates, cohort.num_examples, core_change)
    except NotFinite as error:
        sizes = [_size_of(updates, index) for index in range(len(updates))]
        largest = cohort.client_ids[int(np.argmax(sizes))]
        raise NotFinite(f"{module.name}: {error}; the largest update is {largest}'s") from error


def _size_of(updates: Sequence[Factors], index: int) -> float:
    try:
        factors = updates[index]
    except NotFinite:  # a stored update is validated as it is read
        return np.inf
    norms = [np.linalg.norm(matrix.astype(np.float64)) for matrix in (factors.lora_A, factors.lora_B)]
    size = float(norms[0] * norms[1])
    return size if np.isfinite(size) else np.inf  # NaN never compares as larger, but it marks the faulty update


def _weights(updates: Sequence[AggregationInput] | Sequence[EffectiveUpdate], *, is_core: bool) -> list[float]:
    return [each.num_examples / (each.core_steps if is_core else 1.0) for each in updates]


def _average(values: Iterable[Array], weights: Sequence[float]) -> Array:
    """Return the weighted mean, accumulated in float64 in client order, one array at a time."""
    total = sum(weights)
    mean = sum(value.astype(np.float64) * (weight / total) for value, weight in zip(values, weights, strict=True))
    return np.asarray(mean).astype(np.float32)


def assembled(
    merged: Mapping[str, MergedModule], tensors: dict[str, Array], participation: Participation
) -> AggregationResult:
    """Assemble a round's modules and tensors into one adapter with its report."""
    adapter = Adapter({name: module.factors for name, module in merged.items()}, tensors)
    energy_lost = sum(module.energy_lost for module in merged.values())
    spectra = [module.singular_values for module in merged.values()] or core_spectra(tensors)
    certificate = worst_of(module.certificate for module in merged.values())
    report = report_round(spectra, energy_lost, participation, certificate)
    changes = {name: module.base_change for name, module in merged.items() if module.base_change is not None}
    return AggregationResult(adapter, report, changes)


def _shapes_of(adapter: Adapter | MixedRankAdapter) -> tuple[dict[str, tuple[int, int]], dict[str, tuple[int, ...]]]:
    """Return the names and shapes without building a spec, whose validation is too slow for a thousand updates."""
    modules = {name: (f.lora_B.shape[0], f.lora_A.shape[1]) for name, f in adapter.modules.items()}
    return modules, {name: tensor.shape for name, tensor in adapter.tensors.items()}


def _check_ids(client_ids: Sequence[str]) -> None:
    if not client_ids:
        raise InvalidRequest("aggregation: no updates; an empty round keeps its adapter and is not aggregated")
    if len(set(client_ids)) != len(client_ids):
        raise InvalidRequest("aggregation: a client has two updates in one round; one each is expected")
