"""Answer matching: when two texts count as the same answer, and which of a record's choices is correct.

These are pure functions over texts and rows that do not use a model.
"""

import re
import string
import unicodedata
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from os.path import commonprefix
from typing import Any

from raflora.common.text.formatting import first_few
from raflora.worker.config import DataConfig
from raflora.worker.readers.decoding import decoded
from raflora.worker.readers.rows import DataError, Row, is_null, parse_literal, replace_surrogates
from raflora.worker.trainer_protocol import LAST_NUMBER

_MARK = "####"  # precedes the final answer in GSM8K
_MINUS = "\u2212"  # the minus sign of LaTeX and typeset text
# Matches "-1,234.50" and "$.5". The minus in "7-2" is not read as a sign.
_NUMBER = re.compile(rf"(?:(?<![\w.)])[-{_MINUS}])?\$?(?:[0-9][0-9,]*(?:\.[0-9]+)?|\.[0-9]+)")
_REASONING = re.compile(r"\A\s*<think>.*?</think>", re.DOTALL)  # stays in an answer if the template has no such tags
_FEWEST_CHOICES = 2
_SHOWN = 5  # choices in a message


@dataclass(frozen=True)
class Choices:
    """The choices of a multiple-choice record."""

    texts: tuple[str, ...]
    right: int  # the index of the correct choice


def comparable_text(text: str) -> str:
    """Return an answer without a leading reasoning block, and with one encoding for each accented letter."""
    return unicodedata.normalize("NFC", _REASONING.sub("", text))


def normalize_answer(match: str, text: str) -> str | Decimal | None:
    """Return the value to compare: the text with whitespace collapsed, or for "last-number" its number, if any."""
    text = comparable_text(text)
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
    if config.option_columns and not is_null(row.values.get(config.response_column)):
        return _listed_choices(row, config)
    where = f"{row.where}: column {config.choices_column!r}"
    texts, labels = _texts_and_labels(row[config.choices_column], where)
    if len(texts) < _FEWEST_CHOICES or not all(isinstance(text, str) and text.strip() for text in texts):
        raise DataError(f"{where} holds {texts!r:.80}; a list of two or more texts is expected")
    answer = row[config.answer_column]
    named = _named_choice(answer, texts, labels)
    indexed = _indexed_choice(answer, texts)
    if config.answer_form in ("index", "text"):
        right = indexed if config.answer_form == "index" else named
    elif isinstance(answer, int | float) and not isinstance(answer, bool) and not labels:
        right = indexed  # as in MMLU
    else:
        right = indexed if named is None else named
    if right is None:
        shown = first_few(list(map(repr, texts)), _SHOWN)
        raise DataError(
            f"{row.where}: column {config.answer_column!r} holds {answer!r:.80}, which is none of the {len(texts)} "
            f"choices ({shown}); its text, its letter (A is the first) or its number (0 is the first) is expected"
        )
    return Choices(tuple(texts), right)


def has_two_meanings(row: Row, config: DataConfig) -> bool:
    """Return whether a table's answer is the text of one choice and the index of another. JSON tells 2 from "2"."""
    cell = row.values.get(config.choices_column)
    answer = row.values.get(config.answer_column)
    if not (isinstance(cell, str) and isinstance(answer, str) and isinstance(texts := decoded(cell), list)):
        return False
    return len({_named_choice(answer, texts, ()), _indexed_choice(answer, texts)} - {None}) > 1


def options_in(row: Row, columns: Sequence[str]) -> dict[str, str]:
    """Return a question's options by label: the last character of names like `option_1`, or else A, B and so on."""
    cells = {name: row.values.get(name) for name in columns}
    match [decoded(cell) for cell in cells.values()]:
        case [{"text": list(texts), "label": list(labels)}]:
            cells = dict(zip(map(str, labels), texts, strict=False))
        case [dict(named)]:
            cells = {str(name): cell for name, cell in named.items()}
        case [list(listed)]:
            cells = dict(_labeled(place, option) for place, option in enumerate(_without_letters(listed)))
    shared = commonprefix(list(cells))  # noqa: RUF071 - names, not paths
    ends = [name.removeprefix(shared).upper() for name in cells]
    is_series = len(columns) == 1 or not shared or not {"A", "0", "1"}.isdisjoint(ends)  # unlike alt_w, alt_x
    labels = ends if is_series and all(len(end) == 1 for end in ends) else list(map(_letter, range(len(ends))))
    pairs = zip(labels, cells.values(), strict=True)
    return {label: replace_surrogates(_written(cell)) for label, cell in pairs if not is_null(cell)}


def _without_letters(options: Sequence[Any]) -> Sequence[Any]:
    """Remove the labels only if every option has its own, because "B. cereus" is a name."""
    marks = [re.match(rf"\(?{_letter(place)}(\)\s*|[.:]\s+)(?=\S)", str(each)) for place, each in enumerate(options)]
    texts = [mark.string[mark.end() :] for mark in marks if mark]
    return texts if len(texts) == len(options) else options


def _labeled(place: int, option: Any) -> tuple[str, Any]:
    match option:
        case {"key": label, "value": text} | {"label": label, "text": text}:
            return str(label), text
    return _letter(place), option


def _letter(place: int) -> str:
    return string.ascii_uppercase[place : place + 1] or str(place + 1)


def _written(cell: Any) -> str:
    """Parquet and pandas turn 4 into 4.0 if the column has a fraction or an empty cell."""
    return str(int(cell) if isinstance(cell, float) and cell.is_integer() else cell).strip()


def _listed_choices(row: Row, config: DataConfig) -> Choices:
    """Return the answers that the model could give to the options in its prompt, in the form of the right one."""
    options = options_in(row, config.option_columns)
    answer = _written(row[config.response_column])
    for texts in (tuple(options), tuple(map(str.lower, options)), tuple(options.values())):
        if answer in texts:
            return Choices(texts, texts.index(answer))
    raise DataError(
        f"{row.where}: column {config.response_column!r} holds {answer!r:.80}; to rank the options, write the text or "
        f"the label of one ({', '.join(options)})"
    )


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


def _named_choice(answer: Any, texts: Sequence[str], labels: Sequence[Any]) -> int | None:
    """Return the index of the choice that has this text, or else this label or letter."""
    for names in (texts, labels, string.ascii_uppercase[: len(texts)]):
        for number, name in enumerate(names[: len(texts)]):
            if str(name).strip() == _written(answer):
                return number
    return None


def _indexed_choice(answer: Any, texts: Sequence[str]) -> int | None:
    found = re.fullmatch(r"\+?([0-9]{1,9})(\.0)?", _written(answer))
    return int(found[1]) if found and int(found[1]) < len(texts) else None
