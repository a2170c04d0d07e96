"""What a table means to a federation: which column is read and which is learnt, told from its first records.

Pure functions. What is not clear is asked back, never guessed.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any

from raflora.common.errors import ConfigError
from raflora.worker.readers.names import as_read, numbered
from raflora.worker.readers.rows import DataError, Row, is_nothing
from raflora.worker.trainer.tasks.labels import LabelColumn, Labels

TEXTS, PICTURES, ANSWERS = "sequence-classification", "image-classification", "causal-lm"
# How people call what a language model is given, and what it shall say.
_GIVEN = ("prompt", "instruction", "question", "input", "query")
_SAID = ("response", "output", "answer", "completion", "target")
_NEEDED = {"text_column", "label_column", "prompt_column", "response_column"}


@dataclass(frozen=True)
class Understood:
    """Keys of [data], and for people what a record means."""

    columns: Mapping[str, str] = field(default_factory=dict)
    given: str = ""  # the column of what the model is given; empty: its reader finds it by its name
    learnt: str = ""  # and of what it shall say


def understood(
    task: str, labels: Sequence[str], rows: Sequence[Row], chosen: Mapping[str, str] = MappingProxyType({})
) -> Understood:
    """How the records are read; `chosen` are the columns that somebody has named.

    Raises ConfigError, with the columns there are, where nobody can tell.
    """
    names = tuple(dict.fromkeys(name for row in rows for name in row.values))
    _check_chosen(chosen, names)
    if task == ANSWERS:
        return _conversation(names)
    if task not in (TEXTS, PICTURES) or not rows:
        return Understood()
    learnt = chosen.get("label_column") or _class_column(labels, rows, names)
    if task == PICTURES:
        return Understood({"label_column": learnt})
    given = chosen.get("text_column") or _text_column(rows, [name for name in names if name != learnt])
    return Understood({"text_column": given, "label_column": learnt}, given, learnt)


def _check_chosen(chosen: Mapping[str, str], names: Sequence[str]) -> None:
    """Raises ConfigError for a column to read or to learn that no record has."""
    for key in _NEEDED & chosen.keys():
        if names and chosen[key] not in names and numbered(chosen[key], 1) not in names:
            raise ConfigError(f"data.{key}: there is no column {chosen[key]!r}; there are {', '.join(names)}")


def _conversation(names: Sequence[str]) -> Understood:
    by_name = {as_read(name): name for name in names}
    given, said = (next((by_name[word] for word in words if word in by_name), "") for words in (_GIVEN, _SAID))
    if "messages" in by_name or not (given and said):
        return Understood()  # a conversation, or plain text
    return Understood({"prompt_column": given, "response_column": said}, given, said)


def _class_column(labels: Sequence[str], rows: Sequence[Row], names: Sequence[str]) -> str:
    """The one in which every cell names a class; by a class's number only if no column has the names themselves."""
    classes = Labels(labels)

    def of(is_place: bool) -> list[str]:
        def names_a_class(value: Any) -> bool:
            return not is_nothing(value) and classes.named_by(value, may_be_place=is_place) is not None

        return [name for name in names if _all(rows, name, names_a_class)]

    found = of(is_place=False) or of(is_place=True)
    called = [name for name in found if as_read(name) == "label"]
    if len(called or found) == 1:
        return (called or found)[0]
    there = f"its columns are {', '.join(names)}"
    if not found:
        _check_nearest(labels, rows, names)
        raise ConfigError(f"data: no column holds the federation's {classes} in every record; {there}")
    raise ConfigError(f"data: {' and '.join(found)} all hold classes; say which: --set data.label_column={found[0]}")


def _check_nearest(labels: Sequence[str], rows: Sequence[Row], names: Sequence[str]) -> None:
    """Raises ConfigError with the record to be mended, if most of one column's cells are names of classes."""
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
    """The one called text, or else the column of the longest texts."""
    called = [name for name in names if as_read(name) == "text"]
    texts = called or [name for name in names if _all(rows, name, lambda value: isinstance(value, str))]
    if not texts:
        raise ConfigError(f"data: no column holds texts; its columns are {', '.join(names)}")
    return max(texts, key=lambda name: sum(len(str(row.values.get(name))) for row in rows))


def _all(rows: Iterable[Row], name: str, holds: Callable[[Any], bool]) -> bool:
    return all(holds(row.values.get(name)) for row in rows)
