"""Detection of a table's input and target columns from its first records.

All functions are pure. An ambiguous table raises an error that asks the user to choose; nothing is guessed.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any

from raflora.common.errors import ConfigError
from raflora.worker.readers.names import normalize_name, numbered
from raflora.worker.readers.rows import DataError, Row, is_null
from raflora.worker.trainer.tasks.labels import LabelColumn, Labels

TEXTS, IMAGES, CAUSAL_LM = "sequence-classification", "image-classification", "causal-lm"
# Common column names for a language model's prompt and response.
_PROMPT_NAMES = ("prompt", "instruction", "question", "input", "query")
_RESPONSE_NAMES = ("response", "output", "answer", "completion", "target")
_NEEDED = {"text_column", "label_column", "prompt_column", "response_column"}


@dataclass(frozen=True)
class DetectedColumns:
    """The detected columns: settings for [data], and the input and target columns to show to the user."""

    columns: Mapping[str, str] = field(default_factory=dict)
    given: str = ""  # the input column; empty if the data reader selects it by name
    learnt: str = ""  # the target column


def detect_columns(
    task: str, labels: Sequence[str], rows: Sequence[Row], chosen: Mapping[str, str] = MappingProxyType({})
) -> DetectedColumns:
    """Detect the input and target columns. `chosen` holds the columns that the user set explicitly.

    Raises ConfigError, listing the available columns, if detection fails or is ambiguous.
    """
    names = tuple(dict.fromkeys(name for row in rows for name in row.values))
    _check_chosen(chosen, names)
    if task == CAUSAL_LM:
        return _conversation(names)
    if task not in (TEXTS, IMAGES) or not rows:
        return DetectedColumns()
    target = chosen.get("label_column") or _class_column(labels, rows, names)
    if task == IMAGES:
        return DetectedColumns({"label_column": target})
    text = chosen.get("text_column") or _text_column(rows, [name for name in names if name != target])
    return DetectedColumns({"text_column": text, "label_column": target}, text, target)


def _check_chosen(chosen: Mapping[str, str], names: Sequence[str]) -> None:
    """Raise ConfigError if a chosen input or target column is missing from every record."""
    for key in _NEEDED & chosen.keys():
        if names and chosen[key] not in names and numbered(chosen[key], 1) not in names:
            raise ConfigError(f"data.{key}: there is no column {chosen[key]!r}; the columns are {', '.join(names)}")


def _conversation(names: Sequence[str]) -> DetectedColumns:
    by_name = {normalize_name(name): name for name in names}
    prompt, response = (
        next((by_name[word] for word in words if word in by_name), "") for words in (_PROMPT_NAMES, _RESPONSE_NAMES)
    )
    if "messages" in by_name or not (prompt and response):
        return DetectedColumns()  # a conversation, or plain text
    return DetectedColumns({"prompt_column": prompt, "response_column": response}, prompt, response)


def _class_column(labels: Sequence[str], rows: Sequence[Row], names: Sequence[str]) -> str:
    """Return the column in which every value is a class. Class indices count only if no column has class names."""
    classes = Labels(labels)

    def candidates(by_index: bool) -> list[str]:
        def names_a_class(value: Any) -> bool:
            return not is_null(value) and classes.named_by(value, may_be_place=by_index) is not None

        return [name for name in names if _all(rows, name, names_a_class)]

    found = candidates(by_index=False) or candidates(by_index=True)
    preferred = [name for name in found if normalize_name(name) == "label"]
    if len(preferred or found) == 1:
        return (preferred or found)[0]
    available = f"the columns are {', '.join(names)}"
    if not found:
        _check_nearest(labels, rows, names)
        raise ConfigError(f"data: no column contains the federation's {classes} in every record; {available}")
    raise ConfigError(
        f"data: columns {' and '.join(found)} each contain classes; choose one: --set data.label_column={found[0]}"
    )


def _check_nearest(labels: Sequence[str], rows: Sequence[Row], names: Sequence[str]) -> None:
    """Raise ConfigError that names the invalid record, if most values of some column are class names."""
    classes = Labels(labels)

    def number_of_classes(name: str) -> int:
        return sum(classes.named_by(row.values.get(name), may_be_place=False) is not None for row in rows)

    nearest = max(names, key=number_of_classes)
    if 2 * number_of_classes(nearest) <= len(rows):
        return
    column = LabelColumn(nearest, labels)
    try:
        for row in rows:
            column.number(row)
    except DataError as error:
        raise ConfigError(str(error)) from None


def _text_column(rows: Sequence[Row], names: Sequence[str]) -> str:
    """Return the column named "text", or else the column with the longest strings."""
    preferred = [name for name in names if normalize_name(name) == "text"]
    texts = preferred or [name for name in names if _all(rows, name, lambda value: isinstance(value, str))]
    if not texts:
        raise ConfigError(f"data: no column contains text; the columns are {', '.join(names)}")
    return max(texts, key=lambda name: sum(len(str(row.values.get(name))) for row in rows))


def _all(rows: Iterable[Row], name: str, predicate: Callable[[Any], bool]) -> bool:
    return all(predicate(row.values.get(name)) for row in rows)
