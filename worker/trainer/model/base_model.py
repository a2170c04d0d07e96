"""The frozen base model: its folder, the digest of its weights, and the weights in memory.

Weights come from safetensors files only, code never comes with them, and nothing is newly initialised behind
anybody's back. LoRA is not here but in model.
"""

import hashlib
import json
import re
import sys
import traceback
import warnings
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import structlog
import torch
from huggingface_hub import snapshot_download
from huggingface_hub.errors import HfHubHTTPError, HFValidationError, LocalEntryNotFoundError
from transformers import AutoConfig, BitsAndBytesConfig

from raflora.worker.config import ModelConfig, nothing_at
from raflora.worker.peft_format import CONFIG_FILE
from raflora.worker.trainer.fitting import is_out_of_memory
from raflora.worker.trainer.model.leftovers import settings_for
from raflora.worker.trainer.model.targets import is_linear, is_under, layers_of_the_base
from raflora.worker.trainer.tasks.kinds import task_named
from raflora.worker.trainer.tasks.task import ModelError
from raflora.worker.trainer_protocol import ModelOrder

_WEIGHTS = "model.safetensors"
_INDEX = "model.safetensors.index.json"
_DOWNLOADED = ["*.json", "*.txt", "*.model", "*.jinja", "model*.safetensors"]  # configuration, tokenizer, weights
_NOT_INSIDE = ["*/*"]  # copies of the same weights in other formats lie in folders
_READ_BYTES = 1 << 20
_SHOWN = 5  # names in an error message
# With it a Linear4bit on a CPU lays its weights out anew at the first evaluation, in a form that takes only some
# shapes and needs code downloaded from the hub.
_REPACKING = "support_avx512bf16_for_cpu"
_STATISTICS = "running_mean"  # what a batch normalisation keeps
# With it a mixture of experts adds the balance among them to its loss: a mean over each part of a batch, so that what
# is learnt would depend on the parts.
_ROUTERS = "output_router_logits"
_FOUR_BITS = {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True}

log = structlog.get_logger()


def device_of(config: ModelConfig) -> torch.device:
    """The device that the site names; auto is a GPU if there is one. Raises ModelError if there is none such."""
    wanted = config.device
    if wanted == "auto":
        wanted = "cuda" if torch.cuda.is_available() else "cpu"
    device = torch.device(wanted)
    if device.type == "cuda" and (device.index or 0) >= torch.cuda.device_count():
        raise ModelError(
            f"model.device {wanted!r}: torch sees {torch.cuda.device_count()} GPU(s) here; take 'auto' or 'cpu', or a "
            "torch that finds the GPU"
        )
    if device.type == "cuda" and device.index is None:
        # With its number: whether quantised weights lie where they are trained is told by comparing devices.
        return torch.device("cuda", torch.cuda.current_device())
    return device


def turn_to(gpu: torch.device) -> None:
    """Makes it the current GPU. Raises ModelError if nothing can be computed there."""
    try:
        # Triton, which computes a language model's loss, works on the current GPU, wherever its tensors lie.
        torch.cuda.set_device(gpu)
        torch.ones(1, device=gpu).sum().item()  # a build of torch without kernels for this GPU fails no earlier
    except RuntimeError as error:
        if is_out_of_memory(error):
            raise
        said = str(error).partition("\n")[0]
        raise ModelError(
            f"model.device: torch {torch.__version__} cannot compute on {gpu}: {said}; install the build of torch for "
            "this GPU and its driver (https://pytorch.org/get-started), or see who else uses it (nvidia-smi)"
        ) from None


def half_precision_of(device: torch.device) -> str:
    """The dtype of two bytes to compute in, or float32 on a processor that has none."""
    return "bfloat16" if not imitates_bfloat16(device) else "float16" if device.type == "cuda" else "float32"


def imitates_bfloat16(device: torch.device) -> bool:
    """Whether it computes in bfloat16 many times slower than in others.

    So do GPUs before Ampere (T4, RTX 20), and processors for which torch has no kernels: most without AVX-512.
    """
    if device.type == "cuda":
        return not torch.cuda.is_bf16_supported(including_emulation=False)
    has_kernels = getattr(torch.ops.mkldnn, "_is_mkldnn_bf16_supported", None)
    return device.type == "cpu" and not (has_kernels and has_kernels())


def resolve_folder(config: ModelConfig) -> Path:
    """The folder of a local model, or of a hub model's snapshot, downloaded unless offline."""
    folder = Path(config.path).expanduser()
    if folder.is_dir():
        return folder
    try:
        snapshot = snapshot_download(
            config.path,
            revision=config.revision,
            local_files_only=config.offline,
            allow_patterns=_DOWNLOADED,
            ignore_patterns=_NOT_INSIDE,
        )
    except LocalEntryNotFoundError:
        why = "offline is set" if config.offline else "the hub was not reached"
        raise ModelError(
            f"{config.path}: neither a folder nor in the local hub cache, and {why}: {nothing_at(config.path)}"
        ) from None
    except HFValidationError:
        raise ModelError(f"{config.path}: neither a folder nor a hub id: {nothing_at(config.path)}") from None
    except (HfHubHTTPError, OSError) as error:
        raise ModelError(
            f"{config.path}: neither a folder nor a hub model that can be had: {nothing_at(config.path)}; {error}"
        ) from None
    return Path(snapshot)


def digest_of_weights(folder: Path) -> str:
    """SHA-256 over (name, SHA-256) of the weight files in name order: what "the same base model" means."""
    total = hashlib.sha256()
    for path in sorted(_weight_files(folder), key=lambda p: p.name):
        single = hashlib.sha256()
        with path.open("rb") as file:
            while block := file.read(_READ_BYTES):
                single.update(block)
        total.update(f"{path.name} {single.hexdigest()}\n".encode())
    return total.hexdigest()


def _weight_files(folder: Path) -> list[Path]:
    """The files that transformers reads: one, or the shards that the index names."""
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
    folder: Path, config: ModelConfig, task: str, labels: Sequence[str], **how: Any
) -> tuple[Any, frozenset[str]]:
    """The task's model in `folder`, and the names of the values that the checkpoint lacks or has in another shape.

    Raises ModelError if it cannot be loaded; what those values are for is the caller's to judge.
    """
    if (folder / CONFIG_FILE).is_file():
        raise ModelError(
            f"{config.path}: beside its weights lies an adapter ({CONFIG_FILE}), which would be put on them and "
            "which no other site has; merge it into a model of its own, or take it out of the folder"
        )
    try:
        base, found = task_named(task).auto_class.from_pretrained(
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


def _conversion_error(error: Exception) -> RuntimeError | None:
    """The first thing that went wrong while weights were quantised, if that is what ended the loading.

    transformers goes on to the last weight, then raises an error that names no cause: that stands in a report which
    it logs, among its advice, and keeps where it raises.
    """
    for frame, _ in traceback.walk_tb(error.__traceback__):
        found = getattr(frame.f_locals.get("loading_info"), "conversion_errors", None)
        if found:
            report = next(iter(found.values()))
            print(report, file=sys.stderr)
            first, *rest = report.splitlines()
            # A traceback's own lines are indented, but for the first; then comes the error.
            told = (line for line in rest if line[:1].strip())
            kind, _, said = next(told, first).partition(": ")
            return RuntimeError(f"{kind}: {said or next(told, '')}")  # bitsandbytes' own begin with an empty line
    return None


def not_under(keys: Iterable[str], modules: Sequence[str]) -> list[str]:
    """Those that lie in none of these modules, sorted."""
    return sorted(key for key in keys if not any(is_under(key, name) for name in modules))


def load_base(folder: Path, config: ModelConfig, order: ModelOrder) -> Any:
    """The transformers model in `folder`; quantised weights lie on their device already, others still on the CPU.

    Raises ModelError if it cannot be loaded, or if weights would be made up.
    """
    base, new = from_checkpoint(folder, config, order.task, order.labels, **_dtype_and_bits(folder, config, order))
    _check_quantisation(base, config)
    _check_frozen_head(base, folder, config, order)
    saved = tuple(order.modules_to_save)
    strays = not_under(new, saved)
    if strays:
        modules = _whole_modules(base, strays)
        raise ModelError(
            f"{config.path}: the checkpoint has no fitting values for {strays[:_SHOWN]}, so every worker would "
            f"start with different random ones; add {modules[:_SHOWN]} to modules_to_save "
            "(of [adapter], the operator's), or set model.path to the federation's base model if this is another one"
        )
    replaced = sorted(name for name in saved if _has_values(base, name, new))
    if replaced:
        log.warning(
            "values of the checkpoint are not used",
            modules_to_save=replaced,
            why="the federation starts modules_to_save from the coordinator's seed",
        )
    _enable_checkpointing(base, config)
    inner = base.config.get_text_config()
    if getattr(inner, _ROUTERS, False):
        setattr(inner, _ROUTERS, False)
    for layer in base.modules():
        if hasattr(layer, _REPACKING):
            setattr(layer, _REPACKING, False)
        if hasattr(layer, _STATISTICS):
            layer.register_forward_pre_hook(_as_evaluated)
    return base.float() if _is_too_slow(base, config) else base


def _is_too_slow(base: Any, config: ModelConfig) -> bool:
    """Whether this processor had better compute in float32, which holds the same numbers."""
    device = device_of(config)
    if device.type != "cpu" or is_quantized(base):
        return False
    if base.dtype == torch.bfloat16 and imitates_bfloat16(device):
        if config.dtype == "auto":
            return True
        log.warning("this processor is many times faster in float32", set='model.dtype = "auto"')
    return bool(base.dtype == torch.float16)


def _as_evaluated(layer: Any, _: Any) -> None:
    """A layer that normalises by what it saw in training would go on learning that, and nobody would be sent it."""
    layer.eval()


def _whole_modules(base: Any, strays: Sequence[str]) -> list[str]:
    """The outermost modules that hold nothing but these values: "classifier", not "classifier.dense" and its like."""
    others = [name for name, _ in base.named_parameters() if name not in set(strays)]
    found = set()
    for stray in strays:
        parts = stray.split(".")[:-1]
        around = (".".join(parts[:length]) for length in range(1, len(parts) + 1))
        found.add(next(name for name in around if not any(other.startswith(f"{name}.") for other in others)))
    return sorted(found)


def is_quantized(base: Any) -> bool:
    """Whether weights lie in fewer bits, by the site's choice or as the checkpoint has them; they are never moved."""
    return bool(getattr(base, "is_quantized", False))


def _check_quantisation(base: Any, config: ModelConfig) -> None:
    quantizer = getattr(base, "hf_quantizer", None)
    if quantizer is not None and not quantizer.is_trainable:
        kind = quantizer.quantization_config.quant_method
        raise ModelError(
            f"{config.path}: nothing can be trained over weights quantised by {kind}; take an unquantised copy"
        )


def _dtype_and_bits(folder: Path, config: ModelConfig, order: ModelOrder) -> dict[str, Any]:
    """How the weights lie in memory, as from_pretrained takes it."""
    device = device_of(config)
    if config.dtype == "float16" and device.type == "cpu":
        raise ModelError(f"{config.path}: float16 cannot be trained on a CPU; use bfloat16, float32 or auto")
    placed = {"device_map": {"": device}}  # what is quantised goes at once to where it will stay, and is never moved
    if config.quantization == "none":
        return {"dtype": config.dtype, **(placed if _is_quantized_checkpoint(folder) else {})}
    try:
        import bitsandbytes  # noqa: F401, PLC0415 # an extra; transformers' own message names no extra of ours
    except ImportError as error:
        raise ModelError(
            f'model.quantization = "{config.quantization}" needs bitsandbytes ({error}): '
            'pip install "raflora[quantized]", or quantization = "none"'
        ) from None
    whole = [re.escape(name) for name in _unquantised(folder, config, order)]  # transformers takes them as patterns
    dtype = half_precision_of(device) if config.dtype == "auto" else config.dtype  # of what is not quantised
    four: dict[str, Any] = {**_FOUR_BITS, "bnb_4bit_compute_dtype": dtype}
    in_bits = {"load_in_8bit": True} if config.quantization == "8bit" else four
    bits = BitsAndBytesConfig(**in_bits, llm_int8_skip_modules=whole)  # type: ignore[no-untyped-call]
    return {"dtype": dtype, "quantization_config": bits, **placed}


def _is_quantized_checkpoint(folder: Path) -> bool:
    try:
        return "quantization_config" in json.loads((folder / "config.json").read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return False  # who loads it says what is wrong


def _unquantised(folder: Path, config: ModelConfig, order: ModelOrder) -> list[str]:
    """The layers that keep their precision: the head, and what is trained whole; told from a model without weights."""
    auto_class = task_named(order.task).auto_class
    try:
        described = AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
        with torch.device("meta"):
            sketch = auto_class.from_config(described)
    except (OSError, ValueError, KeyError, AttributeError) as error:
        raise ModelError(
            f'{config.path}: cannot be quantised for {order.task}: {error}; use quantization = "none"'
        ) from None
    inside = set(layers_of_the_base(sketch))
    saved = order.modules_to_save
    names = [name for name, module in sketch.named_modules() if is_linear(module)]
    return [name for name in names if name not in inside or any(is_under(name, head) for head in saved)]


def _enable_checkpointing(base: Any, config: ModelConfig) -> None:
    base.config.use_cache = False  # of keys and values, which only generation needs, and that says so itself
    if not config.gradient_checkpointing:
        return
    if not base.supports_gradient_checkpointing:
        raise ModelError(
            f"{config.path}: a {type(base).__name__} cannot recompute its activations; "
            "set model.gradient_checkpointing = false"
        )
    # PEFT, which wraps this model next, sees it and lets the embeddings' outputs require gradients.
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", FutureWarning)  # the only name that every transformers 5 has
        base.gradient_checkpointing_enable(gradient_checkpointing_kwargs={"use_reentrant": False})


def _has_values(base: Any, saved: str, new: frozenset[str]) -> bool:
    return any(is_under(key, saved) and key not in new for key, _ in base.named_parameters())


def _check_frozen_head(base: Any, folder: Path, config: ModelConfig, order: ModelOrder) -> None:
    """A head that is not trained means what it meant: its labels must be the federation's, in the same order."""
    if not order.labels or _last_layer_is_trained(base, order):
        return
    try:
        found = AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False).id2label
    except (OSError, ValueError, KeyError) as error:
        raise ModelError(f"{config.path}: its config.json cannot be used: {error}") from None
    own = tuple(str(found[number]) for number in sorted(found))
    is_named = any(name != f"LABEL_{number}" for number, name in enumerate(own))
    if is_named and own != order.labels:
        raise ModelError(
            f"{config.path}: its head is frozen and tells {list(own[:_SHOWN])} apart, but the federation's labels are "
            f"{list(order.labels[:_SHOWN])}; use the model's labels in its order, or add the head to modules_to_save"
        )


def _last_layer_is_trained(base: Any, order: ModelOrder) -> bool:
    """Whether modules_to_save covers the layer whose outputs are the labels; a trained pooler below is not enough."""
    inside = set(layers_of_the_base(base))
    heads = [name for name, module in base.named_modules() if is_linear(module) and name not in inside]
    if not heads:
        return bool(order.modules_to_save)
    return any(is_under(heads[-1], saved) for saved in order.modules_to_save)
