"""What `raflora init` writes about the model: the user's, told by flags or asked for, or an example to be replaced."""

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

from cyclopts import Parameter

from raflora.cli.setup.model_files import Description, NotDescribed, description_of, weights_of
from raflora.cli.setup.model_heads import (
    ENTITIES,
    PICTURES,
    POOLER,
    TEXTS,
    has_pooler,
    head_of_family,
    needs_pooler,
    takes_lora,
)
from raflora.cli.support.formatting import named, plain
from raflora.cli.support.output import stderr_console
from raflora.common.errors import ConfigError, RafloraError
from raflora.coordinator.tasks import refusal_of_labels
from raflora.worker.config import CUSTOM, KNOWN_TASKS, ModelConfig
from raflora.worker.trainer_protocol import ModelOrder

EXAMPLE = """\
[model]                           # yours: see `raflora docs data-and-models`
base_model = "distilbert/distilbert-base-uncased"   # a name for people; every worker says where its copy is
task = "sequence-classification"
labels = ["no", "yes"]
# base_model_digest = "..."       # `raflora spec` prints it; without it the first worker's weights decide

[adapter]
target_modules = ["q_lin", "v_lin"]                 # as in PEFT; `raflora spec` shows what they match
modules_to_save = ["pre_classifier", "classifier"]  # the new head
"""
_WITHOUT_CLASSES = "causal-lm"
_TASKS = {
    "1": (TEXTS, "classes of texts"),
    "2": (_WITHOUT_CLASSES, "answers of a language model"),
    "3": (PICTURES, "classes of pictures"),
    "4": (ENTITIES, "entities in texts"),
}
# No layer is called so: the coordinator names the line and does not start, before any site could stop for it.
UNKNOWN_HEAD = 'modules_to_save = ["?"]'
_EXAMPLES = """\
# For classes of texts: "classifier" of BERT and RoBERTa, "pre_classifier" and "classifier" of DistilBERT, "score" of
# Llama, Qwen and GPT-2. Where raflora[worker] is installed `raflora init` finds them."""
_READS_ALONE = re.compile(r"For(MaskedLM|PreTraining|QuestionAnswering|\w*Classification)")  # classes of transformers


@Parameter(name="*")
@dataclass(frozen=True)
class Subject:
    """What the sites fine-tune together."""

    model: str = ""
    """The base model: a hub id, or a folder. Without it an example is written."""
    task: str = ""
    """sequence-classification (with --labels the default), causal-lm, image-classification ..."""
    labels: tuple[str, ...] = ()
    """The names of the classes, in their order: --labels no --labels yes, or --labels no,yes. Of entities the kinds."""
    head: tuple[str, ...] = ()
    """The new layers on the model (modules_to_save), where `init` does not know them: pre_classifier,classifier."""


def narrowest_layer_of(model: str) -> int:
    """No rank can be higher; 0 if the model does not tell."""
    try:
        return description_of(model).narrowest if model else 0
    except NotDescribed:
        return 0


def model_settings(subject: Subject) -> str:
    """The sections [model] and [adapter], the latter without its end. Raises ConfigError."""
    if not subject.model and (subject.task or subject.labels or subject.head):
        raise ConfigError("--task, --labels and --head say what a model shall learn; name it with --model")
    if not subject.model:
        return EXAMPLE
    if subject.task and subject.task not in KNOWN_TASKS:
        raise ConfigError(f"--task {subject.task}: there is no such task; they are {', '.join(KNOWN_TASKS)}")
    with stderr_console().status(f"Looking at {plain(subject.model)}"):
        return _settings_of(subject)


def _settings_of(subject: Subject) -> str:
    labels = _split(subject.labels)
    task = subject.task or (TEXTS if labels else _WITHOUT_CLASSES)
    if task == ENTITIES and labels and "O" not in labels:  # the kinds alone
        labels = ("O", *(f"{letter}-{kind}" for kind in labels for letter in "BI"))
    if refused := refusal_of_labels(task, labels):
        raise ConfigError(f"--{refused}")
    about, unknown = Description("", (), ()), ""
    if not subject.task or task not in (_WITHOUT_CLASSES, CUSTOM):
        try:
            about = description_of(subject.model)
        except NotDescribed as error:
            unknown = str(error)
    if not takes_lora(about.family):
        raise ConfigError(
            f"--model {subject.model}: a {about.family} has no linear layer that LoRA could adapt; take a transformer, "
            "such as google/vit-base-patch16-224 or facebook/dinov2-small"
        )
    task = subject.task or _task_for(about, labels, subject.model)
    head = _spelled_head(subject, task, labels, about, unknown)
    lines = [
        "[model]",
        f"base_model = {_spelled(_name_of(subject.model))}",
        f"task = {_spelled(task)}",
        *([f"labels = {_spelled(labels)}"] if labels else []),
        "",
        "[adapter]",
        'target_modules = ["all-linear"]   # every linear layer of the base; fewer are faster',
        *([head] if head else []),
    ]
    return "\n".join(lines) + "\n"


def _split(given: Sequence[str]) -> tuple[str, ...]:
    return tuple(name.strip() for each in given for name in each.split(",") if name.strip())


def _task_for(about: Description, labels: Sequence[str], model: str) -> str:
    """What it shall learn if nobody says so. Raises ConfigError where that cannot be."""
    sees = bool(head_of_family(PICTURES, about.family)) and not head_of_family(TEXTS, about.family)
    if labels:
        return PICTURES if sees else TEXTS
    if sees or any(_READS_ALONE.search(name) for name in about.classes):
        own = f" Its own are {named(about.labels)}." if about.labels else ""
        raise ConfigError(
            f"--model {model}: it writes no text, so it needs the names of the classes that it shall tell apart: "
            f"--labels no,yes; for entities in texts with --task {ENTITIES}.{own}"
        )
    return _WITHOUT_CLASSES


def _name_of(model: str) -> str:
    """What others call it: a folder is only here."""
    return Path(model).resolve().name if Path(model).is_dir() else model


def asked_for() -> Subject:
    """What whoever sits before the screen answers."""
    model = input("Which model do the sites fine-tune? A hub id or a folder, or nothing for an example: ").strip()
    if not model:
        return Subject()
    kinds = ", ".join(f"{number} {what}" for number, (_, what) in _TASKS.items())
    task, _ = _TASKS.get(input(f"What shall it learn? {kinds} [1]: ").strip() or "1", ("", ""))
    if not task:
        raise ConfigError("one of the numbers is expected; --task takes every kind by its name")
    names = "" if task == _WITHOUT_CLASSES else input("The names of its classes, with commas between them: ")
    return Subject(model, task, (names,) if names else ())


def _spelled_head(subject: Subject, task: str, labels: Sequence[str], about: Description, unknown: str) -> str:
    """The line with the layers that are new for these classes, and what to know of them; empty: there are none."""
    line = "modules_to_save = {}  # the new head"
    if subject.head:
        return line.format(_spelled(_split(subject.head)))
    if task in (_WITHOUT_CLASSES, CUSTOM):
        return ""
    head = head_of_family(task, about.family)
    if not head:
        if find_spec("torch") is not None and find_spec("transformers") is not None:
            head = _head_by_torch(subject.model, task, labels)
            return line.format(_spelled(head)) if head else ""
        why = unknown or f"raflora knows no head for {task} on a model of the family {about.family!r}"
        return f"{UNKNOWN_HEAD}  # write the new layers here: {plain(why)}\n{_EXAMPLES}"
    if needs_pooler(task, about.family) and not _has_pooler(subject.model):
        return line.format(_spelled((POOLER, *head))) + ", and the pooler below it, which the checkpoint lacks"
    if about.labels == tuple(labels):
        return line.format(_spelled(head)) + "; without this line the checkpoint's own stays as it is"
    return line.format(_spelled(head))


def _has_pooler(model: str) -> bool:
    try:
        return has_pooler(weights_of(model))
    except NotDescribed:
        return True  # as nearly every checkpoint has; a worker says if this one does not


def _head_by_torch(model: str, task: str, labels: Sequence[str]) -> tuple[str, ...]:
    from raflora.worker.trainer.quiet import silence_libraries  # noqa: PLC0415

    silence_libraries()  # before the others bring them
    from raflora.worker.trainer.model.shapes import head_of  # noqa: PLC0415 - torch takes seconds

    order = ModelOrder(task, tuple(labels), ("all-linear",), (), lora_rank=1, seed=0)
    try:
        return head_of(ModelConfig(path=model, device="cpu"), order)
    except RafloraError as error:
        raise ConfigError(f"--model {error}") from None


def _spelled(value: str | Sequence[str]) -> str:
    return json.dumps(value, ensure_ascii=False)
