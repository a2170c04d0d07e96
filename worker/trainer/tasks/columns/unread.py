"""The review of all that the model would not get: columns, nested keys, keys of messages, and placeholders.

Each is read, is metadata by its content, or becomes a finding. All functions are pure.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from raflora.common.tasks import Input
from raflora.worker.readers.decoding import decoded, leaves_of
from raflora.worker.readers.documents import is_document
from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.review_status import is_review_status
from raflora.worker.readers.rows import Row
from raflora.worker.trainer.tasks.columns.checks import Table, advice_to_read, repeats, setting
from raflora.worker.trainer.tasks.columns.contents import is_filled, is_media, is_metadata, strings_in
from raflora.worker.trainer.tasks.columns.conventions import named_options
from raflora.worker.trainer.tasks.language.conversations import MESSAGES, TEXT
from raflora.worker.trainer.tasks.language.turns import ASSISTANT, in_standard_form, turns_in, unread_keys

_SAMPLE = 200  # cells per field
_MAX_FIELDS = 1000  # an object's keys may be data
_MAX_SHOWN = 80  # characters of a sample
_FEWEST_RECORDS = 10  # from which the answers show what they depend on
_NEARLY_ALL = 0.9
_SOME = 0.1
_TAG = re.compile(r"<[a-z][\w-]*>|\{\{ ?[a-z]\w* ?\}\}|\{[a-z]\w*\}", re.IGNORECASE)
_GROUNDING_TAGS = ("<bbox>", "<ref-object>")
_MEDIA_TAG = re.compile(r"<(image|video|audio)(_?[0-9]+)?>")
_LETTER = re.compile(r"\(?([A-Ja-j])[).]?")


@dataclass(frozen=True)
class Finding:
    """Something that does not reach the model as its owner may expect."""

    problem: str
    advice: str
    is_blocking: bool = False  # the model would lack input or learn a placeholder
    sample: str = ""  # from a record, so it is for the screen and never for a log

    def __str__(self) -> str:
        return f"{self.problem}{self.sample and f', such as {self.sample}'}; {self.advice}"


@dataclass(frozen=True)
class _Field:
    """An unread column or key, with the first records that fill it."""

    name: str
    rows: list[Row]
    cells: list[Any]
    roles: set[str]  # of the messages that have it; empty for a column


def review(table: Table) -> list[Finding]:
    """Return the findings about a table, after one pass over its records."""
    if not table.rows or not table.has_known_columns or is_document(table.rows[0]):
        return []
    fields, counts, tags = _survey(table)
    found = list(_placeholders(table, counts, tags))
    unknown = [one for one in fields if not _is_ignored(table, one.name) and not _is_explained(table, one)]
    if options := _options_among(table, [one for one in unknown if not one.roles]):
        names = [one.name for one in options]
        advice = f"to list them after the question: {setting('option_columns', names)}; {_to_ignore(table, *names)}"
        problem = f"the answers choose among the options in {', '.join(names)}, which the model would not see"
        found.append(Finding(problem, advice, is_blocking=True, sample=sample_of(options[0].cells[0])))
    return found + [_finding(table, one) for one in unknown if one not in options]


def sample_of(cell: Any) -> str:
    """Return the start of a cell on one line."""
    text = repr(cell)
    return text if len(text) <= _MAX_SHOWN else f"{text[:_MAX_SHOWN]}..."


def _survey(table: Table) -> tuple[list[_Field], Counter[str], Counter[str]]:
    """Return the unread fields, and the number of records with each field and with each unclosed tag."""
    fields: dict[str, _Field] = {}
    counts = Counter[str]()
    tags = Counter[str]()
    has_prompts = table.spec.input is Input.PROMPT and table.format != TEXT
    read = [name for name in table.names if name not in table.unread] if has_prompts else []
    for row in table.rows:
        cells = {name: decoded(row.values.get(name)) for name in read}
        for name, cell, role in _unread_cells(row, table.unread, cells):
            if is_filled(cell) and (name in fields or len(fields) < _MAX_FIELDS):
                counts[name] += 1
                if counts[name] <= _SAMPLE:
                    one = fields.setdefault(name, _Field(name, [], [], set()))
                    one.rows.append(row)
                    one.cells.append(cell)
                    one.roles.update([role] if role else ())
        text = "\n".join(strings_in(cells, depth=5))
        for tag in dict.fromkeys(_TAG.findall(text)) if "<" in text or "{" in text else ():
            if f"</{tag[1:]}" not in text and (tag in tags or len(tags) < _MAX_FIELDS or tag in _GROUNDING_TAGS):
                tags[tag] += 1
    return list(fields.values()), counts, tags


def _unread_cells(row: Row, unread: Sequence[str], read: Mapping[str, Any]) -> Iterator[tuple[str, Any, str]]:
    """Yield the name and the value of each unread field, and for a message's its role."""
    for column in unread:
        yield from ((name, cell, "") for name, cell in leaves_of(column, row.values.get(column)))
    for column, cell in read.items():
        for turn in (turn for turn in turns_in(cell) if len(turn) > 2):
            role = str(in_standard_form(turn).get("role"))
            for key, value in unread_keys(turn).items():
                yield from ((name, leaf, role) for name, leaf in leaves_of(f"{column}.{key}", value))


def _placeholders(table: Table, counts: Mapping[str, int], tags: Mapping[str, int]) -> Iterator[Finding]:
    found: dict[str, str] = {}
    for tag, count in tags.items():
        word = tag.strip("<>{} ").lower()
        named = (name for name in counts if normalize_name(name).rpartition(".")[2] in (word, f"{word}s", f"{word}es"))
        sources = [name for name in named if count >= _SOME * counts[name]]
        is_medium = _MEDIA_TAG.fullmatch(tag) and count >= _SOME * len(table.rows)
        is_read = tag == "<image>" and table.spec.is_vision_language
        if _is_ignored(table, tag) or is_read or (is_medium and _ignores_media(table, word)):
            continue
        if sources or is_medium or tag in _GROUNDING_TAGS or _is_every_answer(table, tag):
            source = f" for {' or '.join(map(repr, sources))}" if sources else ""
            found[tag] = f"{count:,} record(s) hold the placeholder {tag}{source}"
    if found:
        keep = setting("ignore_columns", [*table.config.ignore_columns, *found])
        yield Finding(
            f"{', and '.join(found.values())}, which the model would learn as written",
            f"write the values into the text, in the model's notation; if the text is meant literally: {keep}",
            is_blocking=True,
        )


def _ignores_media(table: Table, word: str) -> bool:
    return _is_ignored(table, word) or _is_ignored(table, f"{word}s")


def _is_every_answer(table: Table, tag: str) -> bool:
    return all(_answer(table, row) == tag for row in table.rows[:_SAMPLE])


def _is_ignored(table: Table, name: str) -> bool:
    return any(
        f"{normalize_name(name)}.".startswith(f"{normalize_name(each)}.") for each in table.config.ignore_columns
    )


def _is_explained(table: Table, field: _Field) -> bool:
    """Return whether the field is read as a nested key, is metadata, or only repeats what is read."""
    name = field.name
    if name == table.config.group_column or (name in table.names and name not in table.unread):
        return True
    rows = [replace(row, values={**row.values, name: cell}) for row, cell in zip(field.rows, field.cells, strict=True)]
    is_status = all(is_review_status(row, name) for row in rows)
    return is_status or is_metadata(name, field.cells) or (not field.roles and repeats(table, name, rows))


def _options_among(table: Table, fields: Sequence[_Field]) -> list[_Field]:
    """Return the fields among whose values the answers choose, by a letter, an index or the value itself."""
    if not table.answers or table.format == MESSAGES or table.config.option_columns:
        return []
    rows = table.rows[:_SAMPLE]
    if named := named_options(table):
        return [one for one in fields if one.name in named]
    answers = [_answer(table, row) for row in rows]
    letters = {found[1].upper() for answer in answers if (found := _LETTER.fullmatch(answer))}
    are_labels = all(_LETTER.fullmatch(answer) or re.fullmatch("[0-9]", answer) for answer in answers)
    if len(set(answers)) < 2 or re.search(r"\bA[).:].*\bB[).:]", _input(table, rows[0]), re.IGNORECASE | re.DOTALL):
        return []
    for one in fields:
        if are_labels and all(isinstance(cell, list) and len(cell) >= len(set(answers)) for cell in one.cells):
            return [one]
    texts = [one for one in fields if all(isinstance(cell, str) for cell in one.cells) and len(set(one.cells)) > 2]
    if are_labels and 1 < len(letters) <= len(texts):
        return texts
    chosen = [[one.name for one in fields if str(row.values.get(one.name)) == _answer(table, row)] for row in rows]
    names = {name for each in chosen for name in each}
    is_choice = len(names) > 1 and sum(len(each) == 1 for each in chosen) >= _NEARLY_ALL * len(rows)
    return [one for one in fields if one.name in names and is_choice]


def _finding(table: Table, field: _Field) -> Finding:
    name = field.name
    sample = sample_of(field.cells[0])
    if table.spec.is_language_model and all(map(_lists_tools, field.cells)):
        advice = f"move them into a column `tools`; {_to_ignore(table, name)}"
        return Finding(f"the tools in {name!r} are not read", advice, "tools" not in table.names, sample)
    if field.roles:
        texts = {" ".join(strings_in(cell)) for cell in field.cells}
        is_input = (
            ASSISTANT not in field.roles and 2 * len(texts) > max(2, len(field.cells)) and any(map(_has_words, texts))
        )
        advice = f"to use it, move it into the message's content, reasoning or tool_calls; {_to_ignore(table, name)}"
        problem = f"the key {name!r} is not read, unless the chat template renders it"
        return Finding(problem, advice, is_input or _decides_answers(table, field), sample)
    use = advice_to_read(table, name) if all(isinstance(cell, str) for cell in field.cells) else ""
    is_input = _decides_answers(table, field)
    problem = f"column {name!r} is not read" + (
        ", although the answers to one input differ with it" if is_input else ""
    )
    return Finding(problem, use + _to_ignore(table, name), is_input, sample)


def _lists_tools(cell: Any) -> bool:
    match cell:
        case [{"function": {"name": _, "description": _}} | {"name": _, "description": _, "parameters": _}, *_]:
            return True
    return False


def _has_words(text: str) -> bool:
    return re.search(r"[^\W\d]\s+[^\W\d]", text) is not None or is_media(text) or not text.isascii()


def _decides_answers(table: Table, field: _Field) -> bool:
    """Return whether a few inputs get many answers, which this field tells apart."""
    if len(field.rows) < _FEWEST_RECORDS or table.spec.reads_files or ASSISTANT in field.roles:
        return False
    inputs = [_input(table, row) for row in field.rows]
    answers = [_answer(table, row) for row in field.rows]
    if len(set(inputs)) > _SOME * len(inputs):
        return False
    with_field = [f"{given}\0{cell}" for given, cell in zip(inputs, field.cells, strict=True)]
    return _predictable(inputs, answers) < _NEARLY_ALL <= _predictable(with_field, answers)


def _predictable(inputs: Sequence[str], answers: Sequence[str]) -> float:
    """Return the share of the records that have the most common answer to their input."""
    found = defaultdict[str, Counter[str]](Counter)
    for given, answer in zip(inputs, answers, strict=True):
        found[given][answer] += 1
    return sum(max(each.values()) for each in found.values()) / len(inputs)


def _input(table: Table, row: Row) -> str:
    config = table.config
    others = (*table.unread, *table.answers, config.label_column, config.group_column)
    return "\n".join(
        _text(row.values.get(name), slice(-1 if name == config.messages_column else None))
        for name in table.names
        if name not in others
    )


def _answer(table: Table, row: Row) -> str:
    usual = table.config.messages_column if table.format == MESSAGES else table.config.label_column
    return _text(row.values.get(next(iter(table.answers), usual)), slice(-1, None)).strip()


def _text(cell: Any, turns: slice) -> str:
    """Return a cell as text, or the content of some of its messages."""
    messages = turns_in(cell)
    return "\n".join(str(in_standard_form(turn).get("content")) for turn in messages[turns]) if messages else str(cell)


def _to_ignore(table: Table, *names: str) -> str:
    return f"to go without: {setting('ignore_columns', [*table.config.ignore_columns, *names])}"
