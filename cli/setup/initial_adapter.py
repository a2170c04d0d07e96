"""The adapter of a warm start: reads a PEFT folder, and derives the settings that `raflora init` writes for it."""

import json
import re
import tomllib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from raflora.cli.results.origin import Origin, read_origin
from raflora.cli.setup.conventions import check_output_layer, check_vocabulary, languages_in, read_chat_template
from raflora.cli.setup.init_model import ModelSections, model_sections
from raflora.cli.setup.init_options import ModelOptions
from raflora.cli.setup.model_files import MetadataUnavailable, read_metadata
from raflora.cli.support.output import has_torch, load_libraries
from raflora.common.errors import AdapterMismatch, ConfigError, NotFinite, RafloraError
from raflora.common.lora.adapter import AdapterSpec, MixedRankAdapter, ModuleShape, TensorShape
from raflora.common.system.digests import digest_of_file
from raflora.common.tasks import task_spec
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.global_adapter.warm_start import GivenAdapter, check_base_name, warm_adapter
from raflora.coordinator.manifest import Manifest, WarmStart
from raflora.worker.adapter_files.model_record import RECORD_FILE
from raflora.worker.adapter_files.peft_adapters import read_adapter_folder
from raflora.worker.adapter_files.peft_format import CONFIG_FILE, WEIGHTS_FILE
from raflora.worker.config import CUSTOM, ModelConfig
from raflora.worker.trainer_protocol import ModelOrder

_PEFT_TASKS = {"CAUSAL_LM": "causal-lm", "SEQ_CLS": "sequence-classification", "TOKEN_CLS": "token-classification"}
_REPLACED = ("target_modules", "modules_to_save", "#")  # the lines of [adapter] that the given adapter determines
_OTHER_WORDS = (  # the reader's messages speak of merging adapters
    ("cannot be merged", "cannot start a federation"),
    ("can be merged", "can start a federation"),
    ("with trainable_token_indices", "with added or retrained tokens (trainable_token_indices)"),
    ("with use_dora", "with DoRA (use_dora)"),
    ("trained with init_lora_weights='pissa", "trained with PiSSA, init_lora_weights='pissa"),
)


@dataclass(frozen=True)
class AdapterFolder:
    """A PEFT folder's adapter, and what the folder says about its task and head."""

    given: GivenAdapter
    task: str  # empty if unknown
    modules_to_save: tuple[str, ...]
    origin: Origin | None = None  # None unless it is an export
    shapes: Mapping[str, tuple[int, ...]] = field(default_factory=dict)  # of its tensors besides the factors


def read_initial_adapter(folder: Path) -> GivenAdapter:
    """Read the adapter to start from. Raises ConfigError unless the folder holds an ordinary LoRA adapter."""
    found = read_folder(folder)
    if found.given.base_model and Path(found.given.base_model).is_dir():  # a coordinator sends no request to the Hub
        check_vocabulary(folder, found.shapes, found.given.base_model)
    return found.given


def read_folder(folder: Path) -> AdapterFolder:
    """Read a PEFT folder, with its raflora.json if it is an export. Raises ConfigError."""
    try:
        peft = read_adapter_folder(folder)
    except (AdapterMismatch, NotFinite) as error:
        message = str(error)
        for words, ours in _OTHER_WORDS:
            message = message.replace(words, ours)
        raise ConfigError(message) from None
    except (AttributeError, TypeError, ValueError, re.error) as error:
        raise ConfigError(f"{folder / CONFIG_FILE}: not a valid LoraConfig: {error}") from None
    digest = digest_of_file(folder / WEIGHTS_FILE)
    # PEFT saves the frozen weight of an adapted output layer next to its factors.
    tensors = {name: tensor for name, tensor in peft.factors.tensors.items() if ".base_layer." not in name}
    given = GivenAdapter(str(folder), MixedRankAdapter(peft.factors.modules, tensors), digest, peft.base_model)
    given = replace(given, chat_template=read_chat_template(folder))
    shapes = {name: tensor.shape for name, tensor in peft.factors.tensors.items()}
    task = _PEFT_TASKS.get(str(peft.config.get("task_type")), "")
    saved = _modules_of(tensors, peft.config)
    if not (folder / RECORD_FILE).exists():
        return AdapterFolder(given, task, saved, None, shapes)
    origin = read_origin(folder)
    given = replace(given, base_model_digest=origin.base_model_digest, labels=origin.labels)
    return AdapterFolder(given, origin.task, saved, origin, shapes)


def warm_sections(folder: AdapterFolder, subject: ModelOptions) -> ModelSections:
    """Return the [model] section and the start of [adapter]. What `subject` omits is taken from the folder."""
    given = folder.given
    if subject.target_modules:
        raise ConfigError(f"--target-modules: a warm start adapts the layers of {given.name}; leave the option out")
    if not (model := subject.model or given.base_model):
        raise ConfigError(f"{given.name}: does not name its base model; name it with --model")
    check_base_name(given, str(Path(model).resolve()) if Path(model).is_dir() and not Path(model).name else model)
    subject = replace(subject, model=model, task=subject.task or folder.task, labels=subject.labels or given.labels)
    check_vocabulary(Path(given.name), folder.shapes, model)
    if not (subject.labels or subject.source_language) and (languages := languages_in(given.name)):
        subject = replace(subject, source_language=languages[0], target_language=languages[-1])
    if subject.task == CUSTOM or folder.modules_to_save:
        subject = replace(subject, head=subject.head or folder.modules_to_save)
    first, _, adapter = model_sections(subject).text.partition("\n[adapter]\n")
    if task_spec(tomllib.loads(first)["model"]["task"]).is_language_model:
        check_output_layer(given.name, given.factors.modules)
    labels = tomllib.loads(first)["model"].get("labels")
    saved = tomllib.loads(adapter).get("modules_to_save", [])
    if not folder.modules_to_save and not subject.head and tuple(labels or ()) == _labels_of_checkpoint(model):
        saved = []  # the adapter was trained below the checkpoint's own head
    patterns = sorted({re.sub(r"(?<=\.)\d+(?=\.)", "*", name) for name in given.factors.modules})
    pin = f'base_model_digest = "{given.base_model_digest}"  # the weights that the adapter was trained on'
    lines = [
        first + (f"{pin}\n" if given.base_model_digest else ""),
        "[adapter]",
        f"initial = {json.dumps(given.name, ensure_ascii=False)}  # warm start; read only until the first worker joins",
        f'initial_digest = "{given.digest}"',
        f"target_modules = {json.dumps(patterns)}  # the adapter's layers; you can add others",
        *([f"modules_to_save = {json.dumps(saved)}  # trained with the adapter"] if saved else []),
        *(line for line in adapter.splitlines() if not line.startswith(_REPLACED)),
    ]
    narrowest = min(min(len(f.lora_B), f.lora_A.shape[1]) for f in given.factors.modules.values())
    per_rank = sum(len(f.lora_B) + f.lora_A.shape[1] for f in given.factors.modules.values())
    return ModelSections("\n".join(lines) + "\n", narrowest, per_rank)


def rehearse(given: GivenAdapter, config: CoordinatorConfig, model: str) -> WarmStart:
    """Build the initial adapter as the coordinator will, and describe it. Raises ConfigError if that would fail."""
    return warm_adapter(given, Manifest.of(config, _spec_of(config, model) or _own_spec(given, config), ""))[1]


def _modules_of(tensors: Iterable[str], config: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the full names of the modules that hold these tensors, by PEFT's rule for modules_to_save."""
    listed = tuple(map(str, config.get("modules_to_save") or ()))
    found = set()
    for name in tensors:
        parts = name.split(".")[:-1]
        parents = [".".join(parts[: length + 1]) for length in range(len(parts))] or [name]
        found.add(next((parent for parent in parents if parent.endswith(listed)), parents[-1]))
    return tuple(sorted(found))


def _labels_of_checkpoint(model: str) -> tuple[str, ...] | None:
    try:
        return tuple(read_metadata(model).labels)
    except MetadataUnavailable:
        return None


def _spec_of(config: CoordinatorConfig, model: str) -> AdapterSpec | None:
    """Return the layers that workers will report, or None if this machine cannot build the model."""
    if config.model.task == CUSTOM or not has_torch() or _labels_of_checkpoint(model) is None:
        return None
    load_libraries("compare the adapter with the model")
    from raflora.worker.trainer.model.shapes import shapes_of  # noqa: PLC0415 - torch is slow to import

    adapter = config.adapter
    order = ModelOrder(config.model.task, config.model.labels, adapter.target_modules, adapter.modules_to_save, 1, 0)
    try:
        return shapes_of(ModelConfig(path=model, device="cpu"), order).spec
    except RafloraError as error:
        raise ConfigError(f"{adapter.initial}: does not fit the base model {model} and this task: {error}") from None


def _own_spec(given: GivenAdapter, config: CoordinatorConfig) -> AdapterSpec:
    """Return the adapter's own layers. Its output layer, the narrowest tensor, gets one row per label."""
    tensors = given.factors.tensors
    classes = len(config.model.labels)
    rows = min((len(tensor) for tensor in tensors.values() if tensor.ndim), default=0) if classes > 1 else 0
    return AdapterSpec(
        tuple(ModuleShape(name, len(f.lora_B), f.lora_A.shape[1]) for name, f in given.factors.modules.items()),
        tuple(
            TensorShape(n, (classes, *t.shape[1:]) if t.shape[:1] == (rows,) else t.shape) for n, t in tensors.items()
        ),
    )
