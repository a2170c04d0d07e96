"""The task types as the coordinator sees them: their names, valid labels and default metrics."""

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Literal

from raflora.common.errors import ConfigError
from raflora.common.lora.target_range import target_range
from raflora.common.tasks import CUSTOM, SEQ2SEQ, TASKS, Input, Target, task_spec
from raflora.common.text.languages import LANGUAGE_CODE

if TYPE_CHECKING:
    type Task = str
else:
    Task = Literal[tuple(TASKS)]


def labels_error(task: str, labels: Sequence[str]) -> str:
    """Return the reason why these labels are invalid for the task, or an empty string if they are valid."""
    spec = task_spec(task)
    if spec.target is Target.NUMBER:
        return _range_error(labels)
    if spec.input is Input.AUDIO:
        is_code = len(labels) == 1 and re.fullmatch("[a-z]{2,3}", labels[0])
        return "" if is_code else f"labels: task {task!r} needs the code of the spoken language, such as en or de"
    if task == SEQ2SEQ:
        is_pair = len(set(labels)) == len(labels) <= 2 and all(map(LANGUAGE_CODE.fullmatch, labels))
        return "" if is_pair else f"labels: task {task!r} has no classes, only a source and a target language: de,en"
    if labels and not spec.has_head and task != CUSTOM:
        return f"labels: task {task!r} has no classes; remove the labels"
    if spec.has_head and len(labels) < 2:
        return f"labels: task {task!r} needs the names of at least two classes"
    if twice := next((label for label in labels if labels.count(label) > 1), None):
        return f"labels: {twice!r} is listed twice; workers reject duplicate labels"
    return _tags_error(labels) if spec.target is Target.TAGS else ""


def _range_error(labels: Sequence[str]) -> str:
    try:
        target_range(labels)
    except ConfigError as error:
        return f"labels: {error}"
    return ""


def _tags_error(labels: Sequence[str]) -> str:
    """Return an error message unless the labels are BIO tags: O, plus B- and I- for every entity type."""
    kinds = {label[2:] for label in labels if label != "O"}
    expected = {"O"} | {f"{letter}-{kind}" for kind in kinds for letter in "BI"}
    if set(labels) == expected:
        return ""
    example = 'labels = ["O", "B-DRUG", "I-DRUG", "B-DOSE", "I-DOSE"]'
    return f"labels: task 'token-classification' needs O, plus B- and I- for every entity type, as in {example}"


def default_loss_metric(task: str) -> str:
    """Return the default metric for selecting the best adapter when the evaluation method is `loss`."""
    spec = task_spec(task)
    return "eval_loss" if spec.target in (Target.TEXT, Target.UNKNOWN) else spec.score
