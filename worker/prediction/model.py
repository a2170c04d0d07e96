"""An export for inference: its loading, onto the base model that it was trained on, and its logits."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from peft import PeftModel
from safetensors import SafetensorError

from raflora.common.errors import AdapterMismatch
from raflora.common.tasks import Target, task_spec
from raflora.worker.adapter_files.peft_format import adapted_layers, chat_template_in, with_chat_template
from raflora.worker.adapter_files.prompting import Prompting
from raflora.worker.config import ModelConfig
from raflora.worker.data.loading import Example
from raflora.worker.trainer.accelerator import avoid_attention_plans
from raflora.worker.trainer.model.base_model import (
    device_of,
    digest_of_weights,
    from_checkpoint,
    not_under,
    resolve_folder,
)
from raflora.worker.trainer.model.lora_dispatch import without_needless_imports
from raflora.worker.trainer.model.merge import check_taken
from raflora.worker.trainer.model.precision import load_without_overflow, with_gpu_dtype
from raflora.worker.trainer.modes import is_quantized
from raflora.worker.trainer.out_of_memory import is_out_of_memory
from raflora.worker.trainer.tasks.task import ModelError

_SHOWN = 5  # names in an error message


@dataclass(frozen=True)
class ExportedModel:
    """An export and the base model to apply it to."""

    base: ModelConfig  # names the export's own folder if it is a merged model
    adapter: Path | None  # None for a merged model
    base_model_digest: str
    task: str
    labels: tuple[str, ...]  # empty for a language model, or if the labels are those of the checkpoint's head
    modules_to_save: tuple[str, ...]
    merged_layers: tuple[str, ...] = ()  # those that were adapted, for a merged model
    prompting: Prompting = field(default_factory=Prompting)


@dataclass(frozen=True)
class InferenceModel:
    """A loaded model in evaluation mode."""

    live: Any  # a transformers model, or a PEFT model around one
    base: Any  # the transformers model
    device: torch.device
    folder: Path  # holds the tokenizer or the image processor


def verified_folder(exported: ExportedModel) -> Path:
    """Return a folder with the weights and the export's chat template. Raises ModelError for other weights."""
    device_of(exported.base)  # reports a missing GPU before anything is downloaded
    try:
        folder = resolve_folder(exported.base)
    except ModelError as error:
        raise ModelError(f"base model {error}; name its folder or Hub ID with --model") from None
    wanted = exported.base_model_digest
    if exported.adapter is not None and wanted and (found := digest_of_weights(folder)) != wanted:
        raise ModelError(
            f"{exported.base.path}: is not the base model of {exported.adapter}: its weights have the digest {found}, "
            f"but the federation trained on {wanted}; name exactly that model with --model and, on the Hub, --revision"
        )
    template = chat_template_in(exported.adapter) if exported.adapter else ""
    return with_chat_template(folder, template, Path(_scratch().name)) if template else folder


@cache
def _scratch() -> TemporaryDirectory[str]:
    """Return a folder that lasts until the process exits."""
    return TemporaryDirectory()


def load_for_inference(exported: ExportedModel, folder: Path, *, is_switchable: bool = False) -> InferenceModel:
    """Load the model from its verified folder. Raises ModelError or AdapterMismatch.

    With `is_switchable`, the adapter is never merged, so that it can be switched off.
    """
    device = device_of(exported.base)
    avoid_attention_plans()
    config = with_gpu_dtype(exported.base, folder, device, is_private=False)
    load = partial(_loaded, exported=exported, folder=folder, is_switchable=is_switchable)
    try:
        return load_without_overflow(load, config, device, may_widen=exported.base.dtype == "auto")
    except (RuntimeError, MemoryError) as error:
        if not is_out_of_memory(error):
            raise
        raise ModelError(
            f"{config.path}: does not fit into the memory of {device}; try --dtype bfloat16, which is slow on a GPU "
            "before the RTX 30 series, or --device cpu"
        ) from None


def _loaded(config: ModelConfig, *, exported: ExportedModel, folder: Path, is_switchable: bool) -> InferenceModel:
    device = device_of(config)
    dtype = "float32" if device.type == "cpu" and config.dtype == "auto" else config.dtype
    if task_spec(exported.task).target is Target.NUMBER and exported.base.dtype == "auto":
        dtype = "auto"  # which is float32 for a regression
    layers = adapted_layers(exported.adapter) if exported.adapter else exported.merged_layers
    base, new = from_checkpoint(folder, config, exported.task, exported.labels, layers=layers, dtype=dtype)
    if missing := not_under(new, exported.modules_to_save if exported.adapter else ()):
        raise ModelError(f"{config.path}: has no matching weights for {missing[:_SHOWN]}, and the export provides none")
    if ends := exported.prompting.answer_ends:
        base.generation_config.eos_token_id = list(ends.values())
    live = base if exported.adapter is None else _with_adapter(base, exported.adapter, is_switchable=is_switchable)
    if not is_quantized(base):
        live.to(device)
    return InferenceModel(live.eval(), base, device, folder)


def by_length(examples: Sequence[Example], batch_size: int) -> list[list[int]]:
    """Batch the examples' indices, longest first, so that there is little padding."""
    lengths = [len(example.get("input_ids", example.get("features", ()))) for example in examples]
    order = sorted(range(len(examples)), key=lambda number: -lengths[number])
    return [order[start : start + batch_size] for start in range(0, len(order), batch_size)]


def logits_of(model: InferenceModel, batch: Mapping[str, Any]) -> NDArray[np.float32]:
    """Return the logits of a collated batch. Raises ModelError if they are not finite."""
    inputs = {name: value.to(model.device) for name, value in batch.items() if name != "labels"}
    logits: NDArray[np.float32] = model.live(**inputs).logits.float().cpu().numpy()
    if not np.isfinite(logits).all():
        raise ModelError(f"{model.folder}: the model's output is not finite in {model.base.dtype}; try --dtype float32")
    return logits


def _with_adapter(base: Any, adapter: Path, *, is_switchable: bool) -> Any:
    # `evaluation_mode` finds the device and the dtype through a trainable parameter, so there must be one.
    try:
        with without_needless_imports(base):
            live = PeftModel.from_pretrained(
                base, str(adapter), torch_device="cpu", is_trainable=True, strict_adapter_check="ignore"
            )
    except (RuntimeError, ValueError, KeyError, SafetensorError) as error:
        raise AdapterMismatch(f"{adapter}: PEFT cannot apply it to the base model: {error}") from None
    check_taken(live, adapter)
    if is_switchable:
        return live
    if is_quantized(base) or base.dtype != torch.float32:  # merging would round the adapter's changes away
        return live
    return live.merge_and_unload().requires_grad_()
