"""Scores from noised test counts: rows of right and wrong answers, whose ratios give a score with its interval."""

from collections.abc import Mapping, Sequence
from math import sqrt

import numpy as np

from raflora.common.errors import InvalidRequest
from raflora.common.lora.target_range import target_range
from raflora.common.tasks import Target, task_spec
from raflora.common.telemetry.metric_names import CHANCE, HIGH, LOW

MAX_ROWS = 10  # with more classes, the noise of one row each would swamp the counts
_METRICS = {Target.TAGS: "f1", Target.LABEL_SET: "f1", Target.NUMBER: "mae", Target.PREFERENCE: "preference_accuracy"}
_CHANCE = {Target.TAGS: 0.0, Target.LABEL_SET: 0.0, Target.PREFERENCE: 0.5, Target.TEXT: 0.5}
_Z = 1.96


def num_rows(task: str, labels: Sequence[str]) -> int:
    """Return the number of rows: one per class if there are few classes, and otherwise one."""
    return len(labels) if task_spec(task).target is Target.CLASS and len(labels) <= MAX_ROWS else 1


def metric_name(task: str, labels: Sequence[str]) -> str:
    """Return the score's name. `win_rate` is the share of records whose loss is below the base model's."""
    if (target := task_spec(task).target) is Target.CLASS:
        return "balanced_accuracy" if num_rows(task, labels) > 1 else "accuracy"
    return _METRICS.get(target, "win_rate")


def noised_metrics(values: Sequence[float], task: str, labels: Sequence[str]) -> dict[str, float]:
    """Return the score, its 95 % interval, and what chance gives. Raises InvalidRequest for a malformed sum."""
    if len(values) != 2 * num_rows(task, labels) + 1 or values[-1] < 0:
        raise InvalidRequest(f"noised counts: {len(values)} values do not fit the task {task}")
    (right, wrong) = np.maximum(np.reshape(values[:-1], (-1, 2)), 0.0).T
    noise = values[-1]
    total = np.maximum(right + wrong, 1e-9)
    shares = right / total
    smoothed = (right + 1) / (total + 2)
    variances = smoothed * (1 - smoothed) / total + noise * (smoothed**2 + (1 - smoothed) ** 2) / total**2
    # A row that the noise hides could have any share.
    variances = np.where(total > 2 * sqrt(2 * noise), np.minimum(variances, 0.25), 0.25)
    score = float(shares.mean())
    half = _Z * sqrt(variances.sum()) / len(shares)
    low = max(0.0, score - half)
    high = min(1.0, score + half)
    target = task_spec(task).target
    if target is Target.NUMBER:
        width = 4 * target_range(labels).unit
        return {"mae": width * (1 - score), LOW: width * (1 - high), HIGH: width * (1 - low)}
    chance = 1 / len(labels) if target is Target.CLASS else _CHANCE[target]
    return {metric_name(task, labels): score, LOW: low, HIGH: high, CHANCE: chance}


def describe_score(metrics: Mapping[str, float]) -> str:
    """Describe the output of `noised_metrics`. Other metrics give an empty string."""
    if not {LOW, HIGH} <= metrics.keys():
        return ""
    name = min(metrics.keys() - {LOW, HIGH, CHANCE}, default=LOW)
    value, low, high = (
        f"{metrics[key]:.3g}" if name == "mae" else f"{100 * metrics[key]:.0f} %" for key in (name, LOW, HIGH)
    )
    chance = f"; chance gives {100 * metrics[CHANCE]:.3g} %" if CHANCE in metrics else ""
    return f"{name.replace('_', ' ')} {value} (95 % interval with the noise: {low} to {high}{chance})"
