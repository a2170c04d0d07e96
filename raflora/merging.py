"""`raflora.merge`: offline merging of LoRA adapters with different ranks and scalings, without a server or torch."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from numbers import Integral
from os import PathLike
from pathlib import Path, PurePath
from typing import Any, Literal

import numpy as np

from raflora.common.errors import AdapterMismatch, BaseModelMismatch, InvalidRequest
from raflora.common.lora.adapter import (
    Adapter,
    AdapterSpec,
    Factors,
    MixedRankAdapter,
    ModuleShape,
    TensorShape,
    initial_adapter,
)
from raflora.coordinator.aggregation.low_rank import product_singular_values, truncate_product
from raflora.coordinator.aggregation.method import MethodOptions, Shrinkage
from raflora.coordinator.aggregation.methods import make_method
from raflora.coordinator.aggregation.report import Participation, RoundReport, report_round
from raflora.coordinator.aggregation.round import EffectiveUpdate, aggregate_adapters
from raflora.coordinator.aggregation.stacking import canonical
from raflora.merged import MergedAdapter, MergeReport, Partition
from raflora.worker.adapter_files.model_record import RECORD_FILE, ModelRecord
from raflora.worker.adapter_files.peft_adapters import PeftAdapter, adapter_from_state, read_adapter_folder

Method = Literal[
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

_SEED = 0  # initializes the lora_A rows of directions that no adapter has trained
_ORTHONORMAL = 1e-4  # tolerance for the orthonormal rows of an earlier merge result, after a 16-bit transfer
_SHOWN = 3  # layer names listed in an error message


@dataclass(frozen=True, eq=False)
class AdapterState:
    """An in-memory LoRA adapter for `raflora.merge`: a state dict and the configuration it was trained with.

    Attributes:
        state_dict: The adapter's weights as NumPy arrays or torch tensors, as returned by
            `peft.get_peft_model_state_dict(model)`.
        config: PEFT's `LoraConfig`, or a dict like its `to_dict()`. Only `lora_alpha` is required, as in
            `{"lora_alpha": 16}`.
        name: The adapter's name in error messages and in the report. Defaults to its position among the merged
            adapters, as in `"adapter 1"`.

    Examples:
        Merge the adapter of `peft_model`, a `PeftModel` of rank 8, with an adapter on disk:

        >>> from peft import get_peft_model_state_dict
        >>> weights = get_peft_model_state_dict(peft_model)
        >>> adapter = raflora.AdapterState(weights, peft_model.peft_config["default"], name="clinic-a")
        >>> raflora.merge({adapter: 1200, "clinic-b/adapter": 300}).rank
        8
    """

    state_dict: Mapping[str, Any] = field(repr=False)
    config: Any
    name: str = ""


def merge(
    adapters: Mapping[Any, int],
    *,
    rank: int | None = None,
    method: Method = "raflora",
    previous: str | PathLike[str] | AdapterState | MergedAdapter | None = None,
    base_model: str | None = None,
    shrinkage: Shrinkage = "weight-floor",
    weight_floor: float = 0.0,
    kappa: float = 1.0,
    energy_threshold: float = 0.99,
    accept: Sequence[Literal["leakage", "withdrawn", "no-budget", "untested"]] = (),
) -> MergedAdapter:
    """Merge LoRA adapters of different ranks, weighting each by the number of examples it was trained on.

    Merging needs neither a coordinator nor torch. `raflora docs aggregation` describes the methods.

    Args:
        adapters: A mapping from each adapter to its number of training examples. An adapter is the path of a folder
            written by PEFT's `save_pretrained`, an `AdapterState`, or the `MergedAdapter` of an earlier call.
        rank: The rank of the result. Defaults to the largest rank among `adapters` and `previous`.
        method: The aggregation method.
        previous: The adapter from which all `adapters` started training. A direction that none of them covers keeps
            its value from this adapter.
        base_model: The base model name to write into the result's configuration. Set it if the sites know the same
            base model under different names; the names are then not compared.
        shrinkage: As the coordinator's setting `aggregation.shrinkage`.
        weight_floor: As `aggregation.weight_floor`.
        kappa: As `aggregation.kappa`.
        energy_threshold: As `aggregation.energy_threshold`.
        accept: The findings despite which a federation's adapters are merged, as for `raflora export --accept`.

    Returns:
        The merged adapter, with a report on its ranks.

    Raises:
        AdapterMismatch: If an adapter cannot be read or is not plain LoRA, if the adapters differ in their layers or
            shapes, or if an adapter has trained `lora_A` although the method freezes it.
        NotFinite: If an adapter contains NaN or infinity.
        BaseModelMismatch: If the adapters name different base models and `base_model` is not set.
        WrongRank: If `rank`, or the rank of an adapter, is larger than the adapted layers allow.
        InvalidRequest: If `adapters` is empty or contains something other than an adapter, if two adapters have the
            same name, or if `rank` or a number of examples is not a positive integer.
        ConfigError: If `method` is unknown, or an option is out of range or does not apply to the method.
        RafloraError: With the reason "failed", if an adapter has a finding that is not in `accept`.

    Examples:
        Clinic A trained a rank-8 adapter on 1,200 examples, and clinic B a rank-4 adapter on 300:

        >>> merged = raflora.merge({"clinic-a/adapter": 1200, "clinic-b/adapter": 300}, rank=8)
        >>> merged.save("adapter", overwrite=True)
        >>> merged.at_rank(2).save("adapter-2")
        >>> [partition.owners for partition in merged.report.partitions]
        [('clinic-a/adapter', 'clinic-b/adapter'), ('clinic-a/adapter',)]
    """
    options = MethodOptions(
        method, shrinkage=shrinkage, weight_floor=weight_floor, kappa=kappa, energy_threshold=energy_threshold
    )
    freezes_lora_A = make_method(options).freezes_lora_A  # rejects an unknown method before any file is read
    given = _read_all(adapters)
    before = None if previous is None else _read(previous, "previous")
    record = _record_of([*adapters, previous], accept)
    inputs = [adapter for adapter, _ in given] + ([before] if before else [])
    _check_same(inputs, base_model)
    largest = max(adapter.factors.rank for adapter in inputs)
    wanted = largest if rank is None else _positive_int(rank, "rank")
    trained = [adapter.factors for adapter, _ in given]
    started = _previous_global(before, trained, rank=max(largest, wanted), freezes_lora_A=freezes_lora_A)
    updates = [EffectiveUpdate(adapter.name, adapter.factors, num_examples) for adapter, num_examples in given]
    done = aggregate_adapters(started, updates, options)
    origin = inputs[0] if base_model is None else _named(inputs[0], base_model)
    change = replace(_base_change(done.base_changes, given, origin), _record=record) if done.base_changes else None
    full = replace(_merged(done.adapter, _report_of(done.report, given), origin, change), _record=record)
    return full if wanted == full.rank else full.at_rank(wanted)


def _read_all(adapters: Mapping[Any, int]) -> list[tuple[PeftAdapter, int]]:
    """Read all adapters and sort them by name. Raises InvalidRequest if the mapping is malformed."""
    if not isinstance(adapters, Mapping) or not adapters:
        raise InvalidRequest('merge: {adapter: num_examples, ...} is expected, such as {"clinic-a/adapter": 1200}')
    given = []
    for number, (source, num_examples) in enumerate(adapters.items(), 1):
        examples = _positive_int(num_examples, f"{source!r:.80}: num_examples")
        given.append((_read(source, f"adapter {number}"), examples))
    given.sort(key=lambda pair: pair[0].name)
    for (one, _), (next_one, _) in pairwise(given):
        if one.name == next_one.name:
            raise InvalidRequest(f"merge: two adapters are called {one.name!r}; give each a unique name")
    return given


def _record_of(sources: Sequence[Any], accept: Sequence[Any]) -> ModelRecord | None:
    """Pass the inputs that come from a federation through the gate, and return what their merge inherits."""
    paths = [Path(each) for each in sources if isinstance(each, str | PathLike)]
    folders = [path for path in paths if (path / RECORD_FILE).exists()]
    earlier = [each._record for each in sources if isinstance(each, MergedAdapter) and each._record]
    if not (folders or earlier):
        return None
    from raflora.cli.results.merged_origin import merged_origin  # noqa: PLC0415 - imports gRPC

    return merged_origin(folders, earlier, accept)


def _positive_int(value: Any, what: str) -> int:
    if not isinstance(value, Integral) or isinstance(value, bool) or value < 1:
        raise InvalidRequest(f"{what} is {value!r}; a positive integer is expected")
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
        f"{name}: {type(source).__name__} is not an adapter; pass a PEFT folder or "
        "raflora.AdapterState(state_dict, config)"
    )


def _check_same(adapters: Sequence[PeftAdapter], base_model: str | None) -> None:
    """Raise AdapterMismatch or BaseModelMismatch unless all adapters target the same layers of the same model."""
    first = adapters[0]
    shapes = _shapes_of(first.factors)
    for other in adapters[1:]:
        found = _shapes_of(other.factors)
        missing = sorted(shapes.keys() - found.keys())
        more = sorted(found.keys() - shapes.keys())
        if missing or more:
            raise AdapterMismatch(
                f"{other.name}: layers differ from {first.name}: missing {missing[:_SHOWN] or 'none'}, "
                f"unexpected {more[:_SHOWN] or 'none'}; all adapters must have the same target_modules"
            )
        for name, shape in shapes.items():
            if found[name] != shape:
                raise AdapterMismatch(
                    f"{other.name}: {name} is {found[name]}, but {shape} in {first.name}; the base models differ"
                )
    named = [adapter for adapter in adapters if adapter.base_model]
    for other in named[1:]:
        if base_model is None and _model_basename(other.base_model) != _model_basename(named[0].base_model):
            raise BaseModelMismatch(
                f"{other.name}: trained on {other.base_model!r}, but {named[0].name} on {named[0].base_model!r}; "
                "if both names refer to the same model, pass base_model=NAME"
            )


def _shapes_of(adapter: Adapter | MixedRankAdapter) -> dict[str, tuple[int, ...]]:
    modules = {name: (f.lora_B.shape[0], f.lora_A.shape[1]) for name, f in adapter.modules.items()}
    return {**modules, **{name: tensor.shape for name, tensor in adapter.tensors.items()}}


def _model_basename(base_model: str) -> str:
    """Return the lower-case last path component, which does not depend on where a site stores the model."""
    return PurePath(base_model).name.lower()


def _previous_global(
    before: PeftAdapter | None, trained: Sequence[MixedRankAdapter], *, rank: int, freezes_lora_A: bool
) -> Adapter:
    """Return the previous global adapter, which the aggregation method takes as its starting point."""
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
    # Every client holds the first rows of the same frozen lora_A, so take it from the one with the largest rank.
    modules = {}
    for name, factors in fresh.modules.items():
        longest = max((adapter.modules[name] for adapter in trained), key=lambda each: each.rank)
        modules[name] = _padded(Factors(longest.lora_A, np.zeros_like(longest.lora_B)), factors)
    return Adapter(modules, fresh.tensors)


def _padded(factors: Factors, fresh: Factors) -> Factors:
    """Pad the factors to the rank of `fresh` without changing the update, using the remaining rows of `fresh`."""
    lora_B = np.zeros_like(fresh.lora_B)
    lora_B[:, : factors.rank] = factors.lora_B
    return Factors(np.vstack([factors.lora_A, fresh.lora_A[factors.rank :]]), lora_B)


def _canonical(factors: Factors, fresh: Factors) -> Factors:
    """Return the same update with orthonormal lora_A rows, sorted by singular value, as the methods expect."""
    if factors.rank == fresh.rank:
        products = factors.lora_A.astype(np.float64) @ factors.lora_A.T
        if np.abs(products - np.eye(factors.rank)).max() < _ORTHONORMAL:
            return factors  # the result of an earlier merge: keep it bit for bit
    left = factors.lora_B.astype(np.float64)
    right = factors.lora_A.astype(np.float64)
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
    # The base change has only LoRA weights, and a task_type would make PEFT expect a head.
    lora_only = {**origin.config, "task_type": None, "modules_to_save": None}
    return _merged(adapter, _report_of(report, given), replace(origin, config=lora_only), None)


def _named(adapter: PeftAdapter, base_model: str) -> PeftAdapter:
    return replace(adapter, config={**adapter.config, "base_model_name_or_path": base_model})


def _merged(
    adapter: Adapter, report: MergeReport, origin: PeftAdapter, base_change: MergedAdapter | None
) -> MergedAdapter:
    return MergedAdapter(report, base_change, _adapter=adapter, _origin=origin, _lora_alpha=adapter.rank)
