"""The merge of a round, whether its inputs are files, adapters in memory or a secure sum.

Each module is one pure job: read or decode its inputs, apply the method's rule, add the core matrix and the momentum,
and take one SVD. The result depends only on the inputs, not on the map function or its number of threads.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Protocol

from raflora.common.errors import AdapterMismatch, NotFinite
from raflora.common.lora.adapter import Adapter, Array, Factors
from raflora.common.lora.codec import StoredAdapter, module_in, only_module, tensor_in
from raflora.common.lora.core_matrix import balanced, core_spectra, factored_core_delta
from raflora.common.system.threads import single_threaded_blas
from raflora.coordinator.aggregation.certificate import worst_of
from raflora.coordinator.aggregation.method import MergedModule, MethodOptions
from raflora.coordinator.aggregation.methods import make_method
from raflora.coordinator.aggregation.momentum import Momentum
from raflora.coordinator.aggregation.report import Participation, RoundReport, report_round
from raflora.coordinator.aggregation.stacking import canonical, decompose
from raflora.coordinator.aggregation.terms import ModuleRound


class MapFunction(Protocol):
    """A map function that runs in this process or in a pool and returns results in input order."""

    def __call__[S, T](self, function: Callable[[S], T], each: Sequence[S], /) -> Iterable[T]:
        """Apply the function to every item."""


@dataclass(frozen=True)
class AggregationResult:
    """The result of a round's aggregation."""

    adapter: Adapter  # the next global adapter
    report: RoundReport  # covers the adapter only, not changes to the base model
    # By module, what every client adds to its frozen weight. Empty unless the method changes the base model.
    base_changes: Mapping[str, Factors] = field(default_factory=dict)
    change_bounds: tuple[float, ...] = ()  # as in ReplicaRecord


class RoundInputs(Protocol):
    """What the sites have sent: their updates (site_updates.py), or only the sum of these (secure_aggregation.py)."""

    def module(self, name: str, started: Factors) -> ModuleRound:
        """Return the inputs of one module."""

    def tensor(self, name: str, previous: Array) -> Array:
        """Return the sites' mean of a fully trained tensor."""

    def only(self, module: str) -> RoundInputs:
        """Return what one module needs, which is cheaper to send to another process."""

    def participation(self, levels: tuple[int, ...]) -> Participation:
        """Return who took part."""

    def annotated(self, result: AggregationResult) -> AggregationResult:
        """Add what only the inputs know, such as what was clipped."""

    def blame(self, module: ModuleRound) -> str:
        """Return a clause on the likely cause of a result that is not finite."""


@dataclass(frozen=True)
class RoundMerge:
    """Everything that decides the next global adapter, in picklable form."""

    previous: Adapter | StoredAdapter
    inputs: RoundInputs
    options: MethodOptions
    levels: tuple[int, ...] = ()  # the distinct ranks in the federation; for the report only
    momentum: Momentum | None = None
    is_balanced: bool = False  # the sites started from `balanced` factors

    def run(self, run: MapFunction = map) -> AggregationResult:
        """Merge all modules through `run`. The method's errors propagate, and NotFinite names the module."""
        jobs = self.jobs()
        with single_threaded_blas():
            merged = dict(zip((job.name for job in jobs), run(merge_module, jobs), strict=True))
        return self.result(merged, self.tensors())

    def jobs(self) -> list[ModuleJob]:
        """Return one job per module."""
        make_method(self.options)  # reject an unknown method here rather than inside a pool
        previous = self.previous
        names = previous.modules if isinstance(previous, Adapter) else [m.name for m in previous.layout.spec.modules]
        return [ModuleJob(name, self._only(name)) for name in names]

    def tensors(self) -> dict[str, Array]:
        """Return the next values of the fully trained tensors."""
        previous = self.previous
        names = previous.tensors if isinstance(previous, Adapter) else [t.name for t in previous.layout.spec.tensors]
        return {name: self._tensor(name) for name in names}

    def result(self, merged: Mapping[str, MergedModule], tensors: dict[str, Array]) -> AggregationResult:
        """Return the adapter of these modules and tensors, with its report."""
        adapter = Adapter({name: module.factors for name, module in merged.items()}, tensors)
        energy_lost = sum(module.energy_lost for module in merged.values())
        spectra = [module.singular_values for module in merged.values()] or core_spectra(tensors)
        certificate = worst_of(module.certificate for module in merged.values())
        report = report_round(spectra, energy_lost, self.inputs.participation(self.levels), certificate)
        changes = {name: module.base_change for name, module in merged.items() if module.base_change is not None}
        return self.inputs.annotated(AggregationResult(adapter, report, changes))

    def started(self, module: str, previous: Factors) -> Factors:
        """Return a module's previous factors as the sites received them."""
        return balanced(module, previous) if self.is_balanced else previous

    def _only(self, name: str) -> RoundMerge:
        momentum = self.momentum and self.momentum.of_module(name)
        return replace(
            self, previous=only_module(self.previous, name), inputs=self.inputs.only(name), momentum=momentum
        )

    def _tensor(self, name: str) -> Array:
        previous = tensor_in(self.previous, name)
        mean = self.inputs.tensor(name, previous)
        return mean if self.momentum is None else self.momentum.on_tensor(name, mean, previous)


@dataclass(frozen=True)
class ModuleJob:
    """One module of a merge."""

    name: str
    merge: RoundMerge


def merge_module(job: ModuleJob) -> MergedModule:
    """Return a module's next global factors."""
    merge = job.merge
    previous = module_in(merge.previous, job.name)
    with single_threaded_blas():
        module = merge.inputs.module(job.name, merge.started(job.name, previous))
        try:
            return _apply(job, previous, module)
        except NotFinite as error:
            raise NotFinite(f"{job.name}: {error}; {merge.inputs.blame(module)}") from error


def _apply(job: ModuleJob, previous: Factors, module: ModuleRound) -> MergedModule:
    method = make_method(job.merge.options)
    momentum = job.merge.momentum
    if method.rule is None:  # a baseline, which has its own way to the next factors
        if module.core is not None:
            raise AdapterMismatch(f"{job.name}: {method.name} cannot aggregate the core matrices in the updates")
        merged = method.merge(previous, module.updates, module.num_examples)
    else:
        terms = method.rule(module)
        if module.core is not None:
            terms = replace(terms, core_change=factored_core_delta(job.name, previous, module.core))
        if momentum and momentum.is_nesterov:
            terms = momentum.on_terms(terms, module_in(momentum.earlier, job.name))
            return canonical(decompose(previous, terms, module.updates))
        merged = canonical(decompose(previous, terms, module.updates))
    return merged if momentum is None else momentum.on_module(job.name, merged, previous)
