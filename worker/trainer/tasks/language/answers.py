"""Answer matching: when two texts count as the same answer, and which of a record's choices is correct.

These are pure functions over texts and rows that do not use a model.
"""

import re
import string
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

from raflora.worker.config import DataConfig
from raflora.worker.readers.rows import DataError, Row, parse_literal
from raflora.worker.trainer_protocol import LAST_NUMBER

_MARK = "####"  # precedes the final answer in GSM8K
_MINUS = "\u2212"  # the minus sign of LaTeX and typeset text
# Matches "-1,234.50" and "$.5". The minus in "7-2" is not read as a sign.
_NUMBER = re.compile(rf"(?:(?<![\w.)])[-{_MINUS}])?\$?(?:[0-9][0-9,]*(?:\.[0-9]+)?|\.[0-9]+)")
_FEWEST_CHOICES = 2
_SHOWN = 5  # choices in a message


@dataclass(frozen=True)
class Choices:
    """The choices of a multiple-choice record."""

    texts: tuple[str, ...]
    right: int  # the index of the correct choice


def normalize_answer(match: str, text: str) -> str | Decimal | None:
    """Return the value to compare: the text with whitespace collapsed, or for "last-number" its number, if any."""
    return answered_number(text) if match == LAST_NUMBER else " ".join(text.split())


def answered_number(text: str) -> Decimal | None:
    """Return the first number after `####`, which marks the answer in GSM8K, or else the last number in the text."""
    _, mark, marked = text.partition(_MARK)
    found = _NUMBER.search(marked) if mark else None
    if found is None:
        every = _NUMBER.findall(text)
        return _decimal(every[-1]) if every else None
    return _decimal(found[0])


def choices_of(row: Row, config: DataConfig) -> Choices:
    """Return the record's choices. Raises DataError.

    The choices are a list of texts (as JSON in a CSV cell), or `{"text": [...], "label": [...]}` as in ARC. The
    correct choice is given by its text, its label, its letter or its zero-based index.
    """
    where = f"{row.where}: column {config.choices_column!r}"
    texts, labels = _texts_and_labels(row[config.choices_column], where)
    if len(texts) < _FEWEST_CHOICES or not all(isinstance(text, str) and text.strip() for text in texts):
        raise DataError(f"{where} holds {texts!r:.80}; a list of two or more texts is expected")
    answer = row[config.answer_column]
    right = _index_of(answer, texts, labels)
    if right is None:
        shown = ", ".join(map(repr, texts[:_SHOWN])) + (", ..." if len(texts) > _SHOWN else "")
        raise DataError(
            f"{row.where}: column {config.answer_column!r} holds {answer!r:.80}, which is none of the {len(texts)} "
            f"choices ({shown}); its text, its letter (A is the first) or its number (0 is the first) is expected"
        )
    return Choices(tuple(texts), right)


def _decimal(found: str) -> Decimal:
    return Decimal(found.replace("$", "").replace(",", "").replace(_MINUS, "-"))


def _texts_and_labels(value: Any, where: str) -> tuple[Sequence[Any], Sequence[Any]]:
    value = parse_literal(value)
    labels = ()
    if isinstance(value, Mapping):
        value, labels = value.get("text"), value.get("label")
    if isinstance(value, str) or not isinstance(value, Sequence) or not isinstance(labels, Sequence):
        raise DataError(f"{where} holds {value!r:.80}; a list of texts is expected, in csv as JSON")
    return value, labels


def _index_of(answer: Any, texts: Sequence[str], labels: Sequence[Any]) -> int | None:
    """Return the index of the choice that `answer` refers to, trying texts, labels, letters and indices in that order.

    A value stored as a number is an index, as in MMLU, unless the choices have labels, which may be numbers themselves.
    """
    if isinstance(answer, int | float) and not isinstance(answer, bool) and not labels:
        return int(answer) if answer in range(len(texts)) else None
    named = str(answer).strip()
    for names in (texts, labels, string.ascii_uppercase[: len(texts)]):
        for number, name in enumerate(names):
            if str(name).strip() == named and number < len(texts):
                return number
    if isinstance(answer, bool):
        return None
    try:
        number = int(named)
    except ValueError:
        return None
    return number if 0 <= number < len(texts) else None
