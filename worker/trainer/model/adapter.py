"""The live LoRA adapter on a frozen base model, which is written, read and resized between rounds.

`base_model` loads the base model, `targets` selects the layers, and `peft_format` defines PEFT's key names.
"""

import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import numpy as np
import structlog
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from torch import nn

from raflora.common.errors import AdapterMismatch
from raflora.common.lora.adapter import Adapter, AdapterSpec, Factors, ModuleShape, TensorShape
from raflora.common.lora.core_matrix import as_lora, core_spec, with_remainder, with_zero_cores
from raflora.common.lora.drift import NO_DRIFT, Drift
from raflora.common.lora.remainder import NO_REMAINDER, Remainder
from raflora.common.tasks import CUSTOM, task_spec
from raflora.worker.adapter_files import peft_format
from raflora.worker.config import ModelConfig
from raflora.worker.device.offloading import OffloadedParts
from raflora.worker.trainer.accelerator import (
    avoid_attention_plans,
    avoid_quadratic_attention,
    limit_memory,
    warn_about_device,
)
from raflora.worker.trainer.distributed.fsdp import Sharding, check_shardable, shard_base
from raflora.worker.trainer.model.base_model import (
    device_of,
    digest_of_weights,
    load_base,
    remembered_digest,
    resolve_folder,
    set_current_gpu,
    weight_files,
)
from raflora.worker.trainer.model.core import live_cores, put_core
from raflora.worker.trainer.model.core_with_slice import CoreBeside, Removable, freeze_cores, set_drift, trained_cores
from raflora.worker.trainer.model.frozen_states import FrozenStates
from raflora.worker.trainer.model.host_factors import HostFactor
from raflora.worker.trainer.model.lora_dispatch import without_needless_imports
from raflora.worker.trainer.model.placement import place_offloaded
from raflora.worker.trainer.model.precision import load_without_overflow, with_gpu_dtype
from raflora.worker.trainer.model.remainder import add_remainder
from raflora.worker.trainer.model.shared_tokens import shared_tokens
from raflora.worker.trainer.model.targets import is_transposed, resolve_heads, resolve_targets, unreached_by_text
from raflora.worker.trainer.model.token_layers import find_token_layers
from raflora.worker.trainer.modes import computing_dtype, is_quantized
from raflora.worker.trainer.out_of_memory import failing_in_time, free_memory
from raflora.worker.trainer.tasks.registry import task_named
from raflora.worker.trainer.tasks.task import ModelError, TaskType
from raflora.worker.trainer_protocol import ModelOrder

_NAME = "one"  # the adapter's name in PEFT
_SHOWN = 5  # names in an error message

log = structlog.get_logger()


@dataclass(kw_only=True)
class LiveAdapter:
    """The single adapter on a model from any source. It can be written, trained, read and resized to another rank."""

    live: PeftModel
    device: torch.device
    spec: AdapterSpec
    rank: int
    adapter_name: str  # the adapter's name in PEFT
    task_name: str = CUSTOM
    lora_dropout: float = 0.0
    remainder: list[Removable] = field(default_factory=list)  # hooks that add the frozen rest of the full adapter
    has_host_factors: bool = False  # see host_factors.py

    # These are cached because traversing a small model takes as long as a training step. PEFT's layers and module
    # copies stay the same objects for the lifetime of the adapter, although their contents may be replaced.

    @cached_property
    def layers(self) -> dict[str, Any]:
        """The adapted layers by their full names."""
        return lora_layers(self.live)

    @cached_property
    def heads(self) -> dict[str, nn.Module]:
        """The fully trained modules (`modules_to_save`) by their full names."""
        found = {name: getattr(m, "modules_to_save", {}) for name, m in self.live.get_base_model().named_modules()}
        return {name: copies[self.adapter_name] for name, copies in found.items() if self.adapter_name in copies}

    @cached_property
    def token_layers(self) -> set[str]:
        """The layers whose input may depend on the token alone. All processes of a group must first ask together."""
        return find_token_layers(self.live, self.layers, task_spec(self.task_name), self.device)


@dataclass(kw_only=True)
class AdaptedModel(LiveAdapter):
    """A base model loaded by raFLoRA, with its adapter."""

    task: TaskType
    folder: Path  # the folder that the model was loaded from
    labels: tuple[str, ...]
    base_model_digest: str
    modules_to_save: tuple[str, ...]
    loss_scale: tuple[float, int] | None = None  # where the last training ended; see loss_scale.py
    offload_hooks: ExitStack = field(default_factory=ExitStack)
    frozen_states: FrozenStates | None = None

    def __post_init__(self) -> None:
        self.task_name = self.task.name

    @property
    def base(self) -> Any:
        """The underlying transformers model."""
        return self.live.get_base_model()

    @cached_property
    def dtype(self) -> torch.dtype:
        """The compute dtype of the frozen weights."""
        return computing_dtype(self.live)

    @contextmanager
    def without_repeated_work(self) -> Iterator[None]:
        """Share tokens and reuse any frozen states within the context, which must neither clip nor generate."""
        with shared_tokens(self.base), self.frozen_states.reused() if self.frozen_states else nullcontext():
            yield


def load_model(
    config: ModelConfig,
    order: ModelOrder,
    division: Sharding | None = None,
    *,
    is_private: bool = False,
    digest_cache: Path | None = None,
) -> AdaptedModel:
    """Load the base model and add LoRA layers of `order.lora_rank`. With `division`, shard the frozen weights.

    `is_private` says that the model will be trained with DP-SGD. `digest_cache` is a file that remembers the digest of
    the weights. Raises ModelError or InvalidRequest.
    """
    task_named(order.task)  # rejects an unknown task before anything is downloaded
    if division is not None and config.offloads:
        raise ModelError(
            f'model.offload = "{config.offload}": a sharded base model is placed by FSDP or DeepSpeed; use their '
            'offloading in the launch file, and set model.offload = "none"'
        )
    folder = resolve_folder(config)
    digest = remembered_digest(folder, digest_cache, time.time()) if digest_cache else digest_of_weights(folder)
    device = device_of(config)
    warn_about_device(config.device, device)
    if device.type != "cpu":
        set_current_gpu(device)
        limit_memory(device)
        avoid_quadratic_attention()
        avoid_attention_plans()
    parts = offloaded_parts(config, order, is_private=is_private)
    if is_private and config.offload in ("optimizer", "blocks"):
        log.info("the optimizer is not offloaded", why="a privacy budget clips each example's gradient on the GPU")
    adapt = partial(_adapted, order=order, placement=division or parts, folder=folder, digest=digest)
    chosen = with_gpu_dtype(config, folder, device, is_private=is_private)
    with failing_in_time(device.type, mapped_bytes=sum(path.stat().st_size for path in weight_files(folder))):
        if division:  # a sharded model computes only together with the other processes
            return adapt(chosen)
        return load_without_overflow(adapt, chosen, device, may_widen=config.dtype == "auto")


def _adapted(
    config: ModelConfig, order: ModelOrder, placement: Sharding | OffloadedParts, folder: Path, digest: str
) -> AdaptedModel:
    task = task_named(order.task, order.labels)
    device = device_of(config)
    is_vision_language = task_spec(order.task).is_vision_language
    if isinstance(placement, Sharding) and is_vision_language:
        raise ModelError(
            "launch: a vision-language model cannot be sharded, because a process whose records have no image would "
            "not gather the vision tower; set launch.shard_base = false, and use model.quantization to save memory"
        )
    base = load_base(folder, config, order)
    if isinstance(placement, Sharding):
        check_shardable(base, placement.group)
    targets = resolve_targets(base, order)
    _warn_of_towers(unreached_by_text(base, targets, order.task))
    heads = resolve_heads(base, order.modules_to_save)
    torch.manual_seed(order.seed % (1 << 63))
    with without_needless_imports(base):
        live = put_lora(base, targets, heads, order.first_rank)
    if is_vision_language:
        base.disable_input_require_grads()  # PEFT's hooks; see `load_base`
    adapted = AdaptedModel(
        live=live,
        task=task,
        folder=folder,
        labels=order.labels if task_spec(order.task).is_encoder_decoder else _labels_of(base, order.labels),
        device=device,
        base_model_digest=digest,
        spec=spec_of(live, heads, _NAME),
        modules_to_save=heads,
        rank=order.first_rank,
        adapter_name=_NAME,
    )
    if {module.name for module in adapted.spec.modules} != set(targets):
        raise ModelError(
            f"{config.path}: PEFT adapted layers other than {list(targets[:_SHOWN])}; versions before 0.22 do this "
            "with some mixture-of-experts models"
        )
    _train_in_float32(live)
    if isinstance(placement, Sharding):
        shard_base(live, targets, device, placement)
    elif config.offloads:
        _place(adapted, placement)
    elif not is_quantized(base):
        live.to(device)
    if order.trains_core:
        resize_adapter(adapted, order.lora_rank, trains_core=True)
    return adapted


def _warn_of_towers(unreached: Sequence[str]) -> None:
    """The layers stay adapted, because a running federation's manifest lists them."""
    if unreached:
        log.warning(
            "adapted layers in a vision or audio tower learn nothing from texts, but cost memory and traffic",
            layers=len(unreached),
            such_as=unreached[0],
            advice='in a new federation, the operator writes target_modules as "language_model.*.q_proj"',
        )


def offloaded_parts(config: ModelConfig, order: ModelOrder, *, is_private: bool) -> OffloadedParts:
    """Return what the settings keep in main memory."""
    return OffloadedParts.of(config.offload, is_private=is_private or order.trains_core)


def change_offloading(model: AdaptedModel, parts: OffloadedParts) -> None:
    """Move a loaded model's parts, which discards its adapter. If memory runs out, another level may still follow."""
    while model.remainder:
        model.remainder.pop().remove()
    model.rank = 0  # the next adapter replaces all factors
    model.offload_hooks.close()
    free_memory()
    _place(model, parts)


def _place(model: AdaptedModel, parts: OffloadedParts) -> None:
    model.has_host_factors = parts.factors
    place_offloaded(model.base, model.layers.values(), model.device, parts, model.offload_hooks)


def put_lora(
    base: Any, targets: Sequence[str], heads: Sequence[str], rank: int, adapter_name: str = _NAME
) -> PeftModel:
    """Add LoRA to the target layers, modifying `base` in place, and return the PEFT model."""
    # No task type: PEFT would add heads to modules_to_save by itself.
    lora = LoraConfig(
        r=rank,
        lora_alpha=rank,
        lora_dropout=0.0,
        bias="none",
        # If only some layers are transposed, PEFT detects them itself and warns.
        fan_in_fan_out=all(is_transposed(base.get_submodule(name)) for name in targets),
        target_modules=list(targets),
        modules_to_save=list(heads) or None,
    )
    live: PeftModel = get_peft_model(base, lora, adapter_name=adapter_name)
    return live


def describe_model(config: ModelConfig, order: ModelOrder) -> tuple[AdapterSpec, str]:
    """Return the adapter spec and the digest of the base model's weights, for a federation's manifest."""
    adapted = load_model(config, order)
    return adapted.spec, adapted.base_model_digest


def spec_of(live: PeftModel, heads: Iterable[str], adapter_name: str) -> AdapterSpec:
    """Return the spec of the model's trainable parts. Raises ModelError if a federation cannot average one of them."""
    base = live.get_base_model()
    modules = tuple(
        ModuleShape(name, layer.out_features, layer.in_features) for name, layer in lora_layers(live).items()
    )
    tensors = []
    for head in heads:
        wrapper: Any = base.get_submodule(head)
        trained = wrapper.modules_to_save[adapter_name]
        if any(True for _ in trained.buffers()):
            raise ModelError(f"modules_to_save {head!r}: it has buffers, which a federation cannot average")
        tensors += [TensorShape(f"{head}.{name}", tuple(p.shape)) for name, p in trained.named_parameters()]
    return AdapterSpec(modules, tuple(tensors))


def write_adapter(
    model: LiveAdapter,
    adapter: Adapter,
    *,
    scaling: float,
    remainder: Remainder = NO_REMAINDER,
    has_extra_core: bool = False,
    drift: Drift = NO_DRIFT,
) -> None:
    """Load `adapter` into the model at its rank and the given scaling, with the frozen remainder if there is one.

    With `has_extra_core`, a core matrix over the directions of both the slice and the remainder is trained as well.
    Muon corrects its steps by `drift`.

    Raises AdapterMismatch if the adapter does not fit the model.
    """
    if adapter.spec != (model.spec if adapter.modules else core_spec(model.spec, adapter.rank)):
        raise AdapterMismatch("the adapter's modules or shapes are not those of the loaded model")
    if not _has_its_layers(model):
        raise AdapterMismatch("the model has lost its LoRA layers since it was adapted: merge a copy of it instead")
    layers = model.layers
    name = model.adapter_name
    if adapter.rank != model.rank or bool(live_cores(layers, name)) == bool(adapter.modules):
        resize_adapter(model, adapter.rank, trains_core=not adapter.modules)
    for layer in layers.values():
        layer.scaling[name] = scaling
    config: Any = model.live.peft_config[name]  # PEFT saves the scaling from this config
    config.lora_alpha, config.use_rslora = peft_format.lora_alpha_of(scaling, adapter.rank)
    state = peft_format.to_state(adapter)
    with torch.no_grad():
        for key, parameter in _parameters_of(model).items():
            parameter.copy_(torch.from_numpy(np.array(state[key])))  # copied because torch needs a writable array
    while model.remainder:
        model.remainder.pop().remove()
    freeze_cores(layers)
    if has_extra_core or remainder:
        _add_frozen_part(model, adapter, remainder, drift, has_extra_core=has_extra_core)


def _add_frozen_part(
    model: LiveAdapter, adapter: Adapter, remainder: Remainder, drift: Drift, *, has_extra_core: bool
) -> None:
    """Hooks are recorded layer by layer, so that they can be removed even if memory runs out in between."""
    layers = model.layers
    name = model.adapter_name
    to = model.device, computing_dtype(model.live)
    if has_extra_core:
        core_beside = partial(CoreBeside, adapter_name=name, to=to)
        for key, own in adapter.modules.items():
            model.remainder.append(core_beside(key, layers[key], own, remainder.get(key)))
        set_drift(layers, drift)
    else:
        for key, rest in remainder.items():
            model.remainder.append(add_remainder(layers[key], rest, name, to))


def add_reference(model: LiveAdapter, adapter: Adapter, *, scaling: float, remainder: Remainder) -> list[Any]:
    """Make the model compute with this frozen adapter whenever its own is switched off, and return the hooks."""
    if not adapter.modules:
        adapter = as_lora(adapter, model.spec, scaling=scaling)
        scaling = 1.0
    factors = {}
    for name, own in adapter.modules.items():
        whole = with_remainder(Factors(own.lora_A, own.lora_B * np.float32(scaling)), remainder.get(name))
        if (used := whole.lora_B.any(axis=0)).any():  # a warm start fills only as many ranks as its adapter has
            factors[name] = Factors(whole.lora_A[used], whole.lora_B[:, used])
    add = partial(add_remainder, adapter_name=model.adapter_name, to=(model.device, computing_dtype(model.live)))
    return [add(model.layers[name], each, is_reference=True) for name, each in factors.items()]


def read_adapter(model: LiveAdapter) -> Adapter:
    """Return a float32 copy of the live adapter that later training does not change."""
    # Without the copy, arrays on a CPU would share their storage with the model.
    arrays = {k: p.detach().to("cpu", torch.float32).numpy().copy() for k, p in _parameters_of(model).items()}
    has_cores = bool(live_cores(model.layers, model.adapter_name))
    trained = peft_format.from_state(arrays, core_spec(model.spec, model.rank) if has_cores else model.spec)
    beside = {
        name: core.detach().to("cpu", torch.float32).numpy() for name, core in trained_cores(model.remainder).items()
    }
    return Adapter(trained.modules, {**trained.tensors, **beside}) if beside else trained


def read_update(model: LiveAdapter, *, extra_core_rank: int) -> Adapter:
    """Return the update to upload. If it must hold core matrices and none were trained, add no-op ones."""
    adapter = read_adapter(model)
    is_core_missing = extra_core_rank > 0 and not trained_cores(model.remainder)
    return with_zero_cores(adapter, extra_core_rank) if is_core_missing else adapter


def set_dropout(model: LiveAdapter, lora_dropout: float) -> None:
    """Set the dropout probability of the input to lora_A. It stays in effect when the rank changes."""
    for layer in model.layers.values():
        chosen = nn.Dropout(lora_dropout) if lora_dropout > 0 else nn.Identity()
        layer.lora_dropout[model.adapter_name] = chosen.train(layer.training)
    model.lora_dropout = lora_dropout


def live_factors(model: LiveAdapter) -> list[tuple[nn.Parameter, nn.Parameter]]:
    """Return the parameters lora_A [rank, in] and lora_B [out, rank] of every adapted layer, without copying them."""
    name = model.adapter_name
    layers = model.layers.values()
    return [(layer.lora_A[name].weight, layer.lora_B[name].weight) for layer in layers]


def make_trainable(model: LiveAdapter, *, freezes_lora_A: bool = False, freezes_head: bool = False) -> None:
    """Unfreeze everything that is aggregated. PEFT loads adapters frozen, and some initializations freeze a factor."""
    cores = live_cores(model.layers, model.adapter_name)
    for core in cores.values():
        core.requires_grad_(True)
    for lora_A, lora_B in live_factors(model) if not cores else ():
        lora_A.requires_grad_(not freezes_lora_A)
        lora_B.requires_grad_(True)
    for head in model.heads.values():
        head.requires_grad_(not freezes_head)


def freeze_token_layers(model: LiveAdapter) -> list[nn.Parameter]:
    """Freeze the factors and cores of the token layers, and return them.

    Raises ModelError if nothing else trains, or if an embedding does, which was chosen to learn new tokens.
    """
    if any(isinstance(each, nn.Embedding) and each.weight.requires_grad for each in model.live.modules()):
        raise ModelError(
            "an embedding is trained, and its update lists the records' words; remove it from adapter.modules_to_save, "
            "or accept that with training.freeze_token_layers = false and policy.may_train_token_layers = true"
        )
    if model.token_layers == set(model.layers) and not model.heads:
        raise ModelError(
            "the input of every adapted layer may depend on the token alone, so none can be trained without listing "
            "the records' words; adapt later layers too (adapter.target_modules), or accept that with "
            "training.freeze_token_layers = false and policy.may_train_token_layers = true"
        )
    layers = (model.layers[name] for name in model.token_layers)
    frozen = [parameter for layer in layers for parameter in layer.parameters() if parameter.requires_grad]
    for parameter in frozen:
        parameter.requires_grad_(False)
    return frozen


def _labels_of(base: Any, ordered: tuple[str, ...]) -> tuple[str, ...]:
    return ordered or tuple(str(label) for _, label in sorted(base.config.id2label.items()))


def lora_layers(live: PeftModel) -> dict[str, Any]:
    """Return the adapted layers by their full names."""
    base = live.get_base_model()
    return {name: module for name, module in base.named_modules() if hasattr(module, "lora_A")}


def _has_its_layers(model: LiveAdapter) -> bool:
    base = model.live.get_base_model()
    try:
        return all(base.get_submodule(module.name) is model.layers[module.name] for module in model.spec.modules)
    except AttributeError, KeyError:
        return False


def _parameters_of(model: LiveAdapter) -> dict[str, torch.Tensor]:
    """Return the adapter's parameters by their PEFT keys, without copying them."""
    found: dict[str, torch.Tensor] = {
        peft_format.key_of_tensor(f"{head}.{name}"): parameter
        for head, trained in model.heads.items()
        for name, parameter in trained.named_parameters()
    }
    if cores := live_cores(model.layers, model.adapter_name):
        return found | {peft_format.key_of_tensor(name): core for name, core in cores.items()}
    for name, (lora_A, lora_B) in zip(model.layers, live_factors(model), strict=True):
        found[peft_format.key_of_lora_A(name)] = lora_A
        found[peft_format.key_of_lora_B(name)] = lora_B
    return found


def resize_adapter(model: LiveAdapter, rank: int, *, trains_core: bool) -> None:
    """Give the live adapter new factors or core matrices of this rank, to be filled in. The base model is unchanged."""
    # Replace them in place. PEFT matches layers by their original form, so it may find none for a second adapter.
    name = model.adapter_name
    config: Any = model.live.peft_config[name]
    where = torch.empty(0, device=model.device, dtype=computing_dtype(model.live))
    model.rank = 0  # if memory runs out in between, the next adapter replaces all layers again
    for module in model.spec.modules:
        layer = model.layers[module.name]
        if trains_core:
            put_core(layer, module, rank, adapter_name=name, where=where)
        elif model.has_host_factors:
            layer.lora_A[name] = HostFactor(nn.Linear(module.in_features, rank, bias=False))
            layer.lora_B[name] = HostFactor(nn.Linear(rank, module.out_features, bias=False))
        else:
            # Not on the device of the frozen weights, which may be offloaded to the CPU (fsdp_offload_params).
            layer.lora_A[name] = nn.Linear(module.in_features, rank, bias=False, device=model.device)
            layer.lora_B[name] = nn.Linear(rank, module.out_features, bias=False, device=model.device)
        layer.r[name] = rank
    config.r = model.rank = rank


def _train_in_float32(live: PeftModel) -> None:
    # PEFT upcasts the factors, but a copied head keeps the base model's dtype, which is too coarse for small steps.
    for parameter in live.parameters():
        if parameter.requires_grad:
            parameter.data = parameter.data.float()
