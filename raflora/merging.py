"""`raflora.merge`: adapters of unequal ranks and scalings become one, anywhere; no server, no torch."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from numbers import Integral
from os import PathLike
from pathlib import Path, PurePath
from typing import Any, Literal, TypeAlias

import numpy as np

from raflora.common.errors import AdapterMismatch, BaseModelMismatch, InvalidRequest
from raflora.common.lora.adapter import (
    Adapter,
    AdapterSpec,
    Factors,
    ModuleShape,
    TensorShape,
    UnevenAdapter,
    initial_adapter,
)
from raflora.coordinator.aggregation.low_rank import product_singular_values, truncate_product
from raflora.coordinator.aggregation.method import MethodOptions, Shrinkage
from raflora.coordinator.aggregation.methods import make_method
from raflora.coordinator.aggregation.report import Participation, RoundReport, report_round
from raflora.coordinator.aggregation.round import EffectiveUpdate, aggregate_adapters
from raflora.coordinator.aggregation.stacking import canonical
from raflora.merged import MergedAdapter, MergeReport, Partition
from raflora.worker.peft_adapters import PeftAdapter, adapter_from_state, read_adapter_folder

Method: TypeAlias = Literal[
    "raflora",
    "raflora-factors",
    "fedex-lora",
    "fedit",
    "ffa-lora",
    "flexlora",
    "flora",
    "florist",
    "hetlora",
    "rb-lora",
    "replication",
]

_SEED = 0  # of the rows of directions that nobody has trained
_ORTHONORMAL = 1e-4  # how far from it the rows of an adapter may be that a merge gave, after a wire of 16 bits
_SHOWN = 3  # layers in a message


@dataclass(frozen=True, eq=False)
class AdapterState:
    """A state dict with the settings that it was trained with, for adapters that lie in no folder.

    `config` is PEFT's LoraConfig or its `to_dict()`; the least that is needed is {"lora_alpha": 16}.
    """

    state_dict: Mapping[str, Any] = field(repr=False)
    """numpy arrays or torch tensors, as `peft.get_peft_model_state_dict(model)` gives them."""
    config: Any
    name: str = ""
    """Whose it is, for messages and the report."""


def merge(
    adapters: "Mapping[Any, int]",
    *,
    rank: int | None = None,
    method: Method = "raflora",
    previous: "str | PathLike[str] | AdapterState | MergedAdapter | None" = None,
    base_model: str | None = None,
    shrinkage: Shrinkage = "weight-floor",
    weight_floor: float = 0.0,
    kappa: float = 1.0,
    energy_threshold: float = 0.99,
) -> MergedAdapter:
    """Merges LoRA adapters of unequal ranks, each weighted by the number of examples that it was trained on.

    >>> merged = raflora.merge({"clinic-a/adapter": 1200, "clinic-b/adapter": 300}, rank=8)
    >>> merged.save("adapter")
    >>> merged.at_rank(2).save("adapter-2")
    >>> [partition.owners for partition in merged.report.partitions]
    [('clinic-a/adapter', 'clinic-b/adapter'), ('clinic-a/adapter',)]

    `adapters` maps each adapter to its num_examples: a folder that PEFT saved, an AdapterState, or an earlier result.
    `rank` is the result's, by itself the largest of theirs. `previous` is the adapter that all of them started from:
    a direction that none of them has stays as it was there. `base_model` is the name to write into the folder, where
    the sites have the same base model under different names. The methods and their settings: docs/method.md.

    Raises AdapterMismatch, NotFinite, WrongRank, BaseModelMismatch, InvalidRequest or ConfigError (raflora.errors).
    """
    options = MethodOptions(
        method, shrinkage=shrinkage, weight_floor=weight_floor, kappa=kappa, energy_threshold=energy_threshold
    )
    freezes_lora_A = make_method(options).freezes_lora_A  # a wrong name is told before anything is read
    given = _read_all(adapters)
    before = None if previous is None else _read(previous, "previous")
    everybody = [adapter for adapter, _ in given] + ([before] if before else [])
    _check_same(everybody, base_model)
    largest = max(adapter.factors.rank for adapter in everybody)
    wanted = largest if rank is None else _whole(rank, "rank")
    trained = [adapter.factors for adapter, _ in given]
    started = _started_from(before, trained, rank=max(largest, wanted), freezes_lora_A=freezes_lora_A)
    updates = [EffectiveUpdate(adapter.name, adapter.factors, num_examples) for adapter, num_examples in given]
    done = aggregate_adapters(started, updates, options)
    origin = everybody[0] if base_model is None else _named(everybody[0], base_model)
    change = _base_change(done.base_changes, given, origin) if done.base_changes else None
    whole = _merged(done.adapter, _report_of(done.report, given), origin, change)
    return whole if wanted == whole.rank else whole.at_rank(wanted)


def _read_all(adapters: Mapping[Any, int]) -> list[tuple[PeftAdapter, int]]:
    """In the order of their names. Raises InvalidRequest for what is no such mapping."""
    if not isinstance(adapters, Mapping) or not adapters:
        raise InvalidRequest('merge: {adapter: num_examples, ...} is expected, as {"clinic-a/adapter": 1200}')
    given = []
    for number, (source, num_examples) in enumerate(adapters.items(), 1):
        examples = _whole(num_examples, f"{source!r:.80}: num_examples")
        given.append((_read(source, f"adapter {number}"), examples))
    given.sort(key=lambda pair: pair[0].name)
    for (one, _), (next_one, _) in pairwise(given):
        if one.name == next_one.name:
            raise InvalidRequest(f"merge: two adapters are called {one.name!r}; give each a name of its own")
    return given


def _whole(value: Any, what: str) -> int:
    if not isinstance(value, Integral) or isinstance(value, bool) or value < 1:
        raise InvalidRequest(f"{what} is {value!r}; a whole number, 1 or more, is expected")
    return int(value)


def _read(source: Any, name: str) -> PeftAdapter:
    if isinstance(source, MergedAdapter):
        return source.as_input(name)
    if isinstance(source, AdapterState):
        config = source.config if isinstance(source.config, Mapping) else getattr(source.config, "to_dict", dict)()
        return adapter_from_state(source.state_dict, config, source.name or name)
    if isinstance(source, str | PathLike):
        return read_adapter_folder(Path(source))
    raise InvalidRequest(
        f"{name}: {type(source).__name__} is no adapter; a PEFT folder or raflora.AdapterState(state_dict, config) is"
    )


def _check_same(adapters: Sequence[PeftAdapter], base_model: str | None) -> None:
    """Raises AdapterMismatch or BaseModelMismatch if they do not adapt the same layers of the same model."""
    first = adapters[0]
    shapes = _shapes_of(first.factors)
    for other in adapters[1:]:
        found = _shapes_of(other.factors)
        missing, more = sorted(shapes.keys() - found.keys()), sorted(found.keys() - shapes.keys())
        if missing or more:
            raise AdapterMismatch(
                f"{other.name}: other layers than {first.name}: lacks {missing[:_SHOWN] or 'none'}, "
                f"has besides {more[:_SHOWN] or 'none'}; adapters are merged that were trained with one target_modules"
            )
        for name, shape in shapes.items():
            if found[name] != shape:
                raise AdapterMismatch(
                    f"{other.name}: {name} is {found[name]}, but {shape} in {first.name}: another base model"
                )
    named = [adapter for adapter in adapters if adapter.base_model]
    for other in named[1:]:
        if base_model is None and _last_part(other.base_model) != _last_part(named[0].base_model):
            raise BaseModelMismatch(
                f"{other.name}: trained on {other.base_model!r}, but {named[0].name} on {named[0].base_model!r}; "
                "if that is one model under two names, say base_model=NAME"
            )


def _shapes_of(adapter: Adapter | UnevenAdapter) -> dict[str, tuple[int, ...]]:
    modules = {name: (f.lora_B.shape[0], f.lora_A.shape[1]) for name, f in adapter.modules.items()}
    return {**modules, **{name: tensor.shape for name, tensor in adapter.tensors.items()}}


def _last_part(base_model: str) -> str:
    """What two sites' names of one model have in common, wherever they keep it."""
    return PurePath(base_model).name.lower()


def _started_from(
    before: PeftAdapter | None, trained: Sequence[UnevenAdapter], *, rank: int, freezes_lora_A: bool
) -> Adapter:
    """The global adapter that the methods merge into."""
    sample = trained[0]
    spec = AdapterSpec(
        tuple(ModuleShape(name, f.lora_B.shape[0], f.lora_A.shape[1]) for name, f in sample.modules.items()),
        tuple(TensorShape(name, tensor.shape) for name, tensor in sample.tensors.items()),
    )
    fresh = initial_adapter(spec, rank, _SEED)
    if before is not None:
        take = _padded if freezes_lora_A else _canonical
        return Adapter(
            {n: take(f, fresh.modules[n]) for n, f in before.factors.modules.items()}, before.factors.tensors
        )
    if not freezes_lora_A:
        return fresh
    # All clients have the first rows of one lora_A; whoever has the most of them shows it.
    modules = {}
    for name, factors in fresh.modules.items():
        longest = max((adapter.modules[name] for adapter in trained), key=lambda each: each.rank)
        modules[name] = _padded(Factors(longest.lora_A, np.zeros_like(longest.lora_B)), factors)
    return Adapter(modules, fresh.tensors)


def _padded(factors: Factors, fresh: Factors) -> Factors:
    """The same update with the fresh rows behind its own."""
    lora_B = np.zeros_like(fresh.lora_B)
    lora_B[:, : factors.rank] = factors.lora_B
    return Factors(np.vstack([factors.lora_A, fresh.lora_A[factors.rank :]]), lora_B)


def _canonical(factors: Factors, fresh: Factors) -> Factors:
    """The same update with orthonormal rows in the order of their strength, as the methods expect the last result."""
    if factors.rank == fresh.rank:
        products = factors.lora_A.astype(np.float64) @ factors.lora_A.T
        if np.abs(products - np.eye(factors.rank)).max() < _ORTHONORMAL:
            return factors  # to the bit: it was merged here
    left, right = factors.lora_B.astype(np.float64), factors.lora_A.astype(np.float64)
    return canonical(truncate_product(left, right, reserve=fresh.lora_A.astype(np.float64))).factors


def _report_of(report: RoundReport, given: Sequence[tuple[PeftAdapter, int]]) -> MergeReport:
    partitions = tuple(
        Partition(
            low=part.low,
            high=part.high,
            energy_share=part.energy_share,
            owners=tuple(adapter.name for adapter, _ in given if adapter.factors.rank >= part.high),
        )
        for part in report.partitions
    )
    return MergeReport(partitions, report.effective_rank, report.rank_99, report.energy_lost)


def _base_change(
    changes: Mapping[str, Factors], given: Sequence[tuple[PeftAdapter, int]], origin: PeftAdapter
) -> MergedAdapter:
    adapter = Adapter(changes, {})
    spectra = [product_singular_values(f.lora_B.astype(float), f.lora_A.astype(float)) for f in changes.values()]
    ranks = tuple(each.factors.rank for each, _ in given)
    report = report_round(spectra, 0.0, Participation(ranks, tuple(n for _, n in given), ()))
    # It has nothing beside LoRA, and a task_type would make PEFT expect a head in it.
    alone = {**origin.config, "task_type": None, "modules_to_save": None}
    return _merged(adapter, _report_of(report, given), replace(origin, config=alone), None)


def _named(adapter: PeftAdapter, base_model: str) -> PeftAdapter:
    return replace(adapter, config={**adapter.config, "base_model_name_or_path": base_model})


def _merged(
    adapter: Adapter, report: MergeReport, origin: PeftAdapter, base_change: MergedAdapter | None
) -> MergedAdapter:
    return MergedAdapter(report, base_change, _adapter=adapter, _origin=origin, _lora_alpha=adapter.rank)
