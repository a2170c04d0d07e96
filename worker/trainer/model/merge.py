"""Merging of an adapter into its base model, to give a folder that transformers loads without PEFT or raFLoRA.

The adapter is loaded from a stock PEFT folder, as a user would load it. The base model must be unquantized and have
the federation's weight digest. No code is copied, and weights are written only as safetensors.
"""

import hashlib
import json
import shutil
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from peft import PeftModel
from transformers import GenerationConfig

from raflora.common.errors import AdapterMismatch
from raflora.common.tasks import SEQ2SEQ, task_spec
from raflora.worker.adapter_files.peft_format import adapted_layers, read_peft_folder, with_chat_template
from raflora.worker.config import ModelConfig
from raflora.worker.trainer.model.base_model import digest_of_weights, from_checkpoint, not_under, resolve_folder
from raflora.worker.trainer.out_of_memory import free_memory
from raflora.worker.trainer.tasks.language.chat_templates import answer_ends
from raflora.worker.trainer.tasks.language.translation import follow_languages
from raflora.worker.trainer.tasks.task import ModelError, pad_with_eos, tokenizer_in

MAX_SHARD_SIZE = "5GB"  # a size that model hubs and file systems accept
_CONFIG = "config.json"
_TOKENIZER_CONFIG = "tokenizer_config.json"
# Files to copy that are neither weights nor code: tokenizer, processor, chat template and generation settings.
_COPIED = (
    *("tokenizer*.json", "special_tokens_map.json", "added_tokens.json", "normalizer.json"),
    *("vocab.json", "vocab.txt", "merges.txt"),
    *("*.model", "*.spm", "*.tiktoken", "chat_template*", "*processor_config.json", "generation_config.json"),
    *("LICENSE*", "LICENCE*", "NOTICE*", "USE_POLICY*"),  # the base model's license may require these
)
_TEMPLATES = "additional_chat_templates"
_SHOWN = 5  # names in an error message


@dataclass(frozen=True)
class MergeRequest:
    """The adapter and the base model to merge."""

    model: ModelConfig  # the base model; dtype "auto" keeps the dtype of its files
    adapter: Path  # a PEFT folder
    base_model_digest: str  # the required digest of the base model
    task: str
    labels: tuple[str, ...]
    modules_to_save: tuple[str, ...]
    chat_template: str = ""  # replaces the base model's
    answer_ends: tuple[int, ...] = ()  # the recorded stop tokens, if any


@dataclass(frozen=True)
class _SavedModel:
    """The dtype and tensor digests of a merged model at the time it was saved."""

    dtype: torch.dtype
    digests: Mapping[str, frozenset[str]]  # per tensor, in its own dtype and in the model's dtype


def merge(order: MergeRequest, into: Path) -> str:
    """Write the merged model to an empty folder, verify it by loading it, and return its dtype.

    Raises ModelError if the base model is not the federation's, is quantized or cannot be merged into, or if the
    reloaded model differs from the saved one. Raises AdapterMismatch if the adapter does not fit the base model.
    """
    folder = verified_base(order.model, order.base_model_digest)
    with TemporaryDirectory() as scratch:
        folder = with_chat_template(folder, order.chat_template, Path(scratch))
        written = _write_merged(order, folder, into)
        _copy_auxiliary_files(folder, into)
    free_memory()  # so that only one copy of the model has to fit in memory
    _check_written(order, into, written)
    _set_pad_token(into)
    return str(written.dtype).removeprefix("torch.")


def stop_tokens(tokenizer: Any, folder: Path) -> dict[str, int]:
    """Return the IDs by text of the tokens at which an evaluation stops: the trained ones, then the checkpoint's."""
    ends = list(answer_ends(tokenizer))
    with suppress(OSError, ValueError, AttributeError):
        named = json.loads((folder / "generation_config.json").read_bytes()).get("eos_token_id")
        ends += [token for token in (named if isinstance(named, list) else [named]) if isinstance(token, int)]
    return {str(tokenizer.convert_ids_to_tokens(token)): token for token in ends if 0 <= token < len(tokenizer)}


def verified_base(model: ModelConfig, digest: str) -> Path:
    """Return the base model's folder. Raises ModelError if its weights are quantized or have another digest."""
    folder = resolve_folder(model)
    try:
        config = json.loads((folder / _CONFIG).read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise ModelError(f"{folder / _CONFIG}: cannot be used: {error}") from None
    if config.get("quantization_config"):
        raise ModelError(
            f"{model.path}: its weights are quantized, so the merged weights would be quantized again; "
            "specify the model with its original weights"
        )
    found = digest_of_weights(folder)
    if found != digest:
        raise ModelError(
            f"{model.path}: its weights have the digest {found}, but the federation trained on "
            f"{digest}; specify exactly that model (--revision pins a Hub commit)"
        )
    return folder


def _write_merged(order: MergeRequest, folder: Path, into: Path) -> _SavedModel:
    base = _load_base(folder, order)
    _check_untied(base, folder, order)
    try:
        # By default PEFT loads the factors onto a GPU if there is one, which may be full or in use by someone else.
        live = PeftModel.from_pretrained(base, str(order.adapter), torch_device="cpu", strict_adapter_check="ignore")
    except (RuntimeError, ValueError, KeyError) as error:
        raise AdapterMismatch(f"{order.adapter}: PEFT cannot apply it to {order.model.path}: {error}") from None
    check_taken(live, order.adapter)
    try:
        merged: Any = live.merge_and_unload(safe_merge=True)
    except ValueError as error:  # the values overflow the dtype
        raise ModelError(
            f"{order.model.path}: the merged weights are not finite in {base.dtype}: {error}; use --dtype float32"
        ) from None
    if not task_spec(order.task).is_encoder_decoder:
        _set_special_tokens(merged, folder, order.answer_ends)
    elif order.task == SEQ2SEQ and order.labels:
        merged.generation_config.update(**follow_languages(tokenizer_in(folder), order.labels).generating)
    merged.save_pretrained(into, max_shard_size=MAX_SHARD_SIZE)
    return _SavedModel(merged.dtype, {name: _digests(t, merged.dtype) for name, t in merged.state_dict().items()})


def _check_written(order: MergeRequest, into: Path, written: _SavedModel) -> None:
    """Load the folder as a user would, and raise ModelError if the result differs from the saved model.

    transformers saves tied weights only once, and renames, splits or concatenates other weights along the way.
    """
    here = ModelConfig(path=str(into), offline=True)
    found, new = from_checkpoint(into, here, order.task, (), layers=adapted_layers(order.adapter), dtype="auto")
    state = found.state_dict()
    known = written.digests
    other = {
        name for name, tensor in state.items() if not _digests(tensor, tensor.dtype) & known.get(name, frozenset())
    }
    if wrong := sorted({*new, *other, *(known.keys() - state.keys())}):
        raise ModelError(
            f"{order.model.path}: the merged model was written, but transformers loads a different model from it: "
            f"{len(wrong)} tensors differ ({', '.join(wrong[:_SHOWN])}); export without --merged and load it with PEFT"
        )


def _digests(tensor: torch.Tensor, dtype: torch.dtype) -> frozenset[str]:
    """Return the digests of a tensor's values, both unchanged and cast to `dtype`."""
    forms = [tensor, tensor.to(dtype)] if tensor.is_floating_point() and tensor.dtype != dtype else [tensor]
    flat = [form.detach().contiguous().reshape(-1).view(torch.uint8).numpy() for form in forms]
    return frozenset(hashlib.sha256(content.data).hexdigest() for content in flat)


def _load_base(folder: Path, order: MergeRequest) -> Any:
    layers = adapted_layers(order.adapter)
    base, new = from_checkpoint(folder, order.model, order.task, order.labels, layers=layers, dtype=order.model.dtype)
    uninitialized = not_under(new, order.modules_to_save)
    if uninitialized:
        raise ModelError(
            f"{order.model.path}: has no matching weights for {uninitialized[:_SHOWN]}, and the adapter provides none"
        )
    return base.eval()


def _check_untied(base: Any, folder: Path, order: MergeRequest) -> None:
    """Verify that the adapter changes no tied weight, since a merge cannot change only one of the tied layers."""
    adapter, _ = read_peft_folder(order.adapter)
    changed = {*(f"{name}.weight" for name in adapter.modules), *adapter.tensors}
    names: dict[int, list[str]] = {}
    for name, parameter in base.named_parameters(remove_duplicate=False):
        names.setdefault(id(parameter), []).append(name)
    for shared in names.values():
        if len(shared) > 1 and changed.intersection(shared):
            raise ModelError(
                f"{order.model.path}: {' and '.join(sorted(shared))} are the same tensor in {folder.name}, and "
                "the adapter changes only one of them; export without --merged and load it with PEFT"
            )


def check_taken(live: PeftModel, adapter: Path) -> None:
    """Verify that PEFT adapted exactly the expected layers. Its own check lists every tensor of a partial adapter."""
    expected, _ = read_peft_folder(adapter)
    base = live.get_base_model()
    adapted = {name for name, module in base.named_modules() if hasattr(module, "lora_A")}
    if adapted != set(expected.modules):
        missing = sorted(set(expected.modules) - adapted)
        more = sorted(adapted - set(expected.modules))
        raise AdapterMismatch(
            f"{adapter}: PEFT adapted {more[:_SHOWN] or 'no'} layers besides the federation's and left out "
            f"{missing[:_SHOWN] or 'none'}; check that this transformers version uses the workers' layer names"
        )


def _set_special_tokens(merged: Any, folder: Path, ends: tuple[int, ...]) -> None:
    """Record the decoding or the padding token that training used in the model's configuration."""
    try:
        tokenizer = tokenizer_in(folder)
    except ModelError:
        return  # image models need no tokenizer, and one that is stored elsewhere brings its own special tokens
    if merged.can_generate():
        merged.generation_config = GenerationConfig(  # type: ignore[no-untyped-call]
            do_sample=False,
            bos_token_id=merged.generation_config.bos_token_id,
            pad_token_id=tokenizer.pad_token_id,
            eos_token_id=list(ends or stop_tokens(tokenizer, folder).values()) or None,
        )
    elif tokenizer.eos_token is not None:
        pad_with_eos(tokenizer, merged.config)


def _set_pad_token(into: Path) -> None:
    """Set the padding token from training in the copied tokenizer, which cannot batch texts without one."""
    try:
        tokenizer = tokenizer_in(into)
    except ModelError:
        return
    if tokenizer.pad_token is not None or tokenizer.eos_token is None:
        return
    path = into / _TOKENIZER_CONFIG
    settings = json.loads(path.read_text(encoding="utf-8")) if path.is_file() else {}
    path.write_text(json.dumps({**settings, "pad_token": tokenizer.eos_token}, indent=2) + "\n", encoding="utf-8")


def _copy_auxiliary_files(folder: Path, into: Path) -> None:
    written = {path.name for path in into.iterdir()}
    for path in sorted(folder.iterdir()):
        is_wanted = any(fnmatchcase(path.name, pattern) for pattern in _COPIED)
        if is_wanted and path.is_file() and path.name not in written:
            shutil.copyfile(path, into / path.name)
    templates = folder / _TEMPLATES
    if templates.is_dir():
        (into / _TEMPLATES).mkdir(exist_ok=True)
        for path in sorted(templates.glob("*.jinja")):
            shutil.copyfile(path, into / _TEMPLATES / path.name)
