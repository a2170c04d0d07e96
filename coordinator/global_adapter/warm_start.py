"""Warm start: turns an existing LoRA adapter into a federation's initial adapter, and describes what was kept.

This module knows no file format. `raflora coordinator` reads the PEFT folder (cli/setup/initial_adapter.py).
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath

import numpy as np

from raflora.common.errors import ConfigError
from raflora.common.lora.adapter import Adapter, Array, Factors, MixedRankAdapter, initial_adapter
from raflora.common.lora.core_matrix import directions, name_of_core
from raflora.common.lora.head_statistics import output_layer_of
from raflora.common.lora.target_range import in_standard_units
from raflora.common.modes import TrainedParts
from raflora.common.system.threads import single_threaded_blas
from raflora.common.tasks import Target, task_spec
from raflora.common.text.formatting import some_and_count
from raflora.coordinator.aggregation.low_rank import product_singular_values, truncate_product
from raflora.coordinator.aggregation.stacking import canonical
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.global_adapter.merging import AdapterDiverged, check_slices
from raflora.coordinator.manifest import Manifest, WarmStart

MAX_CORE_LOSS = 0.01  # of the energy; an adapter that was not trained in the cores' fixed bases loses nearly all


@dataclass(frozen=True)
class GivenAdapter:
    """An adapter to start from, with its scaling folded into the factors."""

    name: str  # for messages
    factors: MixedRankAdapter
    digest: str  # the SHA-256 of its weights file
    base_model: str = ""  # this field and the next two are empty if the folder does not say
    base_model_digest: str = ""
    labels: tuple[str, ...] = ()
    chat_template: str = ""  # empty if the folder has none

    def start_of(self, task: str) -> WarmStart:
        """Return what is known of a warm start from this adapter before the federation's layers are."""
        spec = task_spec(task)
        template = self.chat_template if spec.is_language_model else ""
        is_reference = spec.target is Target.PREFERENCE
        return WarmStart(self.digest, self.factors.rank, 0.0, False, (), template, is_reference)


type AdapterReader = Callable[[Path], GivenAdapter]


def check_given(given: GivenAdapter, config: CoordinatorConfig) -> None:
    """Raise ConfigError if the adapter is not the pinned one, or was trained on another base model."""
    pinned = config.adapter.initial_digest
    model = config.model
    if pinned not in ("", given.digest):
        raise ConfigError(
            f"adapter.initial_digest: {pinned[:12]}, but the weights in {given.name} are {given.digest[:12]}; restore "
            "the folder, or remove the setting"
        )
    if given.base_model_digest and model.base_model_digest:
        check_weights(given, model.base_model_digest)
    else:
        check_base_name(given, model.base_model)


def check_base_name(given: GivenAdapter, base_model: str) -> None:
    """Raise ConfigError if the adapter names another base model. Only the last part of an ID or path is compared."""
    if given.base_model and _short_name(given.base_model) != _short_name(base_model):
        raise ConfigError(
            f"{given.name}: an adapter for the base model {given.base_model!r}, but this federation trains "
            f"{base_model!r}; use that model or, if the two are the same, correct base_model_name_or_path in "
            "adapter_config.json"
        )


def check_weights(given: GivenAdapter, base_model_digest: str) -> None:
    """Raise ConfigError if the adapter's record names other base model weights."""
    if given.base_model_digest not in ("", base_model_digest):
        raise ConfigError(
            f"{given.name}: an adapter for the base model {given.base_model!r} with the weights "
            f"{given.base_model_digest[:12]}, but this federation trains {base_model_digest[:12]}; use the same weights"
        )


def warm_adapter(given: GivenAdapter, manifest: Manifest) -> tuple[Adapter, WarmStart]:
    """Return the initial adapter and its description. Layers that the given adapter lacks start as they usually do.

    Raises ConfigError if the given adapter does not fit the federation's layers, or WrongRank.
    """
    _check_layers(given, manifest)
    usual = initial_adapter(manifest.spec, manifest.adapter.global_rank, manifest.rounds.seed)
    head, added = _head(given, manifest)
    with single_threaded_blas():  # the result can depend on the number of BLAS threads
        if manifest.trained_parts is TrainedParts.CORE:
            cores, kept = _cores(given, manifest)
            adapter = Adapter({}, {**manifest.first_adapter().tensors, **cores, **head})
        else:
            modules = {name: _truncated(f, usual.modules[name]) for name, f in given.factors.modules.items()}
            adapter = Adapter({**usual.modules, **modules}, {**usual.tensors, **head})
            kept = sum(_square(factors.lora_B) for factors in modules.values())
        total = sum(_square(product_singular_values(*_doubles(f))) for f in given.factors.modules.values())
    lost = round(max(0.0, 1.0 - kept / total), 5) if total else 0.0
    if manifest.trained_parts is TrainedParts.CORE and lost > MAX_CORE_LOSS:
        raise ConfigError(
            f"{given.name}: the method core has fixed bases, in which {100 * lost:.0f} % of this adapter's energy "
            "would be lost; start from the export of a core federation, or use the method raflora"
        )
    if head:
        adapter = in_standard_units(adapter, manifest.model.task, manifest.model.labels)
    try:
        check_slices(adapter, manifest, ())
    except AdapterDiverged:
        raise ConfigError(f"{given.name}: its values are too large to train from; its training has diverged") from None
    start = given.start_of(manifest.model.task)
    return adapter, replace(start, energy_lost=lost, has_head=bool(head), added_labels=added)


def _short_name(model: str) -> str:
    parts = PurePosixPath(model.replace("\\", "/")).parts or ("",)
    cached = (part.rpartition("--")[2] for part in parts if part.startswith("models--"))  # a folder in the Hub's cache
    return next(cached, parts[-1]).lower()


def _check_layers(given: GivenAdapter, manifest: Manifest) -> None:
    shapes = {module.name: (module.out_features, module.in_features) for module in manifest.spec.modules}
    if missing := given.factors.modules.keys() - shapes.keys():
        raise ConfigError(
            f"{given.name}: adapts {some_and_count(sorted(missing))}, which this federation does not; add them to "
            f"adapter.target_modules, or check that the adapter is for {manifest.model.base_model!r} and for this task"
        )
    for name, factors in given.factors.modules.items():
        if (found := (len(factors.lora_B), factors.lora_A.shape[1])) != shapes[name]:
            raise ConfigError(
                f"{given.name}: {name} is {found}, but {shapes[name]} in {manifest.model.base_model!r}; the adapter is "
                "for another base model"
            )
    if missing := given.factors.tensors.keys() - {tensor.name for tensor in manifest.spec.tensors}:
        raise ConfigError(
            f"{given.name}: holds the trained tensors {some_and_count(sorted(missing))}; add their modules to "
            "adapter.modules_to_save"
        )


def _head(given: GivenAdapter, manifest: Manifest) -> tuple[dict[str, Array], tuple[str, ...]]:
    """Return the given fully trained tensors in the federation's class order, and the classes that they lacked."""
    tensors = dict(given.factors.tensors)
    labels = manifest.model.labels
    added = tuple[str, ...]()
    layer = output_layer_of(manifest.spec, len(labels))
    if layer is not None and (weight := tensors.get(f"{layer.name}.weight")) is not None:
        known = given.labels or labels[: len(weight)]
        if len(known) != len(weight) or not set(known) & set(labels):
            named = f" ({some_and_count(sorted(given.labels))})" if given.labels else ""
            raise ConfigError(
                f"{given.name}: its head has {len(weight)} classes{named}, which are not among the federation's "
                f"{len(labels)}; list the adapter's classes first, followed by any new ones"
            )
        rows = {label: index for index, label in enumerate(known)}
        order = [rows.get(label, len(known)) for label in labels]
        added = tuple(c for c in labels if c not in rows)
        kept = [index for index in order if index < len(known)]
        for name in tensors.keys() & {f"{layer.name}.weight", f"{layer.name}.bias"}:
            # A new class gets the mean logit of the others, so it is never predicted before it is trained.
            tensors[name] = np.concatenate([tensors[name], tensors[name][kept].mean(axis=0, keepdims=True)])[order]
    elif tensors and len(labels) > 1 and given.labels not in ((), labels):
        raise ConfigError(f"{given.name}: the output layer of its head is unknown, so the labels must stay as they are")
    for tensor in manifest.spec.tensors:
        if tensor.name in tensors and tensors[tensor.name].shape != tensor.shape:
            raise ConfigError(
                f"{given.name}: {tensor.name} is {tensors[tensor.name].shape}, but {tensor.shape} in this federation; "
                "the adapter is for another base model or task"
            )
    return tensors, added


def _cores(given: GivenAdapter, manifest: Manifest) -> tuple[dict[str, Array], float]:
    """Return the projections of the given layers onto the fixed bases, and the energy in them."""
    rank = manifest.adapter.global_rank
    cores = {}
    for module in manifest.spec.modules:
        if (factors := given.factors.modules.get(module.name)) is not None:
            fixed = directions(module, rank)
            cores[name_of_core(module.name)] = (fixed.lora_B.T @ factors.lora_B) @ (factors.lora_A @ fixed.lora_A.T)
    scaling = np.float32(manifest.scaling(rank))
    energy = sum(map(_square, cores.values()))
    return {name: np.asarray(core / scaling, np.float32) for name, core in cores.items()}, energy


def _truncated(factors: Factors, usual: Factors) -> Factors:
    """Return the strongest directions in the global adapter's form. `usual` supplies the rows of any empty ones."""
    if not (factors.lora_A.any() and factors.lora_B.any()):
        return usual
    return canonical(truncate_product(*_doubles(factors), usual.lora_A.astype(np.float64))).factors


def _doubles(factors: Factors) -> tuple[np.typing.NDArray[np.float64], np.typing.NDArray[np.float64]]:
    return factors.lora_B.astype(np.float64), factors.lora_A.astype(np.float64)


def _square(values: np.typing.NDArray[np.floating]) -> float:
    return float(np.sum(np.square(values, dtype=np.float64)))
