"""The inputs of a merge without secure aggregation: the sites' updates, clipped as clipping.py decides."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from math import prod

import numpy as np

from raflora.common.errors import NotFinite
from raflora.common.lora.adapter import Adapter, Array, Factors
from raflora.common.lora.codec import module_in, tensor_in
from raflora.common.lora.core_matrix import name_of_core, slice_and_core_spec, slice_core_names
from raflora.common.system.threads import single_threaded_blas
from raflora.coordinator.aggregation.checks import check_shapes
from raflora.coordinator.aggregation.clipping import (
    NO_CLIPPING,
    ChangeRule,
    Changes,
    Clipping,
    KeptFractions,
    clip,
    scale_change,
)
from raflora.coordinator.aggregation.contents import HeldUpdate, UpdateContent
from raflora.coordinator.aggregation.low_rank import Matrix
from raflora.coordinator.aggregation.merge import AggregationResult, MapFunction, RoundMerge
from raflora.coordinator.aggregation.report import Participation
from raflora.coordinator.aggregation.stored import ChangePart, StoredUpdates, mean_of_changes
from raflora.coordinator.aggregation.terms import ModuleRound

_NO_CORE = np.zeros((), np.float32)  # from which a core matrix starts in every round


@dataclass(frozen=True)
class SiteUpdate:
    """One site's update. The other fields are those of AggregationInput."""

    client_id: str
    content: UpdateContent
    rank: int
    num_examples: int
    steps: int
    core_steps: float


@dataclass(frozen=True)
class SiteUpdates:
    """The RoundInputs of readable updates."""

    sites: Sequence[SiteUpdate]  # sorted by client id
    has_cores: bool  # beside their slices
    kept: KeptFractions = field(default_factory=KeptFractions)
    clipping: Clipping = NO_CLIPPING

    def module(self, name: str, started: Factors) -> ModuleRound:
        """See RoundInputs."""
        parts = [site.content.part(name, started, self.kept.factors.get(site.client_id)) for site in self.sites]
        updates = StoredUpdates(parts)
        num_examples = [site.num_examples for site in self.sites]
        check_shapes(started, updates, num_examples)
        changes = [part for part in parts if isinstance(part, ChangePart)]
        return replace(
            ModuleRound.of(started, updates, num_examples),
            read_mean=partial(mean_of_changes, changes, num_examples) if len(changes) == len(parts) else None,
            core=self._core(name) if self.has_cores else None,
        )

    def tensor(self, name: str, previous: Array) -> Array:
        """See RoundInputs."""
        return _average(self._clipped(name, previous), [site.num_examples for site in self.sites])

    def only(self, module: str) -> SiteUpdates:
        """See RoundInputs."""
        if not isinstance(self.sites[0].content, HeldUpdate):
            return self
        tensors = (name_of_core(module),)
        return replace(self, sites=[replace(site, content=site.content.only(module, tensors)) for site in self.sites])

    def participation(self, levels: tuple[int, ...]) -> Participation:
        """See RoundInputs."""
        ranks = tuple(site.rank for site in self.sites)
        return Participation(ranks, tuple(site.num_examples for site in self.sites), levels, self.has_cores)

    def annotated(self, result: AggregationResult) -> AggregationResult:
        """See RoundInputs."""
        return replace(result, report=replace(result.report, clipping=self.clipping))

    def blame(self, module: ModuleRound) -> str:
        """See RoundInputs."""
        largest = max(range(len(self.sites)), key=partial(_size_of, module.updates))
        return f"the largest update is {self.sites[largest].client_id}'s"

    def _core(self, module: str) -> Array:
        weights = [site.num_examples / site.core_steps for site in self.sites]
        return _average(self._clipped(name_of_core(module), _NO_CORE), weights)

    def _clipped(self, name: str, previous: Array) -> Iterator[Array]:
        for site in self.sites:
            values = site.content.tensor(name)
            kept = self.kept.beside.get(site.client_id)
            yield values if kept is None else scale_change(values, previous, kept)


def with_clipping(merge: RoundMerge, updates: SiteUpdates, rule: ChangeRule, run: MapFunction) -> RoundMerge:
    """Measure the changes in all modules, and return the merge of the clipped updates."""
    previous = merge.previous
    shape = previous if isinstance(previous, Adapter) else previous.layout
    spec = slice_and_core_spec(shape.spec, shape.rank) if updates.has_cores else shape.spec
    modules = [module.name for module in spec.modules]
    tensors = [tensor.name for tensor in spec.tensors]
    cores = slice_core_names(modules, tensors)
    sites = updates.sites
    with single_threaded_blas():
        squares = run(partial(_module_squares, merge, sites, shape.rank), modules)
        of_both, of_lora_A = sum(squares, np.zeros((2, len(sites), shape.rank)))
        beside = {
            name: square / rule.scale_of(name, cores) ** 2
            for name, square in zip(tensors, run(partial(_tensor_squares, merge, sites, cores), tensors), strict=True)
        }
    changes = Changes(
        client_ids=tuple(site.client_id for site in sites),
        ranks=tuple(site.rank for site in sites),
        steps=tuple(site.steps for site in sites),
        squares=of_both,
        of_lora_A=of_lora_A,
        scalings=np.array([site.content.scaling for site in sites]),
        input_share=sum(module.in_features for module in spec.modules) / max(1, spec.per_rank),
        beside=sum(beside.values(), np.zeros(len(sites))),
        cores=sum((square for name, square in beside.items() if name in cores), np.zeros(len(sites))),
        numbers=(spec.per_rank, sum(prod(tensor.shape) for tensor in spec.tensors)),
    )
    kept, clipping = clip(rule, changes)
    return replace(merge, inputs=replace(updates, kept=kept, clipping=clipping))


def _module_squares(merge: RoundMerge, sites: Sequence[SiteUpdate], rank: int, name: str) -> Matrix:
    @cache
    def started() -> Factors:
        return merge.started(name, module_in(merge.previous, name))

    squares = np.zeros((2, len(sites), rank))
    for index, site in enumerate(sites):
        own = site.content.squares(name, started)
        squares[:, index, : own.shape[1]] = own
    return squares


def _tensor_squares(merge: RoundMerge, sites: Sequence[SiteUpdate], cores: frozenset[str], name: str) -> Matrix:
    previous = _NO_CORE if name in cores else tensor_in(merge.previous, name)
    return np.array([site.content.tensor_square(name, previous) for site in sites])


def _size_of(updates: Sequence[Factors], index: int) -> float:
    try:
        factors = updates[index]
    except NotFinite:  # a stored update is validated as it is read
        return np.inf
    norms = [np.linalg.norm(matrix.astype(np.float64)) for matrix in (factors.lora_A, factors.lora_B)]
    size = float(norms[0] * norms[1])
    return size if np.isfinite(size) else np.inf  # NaN never compares as larger, but it marks the faulty update


def _average(values: Iterable[Array], weights: Sequence[float]) -> Array:
    """Return the weighted mean, accumulated in float64 in client order, one array at a time."""
    total = sum(weights)
    mean = sum(value.astype(np.float64) * (weight / total) for value, weight in zip(values, weights, strict=True))
    return np.asarray(mean).astype(np.float32)
