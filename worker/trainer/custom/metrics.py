"""Validation of a custom evaluation's result: metrics for the coordinator, and per-record scores that stay local."""

import re
from collections.abc import Callable, Mapping, Sequence
from math import isfinite
from typing import Any

from raflora.common.errors import InvalidRequest, NotFinite
from raflora.common.telemetry.metric_names import SHARES

Metrics = Mapping[str, float]
type Outcomes = Sequence[float]
type EvaluationResult = Mapping[str, float | Outcomes | Callable[[], Outcomes]]

OUTCOMES = "outcomes"  # key for the per-record scores from 0 to 1, or for a function that computes them
_METRIC_NAME = re.compile(r"[a-z][a-z0-9_]{0,62}")  # the names that the coordinator accepts


def outcomes_in(measured: EvaluationResult, count: int, *, is_asked: bool) -> tuple[Metrics, tuple[float, ...]]:
    """Return the metrics and, if `is_asked`, the per-record outcomes. Raises InvalidRequest or NotFinite."""
    found = measured.get(OUTCOMES)
    if found is None or isinstance(found, int | float):  # a scalar named "outcomes" is an ordinary metric
        return validate_metrics(measured), ()
    metrics = validate_metrics({name: value for name, value in measured.items() if name != OUTCOMES})
    if not is_asked:
        return metrics, ()
    given = found() if callable(found) else found
    try:
        outcomes = tuple(float(one) for one in given)
    except TypeError, ValueError:
        raise InvalidRequest(f"outcomes: {given!r:.80}; a list of numbers from 0 to 1 is expected") from None
    if len(outcomes) not in (0, count):
        raise InvalidRequest(f"outcomes: {len(outcomes)} of them; one for each of the {count} records is expected")
    if not all(0 <= one <= 1 for one in outcomes):
        raise InvalidRequest("outcomes: each is expected to be from 0 (wrong) to 1 (right)")
    return metrics, outcomes


def validate_metrics(metrics: Mapping[str, Any]) -> dict[str, float]:
    """Convert the metrics to floats. Raises InvalidRequest or NotFinite if the coordinator would reject one."""
    numbers = {}
    for name, value in metrics.items():
        if not _METRIC_NAME.fullmatch(str(name)):
            raise InvalidRequest(f"metrics: {name!r} is not a valid name; use lower-case letters, digits, underscores")
        try:
            numbers[name] = float(value)
        except TypeError, ValueError:
            raise InvalidRequest(f"metrics: {name} is {value!r:.80}; a number is expected") from None
        if not isfinite(numbers[name]):
            raise NotFinite(f"metrics: {name} is {value}; a finite number is expected")
        if name in SHARES and not 0 <= numbers[name] <= 1:
            raise InvalidRequest(f"metrics: {name} is {value}; a fraction from 0 to 1 is expected, not a percentage")
    return numbers
