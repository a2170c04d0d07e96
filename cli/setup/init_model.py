"""The [model] and [adapter] sections that `raflora init` writes, from flags, prompts or a placeholder example."""

import re
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import tomlkit

from raflora.cli.setup.conventions import check_weight_files, translation_languages
from raflora.cli.setup.init_options import ModelOptions
from raflora.cli.setup.model_files import (
    MetadataUnavailable,
    ModelMetadata,
    lacks_chat_template,
    read_metadata,
    read_tensor_names,
)
from raflora.cli.setup.model_heads import (
    ENCODERS,
    ENTITIES,
    IMAGES,
    ONLY_WITH_IMAGES,
    POOLER,
    TEXTS,
    has_pooler,
    head_of_family,
    model_refusal,
    needs_pooler,
    takes_lora,
)
from raflora.cli.setup.model_layers import (
    ALL_LINEAR,
    PLAIN_FAMILIES,
    AdaptedLayers,
    given_in_language_model,
    in_language_model,
    layers_by_family,
    layers_by_width,
)
from raflora.cli.support.formatting import named, percent, plain, split_commas
from raflora.cli.support.output import has_torch, load_libraries, stderr_console
from raflora.common.errors import ConfigError, RafloraError
from raflora.common.tasks import CAUSAL_LM, IMAGE_TEXT, SEQ2SEQ, TASKS, Input, Target, task_spec
from raflora.coordinator.tasks import labels_error
from raflora.worker.adapter_files.layer_names import are_multimodal
from raflora.worker.config import CUSTOM, ModelConfig
from raflora.worker.policy_config import KNOWN_TASKS
from raflora.worker.trainer_protocol import ModelOrder

EXAMPLE = """\
[model]                           # replace this example with your model; see `raflora docs data-and-models`
base_model = "distilbert/distilbert-base-uncased"   # a display name; each worker sets the path to its own copy
task = "sequence-classification"
labels = ["no", "yes"]
# base_model_digest = "..."       # printed by `raflora spec`; if unset, the first worker's weights define it

[adapter]
target_modules = ["q_lin", "v_lin"]                 # as in PEFT; `raflora spec` lists the matching layers
modules_to_save = ["pre_classifier", "classifier"]  # the new head
"""
_ASKED_FIRST = (TEXTS, CAUSAL_LM, IMAGES, ENTITIES)  # their numbers in the prompt must not change
_TASKS = dict(enumerate(dict.fromkeys((*_ASKED_FIRST, *(name for name in TASKS if TASKS[name].auto_class))), start=1))
# A placeholder that matches no layer. The coordinator reports this line and refuses to start, before any site fails.
UNKNOWN_HEAD = 'modules_to_save = ["?"]'
_EXAMPLES = """\
# For text classification: "classifier" (BERT, RoBERTa), "pre_classifier" and "classifier" (DistilBERT), or "score"
# (Llama, Qwen, GPT-2). If raflora[worker] is installed, `raflora init` detects these layers."""
_PREFER_CHAT = "prefer_chat = true                # prompts and responses go through the chat template, if there is one"
_NO_CHAT_TEMPLATE = (
    "This model has no chat template, so sites cannot train it on conversations. For those, use its instruct variant.\n"
)
_WITHOUT_TOWER = "# without the vision tower, which no text reaches"
_UNCHECKED = "# Not checked: global_rank must not exceed the width of any layer; `raflora spec` lists them."
# Names of transformers classes that do not generate text.
_NON_GENERATIVE = re.compile(r"For(MaskedLM|PreTraining|QuestionAnswering|\w*Classification)")


@dataclass(frozen=True)
class ModelSections:
    """The [model] section and the start of the [adapter] section."""

    text: str
    narrowest: int = 0  # the width of the narrowest adapted layer, which bounds the rank; 0 if unknown
    per_rank: int = 0  # the number of LoRA parameters per rank, which also bounds it; 0 if unknown
    note: str = ""  # lines for the operator
    has_own_targets: bool = False  # the sizes are those of all linear layers, so the targets may allow a higher rank


def model_sections(subject: ModelOptions, *, ask: bool = False) -> ModelSections:
    """Return the settings for a model. With `ask`, prompt for a missing one. Raises ConfigError for invalid options."""
    if ask and not subject.model:
        subject = prompt_for_model()
    if not subject.model and (subject.task or subject.labels or subject.head):
        raise ConfigError("--task, --labels and --head need a base model; name it with --model")
    if not subject.model and subject.target_modules:
        raise ConfigError("--target-modules needs a base model; name it with --model")
    if not subject.model and (subject.target or subject.language or subject.source_language or subject.target_language):
        raise ConfigError("--target and --language need a base model; name it with --model")
    if not subject.model:
        return ModelSections(EXAMPLE)
    if subject.task and subject.task not in KNOWN_TASKS:
        raise ConfigError(f"--task {subject.task}: unknown task; expected one of {', '.join(KNOWN_TASKS)}")
    with stderr_console().status(f"Inspecting {plain(subject.model)}"):
        return _settings_of(subject)


def _settings_of(subject: ModelOptions) -> ModelSections:
    if subject.task or subject.labels:  # reports wrong labels before the Hub is contacted
        _labels_for(subject.task or TEXTS, subject)
    about = ModelMetadata("", (), ())
    unknown = ""
    try:
        about = read_metadata(subject.model)
    except MetadataUnavailable as error:
        unknown = str(error)
    if subject.task != CUSTOM and not takes_lora(about.family):
        raise ConfigError(
            f"--model {subject.model}: a {about.family} model has no linear layer that LoRA can adapt; use a "
            "transformer, such as google/vit-base-patch16-224 or facebook/dinov2-small"
        )
    task = subject.task or _task_for(about, subject)
    labels = _labels_for(task, subject)
    if refused := model_refusal(task, about):
        raise ConfigError(f"--model {subject.model}: {refused}")
    if task != CUSTOM:
        check_weight_files(subject.model, has_config=not unknown)
    if task == SEQ2SEQ:
        labels = translation_languages(subject.model, about.family, labels)
    head = _head_line(subject, task, labels, about, unknown)
    saved = tuple(name for name in tomllib.loads(head).get("modules_to_save", ()) if name != "?")
    layers = _layers_of(subject.model, ModelOrder(task, labels, ALL_LINEAR, saved, lora_rank=1, seed=0), about)
    lines = [
        "[model]",
        f"base_model = {_toml_value(_name_of(subject.model))}",
        f"task = {_toml_value(task)}",
        *([f"labels = {_toml_value(labels)}"] if labels else []),
        *([_PREFER_CHAT] if task_spec(task).is_language_model else []),
        "",
        "[adapter]",
        *_target_lines(layers, task, split_commas(subject.target_modules)),
        *([head] if head else []),
    ]
    note = _experts_note(layers, about)
    if task_spec(task).is_language_model and not unknown and lacks_chat_template(subject.model):
        note += _NO_CHAT_TEMPLATE
    text = "\n".join(lines) + "\n"
    return ModelSections(text, layers.narrowest, layers.per_rank, note, bool(subject.target_modules))


def _experts_note(layers: AdaptedLayers, about: ModelMetadata) -> str:
    start = "LoRA leaves out the experts of this mixture-of-experts model, which are not linear layers."
    if layers.expert_share:
        return f"{start} They hold {percent(layers.expert_share)} of its weights.\n"
    is_unknown = layers.expert_share is None and about.has_experts
    return f"{start} Each worker logs their share of the weights.\n" if is_unknown else ""


def _labels_for(task: str, subject: ModelOptions) -> tuple[str, ...]:
    """Return model.labels, which also holds a regression's target and a task's languages. Raises ConfigError."""
    spec = task_spec(task)
    flag = "labels"
    labels = split_commas(subject.labels)
    if spec.target is Target.NUMBER:
        flag = "target"
        labels = (subject.target,) if subject.target else labels
    elif spec.input is Input.AUDIO:
        flag = "language"
        labels = (subject.language,) if subject.language else labels or ("en",)
    elif spec.target is Target.TAGS and labels and "O" not in labels:  # expand entity types to BIO tags
        labels = ("O", *(f"{letter}-{kind}" for kind in labels for letter in "BI"))
    pair = {"source_language": subject.source_language, "target_language": subject.target_language}
    if task == SEQ2SEQ and any(pair.values()):
        if not all(pair.values()):
            raise ConfigError("--source-language and --target-language: a translation needs both")
        flag = "source-language, --target-language"
        labels = tuple(dict.fromkeys(pair.values()))
    for other in {"target", "language", *(pair if task != SEQ2SEQ else ())} - {flag}:
        if getattr(subject, other):
            raise ConfigError(
                f"--{other.replace('_', '-')}: task {task!r} has no use for it; choose the task with --task"
            )
    if refused := labels_error(task, labels):
        raise ConfigError(f"--{flag}{refused.removeprefix('labels')}")
    return labels


def _layers_of(model: str, order: ModelOrder, about: ModelMetadata) -> AdaptedLayers:
    """Choose the layers to adapt. Raises ConfigError if transformers cannot build the model for the task."""
    spec = task_spec(order.task)
    reads_only_text = spec.is_language_model or (spec.input is Input.TEXT and order.task != CUSTOM and has_torch())
    if order.task == IMAGE_TEXT or not (about.is_multimodal and reads_only_text):
        return _wide_layers(model, order, about)
    try:
        layers = _wide_layers(model, replace(order, target_modules=in_language_model(ALL_LINEAR)), about)
    except ConfigError:  # a few families, such as Emu3, have another name for their language model
        return _wide_layers(model, order, about)
    return replace(layers, targets=in_language_model(layers.targets))


def _wide_layers(model: str, order: ModelOrder, about: ModelMetadata) -> AdaptedLayers:
    """Choose among the order's targets. A decoder with fully trained modules is built, since they may be tied."""
    is_decoder = task_spec(order.task).is_language_model and not (_is_vision(about) or order.modules_to_save)
    is_usual = about.family in PLAIN_FAMILIES and (bool(head_of_family(order.task, about.family)) or is_decoder)
    if order.task == CUSTOM or not about.family or is_usual or not has_torch():
        return layers_by_family(about)
    load_libraries("list the model's layers")
    from raflora.worker.trainer.model.shapes import shapes_of  # noqa: PLC0415 - torch is slow to import

    try:
        shapes = shapes_of(ModelConfig(path=model, device="cpu"), order)
    except RafloraError as error:
        reason = str(error).partition("\n")[0]  # transformers goes on to list every model that it supports
        if reason.startswith("modules_to_save"):
            raise ConfigError(f"--model {model}: {reason}") from None
        raise ConfigError(
            f"--model {model}: a {about.family} model cannot be used for {order.task}; choose another --task, or "
            f"--task custom with a custom training script ({reason})"
        ) from None
    modules = shapes.spec.modules
    widths = {each.name: min(each.in_features, each.out_features) for each in modules}
    per_rank = shapes.spec.per_rank
    return replace(layers_by_width(widths, about.narrowest), per_rank=per_rank, expert_share=shapes.expert_share)


def _target_lines(layers: AdaptedLayers, task: str, given: tuple[str, ...]) -> list[str]:
    if given and task != IMAGE_TEXT and are_multimodal(layers.targets):
        inside = in_language_model(given) if given == ALL_LINEAR else given_in_language_model(given)
        return [f"target_modules = {_toml_value(inside)}  {_WITHOUT_TOWER}"]
    if given:
        return [f"target_modules = {_toml_value(given)}"]
    if task == IMAGE_TEXT:
        comment = "# the vision tower stays frozen"
    elif are_multimodal(layers.targets):
        comment = _WITHOUT_TOWER
    elif layers.targets == ALL_LINEAR:
        comment = " # all linear layers of the base model; fewer layers train faster"
    else:
        return [f"target_modules = {_toml_value(layers.targets)}  # without narrow layers, which would limit the rank"]
    line = f"target_modules = {_toml_value(layers.targets)}  {comment}"
    return [line] if layers.is_checked else [line, _UNCHECKED]


def _is_vision(about: ModelMetadata) -> bool:
    return bool(head_of_family(IMAGES, about.family)) and not head_of_family(TEXTS, about.family)


def _task_for(about: ModelMetadata, subject: ModelOptions) -> str:
    """Infer the task when --task is omitted. Raises ConfigError if the model needs labels and none were given."""
    is_vision = _is_vision(about)
    is_encoder = about.family in ENCODERS and not about.is_decoder
    if subject.target:
        return "image-regression" if is_vision else "regression"
    if subject.labels:
        return IMAGES if is_vision else TEXTS
    if is_vision or is_encoder or any(_NON_GENERATIVE.search(name) for name in about.classes):
        existing = f" The checkpoint's labels are {named(about.labels)}." if about.labels else ""
        raise ConfigError(
            f"--model {subject.model}: this model does not generate text, so it needs class labels: "
            f"--labels no,yes; for named-entity recognition, add --task {ENTITIES}.{existing}"
        )
    if about.family in ONLY_WITH_IMAGES:
        return IMAGE_TEXT
    if about.family == "whisper":
        return "speech-to-text"
    return "seq2seq" if about.is_encoder_decoder else CAUSAL_LM


def _name_of(model: str) -> str:
    """Return the model's display name. A local path means nothing to other sites, so only its last part is used."""
    return Path(model).resolve().name if Path(model).is_dir() else model


def prompt_for_model() -> ModelOptions:
    """Prompt the user for the base model, the task and the labels."""
    model = input("Base model to fine-tune (Hub ID or folder; leave empty for an example): ").strip()
    if not model:
        return ModelOptions()
    kinds = "".join(f"  {number:>2} {TASKS[name].title}\n" for number, name in _TASKS.items())
    task = {str(number): name for number, name in _TASKS.items()}.get(input(f"{kinds}Task [1]: ").strip() or "1")
    if not task:
        raise ConfigError("expected one of the listed numbers; to select any task by name, use --task")
    if TASKS[task].target is Target.NUMBER:
        return ModelOptions(model, task, target=input("Target column and its range, such as age=18..90: ").strip())
    if TASKS[task].input is Input.AUDIO:
        return ModelOptions(model, task, language=input("Code of the spoken language [en]: ").strip())
    names = input("Class labels, separated by commas: ") if TASKS[task].has_head else ""
    return ModelOptions(model, task, (names,) if names else ())


def _head_line(subject: ModelOptions, task: str, labels: Sequence[str], about: ModelMetadata, unknown: str) -> str:
    """Return the `modules_to_save` line with its comment, or an empty string if the task needs no new head."""
    line = "modules_to_save = {}  # the new head"
    if subject.head:
        return line.format(_toml_value(split_commas(subject.head)))
    if not task_spec(task).has_head:
        return ""
    head = head_of_family(task, about.family)
    if not head:
        if has_torch():
            head = _head_by_torch(subject.model, task, labels)
            return line.format(_toml_value(head)) if head else ""
        why = unknown or f"raflora does not know the {task} head of the model family {about.family!r}"
        return f"{UNKNOWN_HEAD}  # list the head layers here: {plain(why)}\n{_EXAMPLES}"
    if needs_pooler(task, about.family) and not _has_pooler(subject.model):
        return line.format(_toml_value((POOLER, *head))) + ", and the pooler, which the checkpoint lacks"
    if about.labels == tuple(labels) and task_spec(task).target is not Target.LABEL_SET:
        return line.format(_toml_value(head)) + "; remove this line to keep the checkpoint's head frozen"
    return line.format(_toml_value(head))


def _has_pooler(model: str) -> bool:
    try:
        return has_pooler(read_tensor_names(model))
    except MetadataUnavailable:
        return True  # nearly every checkpoint has a pooler, and a worker reports a missing one


def _head_by_torch(model: str, task: str, labels: Sequence[str]) -> tuple[str, ...]:
    load_libraries("find the model's head")
    from raflora.worker.trainer.model.shapes import head_of  # noqa: PLC0415 - torch is slow to import

    order = ModelOrder(task, tuple(labels), ("all-linear",), (), lora_rank=1, seed=0)
    try:
        return head_of(ModelConfig(path=model, device="cpu"), order)
    except RafloraError as error:
        raise ConfigError(f"--model {error}") from None


def _toml_value(value: str | Sequence[str]) -> str:
    return tomlkit.item(value).as_string()
