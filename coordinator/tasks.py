"""The task types as the coordinator sees them: their names, valid labels and default metrics."""

from collections.abc import Sequence
from typing import Literal, TypeAlias

Task: TypeAlias = Literal[
    "sequence-classification",
    "image-classification",
    "feature-classification",
    "causal-lm",
    "token-classification",
    "custom",
]


def labels_error(task: str, labels: Sequence[str]) -> str:
    """Return the reason why these labels are invalid for the task, or an empty string if they are valid."""
    if task == "causal-lm" and labels:
        return "labels: task 'causal-lm' has no classes; remove the labels"
    if task not in ("causal-lm", "custom") and len(labels) < 2:
        return f"labels: task {task!r} needs the names of at least two classes"
    if twice := next((label for label in labels if labels.count(label) > 1), None):
        return f"labels: {twice!r} is listed twice; workers reject duplicate labels"
    if task == "token-classification":
        return _tags_error(labels)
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
    if task == "token-classification":
        return "f1"
    return "eval_loss" if task in ("causal-lm", "custom") else "accuracy"
