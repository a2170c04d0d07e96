"""The dtype in which a GPU computes, and the check that a model does not overflow in float16."""

import json
from collections.abc import Callable
from operator import attrgetter
from pathlib import Path
from typing import Any

import structlog
import torch
from peft import PeftModel
from safetensors import SafetensorError, safe_open
from transformers import MODEL_MAPPING, AutoConfig

from raflora.worker.config import ModelConfig
from raflora.worker.device.hardware import automatic_dtype
from raflora.worker.trainer.accelerator import emulates_bfloat16
from raflora.worker.trainer.model.base_model import weight_files
from raflora.worker.trainer.modes import computing_dtype, evaluation_mode
from raflora.worker.trainer.out_of_memory import free_memory, is_out_of_memory
from raflora.worker.trainer.tasks.task import ModelError, longest_input, num_embeddings

_DTYPES = {"BF16": "bfloat16", "F16": "float16", "F32": "float32"}  # by their codes in safetensors
_TRIED_TOKENS = 16

log = structlog.get_logger()


def with_gpu_dtype(config: ModelConfig, folder: Path, device: torch.device, *, is_private: bool) -> ModelConfig:
    """Return the settings with "auto" replaced by a dtype that suits this GPU. On a CPU, they are unchanged."""
    if device.type == "cpu":
        return config
    has_bfloat16 = not emulates_bfloat16(device)
    if config.dtype != "auto":
        if config.dtype == "bfloat16" and not has_bfloat16:
            log.warning("this GPU only emulates bfloat16, which is many times slower", set='model.dtype = "auto"')
        if config.dtype == "float16" and _needs_float32_range(folder):
            log.warning("this model computes wrong outputs in float16", set='model.dtype = "auto"')
        return config
    stored = _stored_dtype(folder) if config.quantization == "none" else "bfloat16"
    dtype = automatic_dtype(stored, has_bfloat16=has_bfloat16, is_private=is_private)
    if dtype == "float16" and _needs_float32_range(folder):
        dtype = "bfloat16" if has_bfloat16 else "float32"
    return config.model_copy(update={"dtype": dtype})


def load_without_overflow[Model](
    load: Callable[[ModelConfig], Model],
    config: ModelConfig,
    device: torch.device,
    *,
    may_widen: bool,
    live_of: Callable[[Model], Any] = attrgetter("live"),
) -> Model:
    """Return `load(config)`, or load it again in a wider dtype if it overflows in float16.

    Without `may_widen`, as when a user asked for float16, an overflow raises ModelError.
    """
    model = load(config)
    if computing_dtype(live_of(model)) != torch.float16 or not overflows(live_of(model), device):
        return model
    if not may_widen:
        raise ModelError(
            f'{config.path}: this model overflows in float16; choose "auto" or "float32" as model.dtype or --dtype'
        )
    wider = "float32" if emulates_bfloat16(device) else "bfloat16"
    log.warning("this model overflows in float16", computes_in=wider)
    del model
    free_memory()
    return load(config.model_copy(update={"dtype": wider}))


def overflows(live: Any, device: torch.device) -> bool:
    """Return whether the model's output for a test input is not finite, as Gemma 3's is in float16."""
    base = live.get_base_model() if isinstance(live, PeftModel) else live
    try:
        with evaluation_mode(live):
            inputs = {name: value.to(device) for name, value in sample_input(base).items()}
            return bool(inputs) and not bool(live(**inputs).logits.isfinite().all())
    except (AttributeError, TypeError, ValueError, IndexError, RuntimeError) as error:
        if is_out_of_memory(error):
            raise
        # The model may need another input than this guess. Its first real input then shows an overflow.
        log.warning("float16 could not be checked for overflow", why=str(error).partition("\n")[0])
        return False


def sample_input(base: Any) -> dict[str, torch.Tensor]:
    """Return a batch of one example, or nothing for a model that takes no tokens, images or audio."""
    config = base.config
    noise = torch.Generator().manual_seed(0)
    writes_text = getattr(config, "is_encoder_decoder", False) and base.can_generate()
    decoder = {"decoder_input_ids": torch.arange(1, _TRIED_TOKENS // 2)[None]} if writes_text else {}
    if base.main_input_name == "input_features":  # Whisper's encoder halves the number of frames
        shape: tuple[int, ...] = (1, config.num_mel_bins, 2 * config.max_source_positions)
        return {"input_features": torch.randn(shape, generator=noise), **decoder}
    if base.main_input_name == "input_ids":
        tokens = torch.arange(1, min(_TRIED_TOKENS, longest_input(base)) + 1)
        tokens[0] = getattr(config.get_text_config(), "bos_token_id", None) or 1  # it has the largest activations
        return {"input_ids": tokens[None] % num_embeddings(base), **decoder}
    if base.main_input_name == "pixel_values":
        size = getattr(config, "image_size", 224)
        shape = (1, getattr(config, "num_channels", 3), *((size, size) if isinstance(size, int) else size))
        return {"pixel_values": torch.randn(shape, generator=noise)}
    return {}


def _needs_float32_range(folder: Path) -> bool:
    """Return whether the model keeps layers in float32, as T5 does. Autocast overrides that without a sign."""
    try:
        kind = type(AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False))
        return bool(getattr(MODEL_MAPPING[kind], "_keep_in_fp32_modules", None))
    except OSError, ValueError, KeyError:
        return False  # loading the model reports the problem


def _stored_dtype(folder: Path) -> str:
    """Return the dtype that transformers takes for "auto": that of config.json, or else of the first float tensor."""
    try:
        settings = json.loads((folder / "config.json").read_text(encoding="utf-8"))
        if named := settings.get("dtype") or settings.get("torch_dtype"):
            return str(named) if named in _DTYPES.values() else "auto"
        with safe_open(min(weight_files(folder)), "pt") as weights:
            codes = [weights.get_slice(name).get_dtype() for name in weights.keys()]  # noqa: SIM118 - not a dict
    except OSError, ValueError, AttributeError, SafetensorError:
        return "auto"  # loading the model reports the problem
    return next((_DTYPES[code] for code in codes if code in _DTYPES), "auto")
