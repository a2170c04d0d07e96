"""The frozen base model: locating its folder, hashing its weights and loading them.

Weights are loaded from safetensors files only, remote code is never run, and no weight is silently initialized at
random. `adapter` adds the LoRA layers.
"""

import hashlib
import json
import re
import sys
import traceback
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import structlog
import torch
from huggingface_hub import snapshot_download
from huggingface_hub.errors import HfHubHTTPError, HFValidationError, LocalEntryNotFoundError
from huggingface_hub.utils import httpx  # type: ignore[attr-defined]
from safetensors import safe_open
from transformers import AutoConfig, BitsAndBytesConfig

from raflora.common.tasks import Target, task_spec
from raflora.worker.adapter_files.layer_names import are_multimodal
from raflora.worker.adapter_files.peft_format import CONFIG_FILE
from raflora.worker.config import ModelConfig, not_found_hint
from raflora.worker.device.hardware import OLDER_GPU_ADVICE
from raflora.worker.trainer.accelerator import automatic_kind, emulates_bfloat16, num_devices
from raflora.worker.trainer.model.config_overrides import settings_for
from raflora.worker.trainer.model.download_progress import logging_bar
from raflora.worker.trainer.model.targets import (
    expert_share,
    is_linear,
    is_under,
    layers_of_the_base,
    model_class,
    quantizable_layers,
)
from raflora.worker.trainer.modes import is_quantized
from raflora.worker.trainer.out_of_memory import is_out_of_memory
from raflora.worker.trainer.tasks.registry import auto_class_of
from raflora.worker.trainer.tasks.task import ModelError
from raflora.worker.trainer_protocol import ModelOrder

_WEIGHTS = "model.safetensors"
_INDEX = "model.safetensors.index.json"
_DOWNLOADED = ["*.json", "*.txt", "*.model", "*.spm", "*.jinja", "model*.safetensors"]  # settings, tokenizer, weights
_NOT_INSIDE = ["*/*"]  # subfolders hold copies of the same weights in other formats
_SHOWN = 5  # names in an error message
# With this flag, a Linear4bit layer on a CPU repacks its weights at the first evaluation, into a layout that supports
# only some shapes and needs code downloaded from the Hub.
_REPACKING = "support_avx512bf16_for_cpu"
_STATISTICS = "running_mean"  # identifies batch normalization layers
# With this flag, a mixture-of-experts model adds a load-balancing loss. That loss is a mean over each micro-batch, so
# the result of training would depend on how the batch is split.
_ROUTERS = "output_router_logits"
_FOUR_BITS = {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True}
DIGEST_FILE = "base-model-digest.json"  # in a state folder
SETTLED_SECONDS = 2.0  # file times are coarse, so a younger file could change again without getting a new time

log = structlog.get_logger()


def device_of(config: ModelConfig) -> torch.device:
    """Return the configured device; "auto" selects a GPU if available. Raises ModelError if the device is missing."""
    wanted = config.device
    if wanted == "auto":
        wanted = automatic_kind()
    device = torch.device(wanted)
    if device.type != "cpu" and (device.index or 0) >= (count := num_devices(device.type)):
        raise ModelError(
            f"model.device {wanted!r}: torch sees {count} GPU(s) here; use 'auto' or 'cpu', or "
            "install a torch build that detects the GPU (`raflora doctor --self-test` names it)"
        )
    if device.type != "cpu" and device.index is None:
        # Include the index, because devices are compared to check that quantized weights are on the training device.
        index = 0 if device.type == "mps" else torch.get_device_module(device).current_device()
        return torch.device(device.type, index)
    return device


def set_current_gpu(gpu: torch.device) -> None:
    """Make `gpu` the current device. Raises ModelError if torch cannot compute on it."""
    try:
        # Some kernels run on the current GPU regardless of where their tensors are.
        if gpu.type != "mps":  # of which there is only one
            torch.get_device_module(gpu).set_device(gpu)
        torch.ones(1, device=gpu).sum().item()  # a torch build without kernels for this GPU fails only here
    except RuntimeError as error:
        if is_out_of_memory(error):
            raise
        message = str(error).partition("\n")[0]
        raise ModelError(
            f"model.device: torch {torch.__version__} cannot compute on {gpu}: {message}; install the build of torch "
            "for this GPU and its driver (https://pytorch.org/get-started), or check what else uses it (nvidia-smi); "
            f"{OLDER_GPU_ADVICE}"
        ) from None


def half_precision_of(device: torch.device) -> str:
    """Return the 16-bit dtype to compute in, or float32 on a CPU that supports none."""
    return "bfloat16" if not emulates_bfloat16(device) else "float32" if device.type == "cpu" else "float16"


def resolve_folder(config: ModelConfig, *, with_weights: bool = True) -> Path:
    """Return the folder of a local model or of a Hub model's snapshot, which is downloaded unless offline."""
    folder = Path(config.path).expanduser()
    if folder.is_dir():
        return folder
    try:
        snapshot = snapshot_download(
            config.path,
            revision=config.revision,
            local_files_only=config.offline,
            allow_patterns=_DOWNLOADED,
            tqdm_class=logging_bar(config.path),
            # A cached index of the weight files would pass for a downloaded model.
            ignore_patterns=_NOT_INSIDE if with_weights else [*_NOT_INSIDE, "*.safetensors*"],
        )
    except LocalEntryNotFoundError:
        why = "offline is set" if config.offline else "the hub was not reached"
        raise ModelError(
            f"{config.path}: neither a folder nor in the local hub cache, and {why}: {not_found_hint(config.path)}"
        ) from None
    except httpx.TransportError as error:  # a proxy's refusal, or a download host that is blocked
        raise ModelError(
            f"{config.path} is not a local folder, and {error.request.url.host} cannot be reached ({error}): copy the "
            "model to this machine and pass its folder with --model or as model.path (`raflora docs offline`)"
        ) from None
    except HFValidationError:
        raise ModelError(f"{config.path}: neither a folder nor a hub id: {not_found_hint(config.path)}") from None
    except (HfHubHTTPError, OSError) as error:
        raise ModelError(
            f"{config.path}: neither a folder nor an accessible hub model: {not_found_hint(config.path)}; {error}"
        ) from None
    return Path(snapshot)


def digest_of_weights(folder: Path) -> str:
    """Return the SHA-256 over (name, SHA-256) of the weight files in name order, which identifies the base model."""
    total = hashlib.sha256()
    for path in sorted(weight_files(folder), key=lambda p: p.name):
        with path.open("rb") as file:
            total.update(f"{path.name} {hashlib.file_digest(file, 'sha256').hexdigest()}\n".encode())
    return total.hexdigest()


def weight_files(folder: Path) -> list[Path]:
    """Return the weight files that transformers reads: a single file, or the shards listed in the index."""
    if (folder / _WEIGHTS).is_file():
        return [folder / _WEIGHTS]
    try:
        index = json.loads((folder / _INDEX).read_text(encoding="utf-8"))
        shards = [folder / name for name in set(index["weight_map"].values())]
    except FileNotFoundError:
        raise ModelError(f"{folder}: neither {_WEIGHTS} nor {_INDEX}; only safetensors weights are loaded") from None
    except (ValueError, KeyError, AttributeError) as error:
        raise ModelError(f"{folder / _INDEX}: not an index of weight files: {error}") from None
    missing = sorted(path.name for path in shards if not path.is_file() or path.parent != folder)
    if missing:
        raise ModelError(f"{folder}: the weight files {missing[:_SHOWN]} are missing")
    return shards


def from_checkpoint(
    folder: Path, config: ModelConfig, task: str, labels: Sequence[str], *, layers: Iterable[str] = (), **how: Any
) -> tuple[Any, frozenset[str]]:
    """Load the task's model from `folder`, and return it with the keys that are missing or have another shape.

    The caller decides whether those keys are acceptable. `layers` are those to adapt, which select the model's class.
    Raises ModelError if the model cannot be loaded.
    """
    if (folder / CONFIG_FILE).is_file():
        raise ModelError(
            f"{config.path}: the folder also holds an adapter ({CONFIG_FILE}), which would be applied to the weights "
            "and which no other site has; merge it into a separate model, or remove it from the folder"
        )
    if how.get("dtype") == "auto" and task_spec(task).target is Target.NUMBER and "quantization_config" not in how:
        how["dtype"] = "float32"  # an exported head predicts in the target's units, which 16 bits round too much
    try:
        auto_class_of(task)  # importing a class of our own registers its model type
        model_config = AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
        base, found = model_class(task, model_config, layers).from_pretrained(
            folder,
            local_files_only=True,
            use_safetensors=True,
            trust_remote_code=False,
            output_loading_info=True,
            ignore_mismatched_sizes=True,
            **how,
            **settings_for(folder, task, labels),
        )
    except (OSError, ValueError, KeyError, RuntimeError, ImportError) as error:
        cause = _conversion_error(error) or error
        if is_out_of_memory(cause):
            raise cause from None
        raise ModelError(f"{config.path}: cannot be loaded for {task}: {cause}") from None
    return base, frozenset({*found["missing_keys"], *(key for key, *_ in found["mismatched_keys"])})


def remembered_digest(folder: Path, cache: Path, now: float) -> str:
    """Return `digest_of_weights(folder)`, from `cache` if no weight file has changed. `now` is the Unix time.

    A worker that shares a GPU would otherwise hash the weights in every turn.
    """
    stamps = _stamps_of(folder)
    with suppress(OSError, ValueError, KeyError, TypeError):
        known = json.loads(cache.read_bytes())
        if known["files"] == stamps:
            return str(known["digest"])
    digest = digest_of_weights(folder)
    if all(now - stamp["changed_ns"] / 1e9 > SETTLED_SECONDS for stamp in stamps.values()):
        with suppress(OSError):  # a missing or torn cache only costs time
            cache.write_text(json.dumps({"files": stamps, "digest": digest}), encoding="utf-8")
    return digest


def _conversion_error(error: Exception) -> RuntimeError | None:
    """Return the first error from quantizing the weights, if such an error made loading fail.

    transformers continues to the last weight and then raises an error without a cause. The cause is only in a report
    that transformers logs along with its advice and keeps in the raising frame.
    """
    for frame, _ in traceback.walk_tb(error.__traceback__):
        found = getattr(frame.f_locals.get("loading_info"), "conversion_errors", None)
        if found:
            report = next(iter(found.values()))
            print(report, file=sys.stderr)
            first, *rest = report.splitlines()
            # All traceback lines but the first are indented, so the next unindented line is the error.
            unindented = (line for line in rest if line[:1].strip())
            kind, _, message = next(unindented, first).partition(": ")
            # Messages from bitsandbytes start with an empty line.
            return RuntimeError(f"{kind}: {message or next(unindented, '')}")
    return None


def not_under(keys: Iterable[str], modules: Sequence[str]) -> list[str]:
    """Return the keys that belong to none of `modules`, sorted."""
    return sorted(key for key in keys if not any(is_under(key, name) for name in modules))


def load_base(folder: Path, config: ModelConfig, order: ModelOrder) -> Any:
    """Load the transformers model in `folder`. It is on the CPU, unless it is quantized and not offloaded.

    Raises ModelError if the model cannot be loaded, or if weights would be initialized at random.
    """
    how = _dtype_and_bits(folder, config, order)
    base, new = from_checkpoint(folder, config, order.task, order.labels, layers=order.target_modules, **how)
    _check_quantization(base, config)
    _check_frozen_head(base, folder, config, order)
    saved = tuple(order.modules_to_save)
    uninitialized = not_under(new, saved)
    if uninitialized:
        modules = _whole_modules(base, uninitialized)
        raise ModelError(
            f"{config.path}: the checkpoint has no matching weights for {uninitialized[:_SHOWN]}, so every worker "
            f"would start with different random ones; ask the operator to add {modules[:_SHOWN]} to modules_to_save "
            "in [adapter], or set model.path to the federation's base model if this is a different model"
        )
    replaced = sorted(name for name in saved if _has_values(base, name, new))
    if replaced:
        log.warning(
            "values of the checkpoint are not used",
            modules_to_save=replaced,
            why="the federation initializes modules_to_save from the coordinator's seed",
        )
    if share := expert_share(base):
        log.warning("LoRA leaves out the experts", share_of_weights=f"{share:.0%}", why="they are not linear layers")
    if task_spec(order.task).is_language_model:
        _warn_text_only_names(base, folder)
    enable_checkpointing(base, config, order.task)
    inner = base.config.get_text_config()
    if getattr(inner, _ROUTERS, False):
        setattr(inner, _ROUTERS, False)
    for layer in base.modules():
        if hasattr(layer, _REPACKING):
            setattr(layer, _REPACKING, False)
        if hasattr(layer, _STATISTICS):
            layer.register_forward_pre_hook(_force_eval_mode)
    _replace_emulated_compute_dtype(base, config)
    return base.float() if _is_too_slow(base, config) else base


def _replace_emulated_compute_dtype(base: Any, config: ModelConfig) -> None:
    """On a GPU that emulates bfloat16, override the 16-bit dtype in a 4-bit checkpoint's own settings."""
    device = device_of(config)
    if device.type != "cpu" and is_quantized(base) and emulates_bfloat16(device):
        for layer in base.modules():
            if getattr(layer, "compute_dtype", None) in (torch.bfloat16, torch.float16):
                layer.compute_dtype = base.dtype


def _is_too_slow(base: Any, config: ModelConfig) -> bool:
    """Return whether this CPU should compute in float32 instead, which represents the same values exactly."""
    device = device_of(config)
    if device.type != "cpu" or is_quantized(base):
        return False
    if base.dtype == torch.bfloat16 and emulates_bfloat16(device):
        if config.dtype == "auto":
            return True
        log.warning("this processor is many times faster in float32", set='model.dtype = "auto"')
    return bool(base.dtype == torch.float16)


def _force_eval_mode(layer: Any, _: Any) -> None:
    """Keep a layer in evaluation mode. Otherwise it would update its running statistics, which are never uploaded."""
    layer.eval()


def _whole_modules(base: Any, uninitialized: Sequence[str]) -> list[str]:
    """Return the outermost modules that hold only these parameters: "classifier", not "classifier.dense"."""
    others = [name for name, _ in base.named_parameters() if name not in set(uninitialized)]
    found = set()
    for parameter_name in uninitialized:
        parts = parameter_name.split(".")[:-1]
        around = (".".join(parts[:length]) for length in range(1, len(parts) + 1))
        found.add(next(name for name in around if not any(other.startswith(f"{name}.") for other in others)))
    return sorted(found)


def can_offload(base: Any) -> bool:
    """Return whether the model's weights can be moved between devices."""
    return getattr(base, "hf_quantizer", None) is None or bool(getattr(base, "is_loaded_in_4bit", False))


def _check_quantization(base: Any, config: ModelConfig) -> None:
    quantizer = getattr(base, "hf_quantizer", None)
    if quantizer is not None and not quantizer.is_trainable:
        kind = quantizer.quantization_config.quant_method
        raise ModelError(f"{config.path}: cannot train on weights quantized with {kind}; use an unquantized copy")
    if config.offloads and not can_offload(base):
        raise ModelError(
            f'model.offload = "{config.offload}": of quantized weights, only those of model.quantization = "4bit" can '
            'be moved between devices; use that, or set model.offload = "none"'
        )


def _dtype_and_bits(folder: Path, config: ModelConfig, order: ModelOrder) -> dict[str, Any]:
    """Return the from_pretrained arguments for dtype, quantization and device placement."""
    device = device_of(config)
    if config.dtype == "float16" and device.type == "cpu":
        raise ModelError(f"{config.path}: float16 cannot be trained on a CPU; use bfloat16, float32 or auto")
    # Quantized weights are loaded onto their final device, unless the whole model may not fit there.
    placed = {"device_map": {"": torch.device("cpu") if config.offloads else device}}
    if config.quantization == "none":
        return {"dtype": config.dtype, **(placed if _is_quantized_checkpoint(folder) else {})}
    try:
        import bitsandbytes  # noqa: F401, PLC0415 # optional; transformers' error would not name our extra
    except ImportError as error:
        raise ModelError(
            f'model.quantization = "{config.quantization}" needs bitsandbytes ({error}): '
            'pip install "raflora[quantized]", or quantization = "none"'
        ) from None
    # transformers takes them as patterns.
    skipped = [re.escape(name) for name in _unquantized_layers(folder, config, order)]
    dtype = half_precision_of(device) if config.dtype == "auto" else config.dtype  # for the unquantized weights
    four: dict[str, Any] = {**_FOUR_BITS, "bnb_4bit_compute_dtype": dtype}
    in_bits = {"load_in_8bit": True} if config.quantization == "8bit" else four
    bits = BitsAndBytesConfig(**in_bits, llm_int8_skip_modules=skipped)  # type: ignore[no-untyped-call]
    return {"dtype": dtype, "quantization_config": bits, **placed}


def _is_quantized_checkpoint(folder: Path) -> bool:
    try:
        return "quantization_config" in json.loads((folder / "config.json").read_text(encoding="utf-8"))
    except OSError, ValueError:
        return False  # loading the model reports the problem


def _unquantized_layers(folder: Path, config: ModelConfig, order: ModelOrder) -> list[str]:
    """Return the layers to leave unquantized, the head and the fully trained modules, using a model without weights."""
    try:
        model_config = AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
        with torch.device("meta"):
            meta_model = model_class(order.task, model_config, order.target_modules).from_config(model_config)
    except (OSError, ValueError, KeyError, AttributeError) as error:
        raise ModelError(
            f'{config.path}: cannot be quantized for {order.task}: {error}; use quantization = "none"'
        ) from None
    inside = set(quantizable_layers(meta_model, order.task))
    saved = order.modules_to_save
    names = [name for name, module in meta_model.named_modules() if is_linear(module)]
    return [name for name in names if name not in inside or any(is_under(name, head) for head in saved)]


def _warn_text_only_names(base: Any, folder: Path) -> None:
    """Check the names for the coordinator's export_dir too, because the coordinator has no checkpoint."""
    stored: list[str] = []
    for path in weight_files(folder):
        with safe_open(path, "pt") as file:
            stored += file.keys()
    if are_multimodal(stored) and not are_multimodal(name for name, _ in base.named_modules()):
        log.warning(
            "the checkpoint has other layer names, so a server may ignore export_dir and personalized adapters",
            advice="rename the layers with `raflora export NEW-FOLDER --from FOLDER --model BASE` before serving",
        )


def enable_checkpointing(base: Any, config: ModelConfig, task: str) -> None:
    """Enable gradient checkpointing if the settings ask for it. Raises ModelError."""
    base.config.use_cache = False  # only generation needs the key-value cache, and it enables the cache itself
    base.config.get_text_config().use_cache = False
    if not config.gradient_checkpointing:
        return
    if not base.supports_gradient_checkpointing:
        raise ModelError(
            f"{config.path}: {type(base).__name__} does not support gradient checkpointing; "
            "set model.gradient_checkpointing = false"
        )
    # PEFT detects this when it wraps the model, and makes the embedding outputs require gradients.
    base.activation_checkpointing_enable({"use_reentrant": False})
    if task_spec(task).is_vision_language:
        # These hooks would backpropagate through the frozen vision tower. Only reentrant checkpointing needs them.
        base.disable_input_require_grads()


def _has_values(base: Any, saved: str, new: frozenset[str]) -> bool:
    return any(is_under(key, saved) and key not in new for key, _ in base.named_parameters())


def checkpoint_labels(folder: Path) -> tuple[str, ...]:
    """Return the labels of a checkpoint's own head. Raises ModelError."""
    try:
        found = AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False).id2label
    except (OSError, ValueError, KeyError) as error:
        raise ModelError(f"{folder}: its config.json cannot be used: {error}") from None
    return tuple(str(found[number]) for number in sorted(found))


def _check_frozen_head(base: Any, folder: Path, config: ModelConfig, order: ModelOrder) -> None:
    """Verify that a frozen head has the federation's labels in the same order, since its outputs cannot change."""
    spec = task_spec(order.task)
    if spec.target is Target.NUMBER:
        outputs = [layer for layer in base.modules() if is_linear(layer) and getattr(layer, "out_features", 0) == 1]
        if not (outputs and outputs[-1].bias is not None and _last_layer_is_trained(base, order)):
            raise ModelError(
                f"{config.path}: a regression needs an output layer with a bias in modules_to_save, which takes up the "
                "target's scale; use an encoder such as DistilBERT or ViT, and list its head there"
            )
    if not (order.labels and spec.has_head) or _last_layer_is_trained(base, order):
        return
    head_labels = checkpoint_labels(folder)
    is_named = any(name != f"LABEL_{number}" for number, name in enumerate(head_labels))
    if is_named and head_labels != order.labels:
        raise ModelError(
            f"{config.path}: its head is frozen and predicts {list(head_labels[:_SHOWN])}, but the federation's "
            f"labels are {list(order.labels[:_SHOWN])}; use the model's labels in its order, or add the head to "
            "modules_to_save"
        )


def _last_layer_is_trained(base: Any, order: ModelOrder) -> bool:
    """Return whether modules_to_save covers the output layer. A trained pooler below that layer is not enough."""
    inside = set(layers_of_the_base(base))
    heads = [name for name, module in base.named_modules() if is_linear(module) and name not in inside]
    if not heads:
        return bool(order.modules_to_save)
    return any(is_under(heads[-1], saved) for saved in order.modules_to_save)


def _stamps_of(folder: Path) -> dict[str, dict[str, int]]:
    # The time of the last change, unlike that of the last modification, cannot be set back by a copying tool.
    found = {str(path.absolute()): path.stat() for path in weight_files(folder)}
    return {
        name: {"size_bytes": stat.st_size, "changed_ns": stat.st_ctime_ns, "inode": stat.st_ino}
        for name, stat in found.items()
    }
