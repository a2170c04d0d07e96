"""The review of all that the model would not get: columns, nested keys, keys of messages, and placeholders.

Each is read, is metadata by its content, or becomes a finding. All functions are pure.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from raflora.common.tasks import Input
from raflora.worker.data.columns.checks import Table, advice_to_read, is_reasoning, repeats, setting
from raflora.worker.data.columns.contents import (
    filled_rows,
    holds_categories,
    holds_input,
    holds_media,
    holds_strings,
    is_filled,
    is_media,
    is_metadata,
    name_words,
    quotes,
    strings_in,
)
from raflora.worker.data.columns.conventions import named_options
from raflora.worker.data.columns.findings import Finding, is_ignored, sample_of, to_ignore
from raflora.worker.data.columns.multiple_choice import choice_findings
from raflora.worker.data.records.conversations import MESSAGES, TEXT
from raflora.worker.data.records.image_records import image_columns
from raflora.worker.data.records.turns import ASSISTANT, in_standard_form, standard_turns, turns_in, unread_keys
from raflora.worker.readers.decoding import decoded, leaves_of
from raflora.worker.readers.documents import is_document
from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.review_status import is_review_status
from raflora.worker.readers.rows import Row, unwrapped
from raflora.worker.readers.split_marks import split_in_cell

_SAMPLE = 200  # cells per field
_REVIEWED = 1000  # records when a worker starts; joining reviews all
_MAX_FIELDS = 1000  # an object's keys may be data
_FEWEST_RECORDS = 10  # from which the answers show what they depend on
_NEARLY_ALL = 0.9
_SOME = 0.1
_TAG = re.compile(r"<[a-z][\w-]*>|\{\{ ?[a-z]\w* ?\}\}|\{[a-z]\w*\}|\[[a-z]\w+\]", re.IGNORECASE)
_GROUNDING_TAGS = ("<bbox>", "<ref-object>")
_MEDIA_TAG = re.compile(r"<(image|video|audio)(_?[0-9]+)?>")
_ORIGIN_WORDS = {"image", "img", "file", "filename", "filepath", "name", "path", "id", "url", "source", "original"}
_LETTER = re.compile(r"\(?([A-Ja-j])[).]?")


@dataclass(frozen=True)
class _Field:
    """An unread column or key, with the first records that fill it."""

    name: str
    rows: list[Row]
    cells: list[Any]
    roles: set[str]  # of the messages that have it; empty for a column


def review(table: Table) -> list[Finding]:
    """Return the findings about a table, after one pass over its records."""
    if table.parts:
        return [finding for part in table.parts for finding in review(part)]
    if not table.rows or not table.has_known_columns or is_document(table.rows[0]):
        return []
    fields, counts, tags = _survey(table)
    sources = {one.name: counts[one.name] for one in fields if not is_metadata(one.name, one.cells)}
    found = [*_placeholders(table, sources, tags), *choice_findings(table)]
    unknown = [one for one in fields if not is_ignored(table, one.name) and not _is_explained(table, one)]
    if options := _options_among(table, [one for one in unknown if not one.roles]):
        found.append(_unread_options(table, options))
    used = (*(one.name for one in options), *(name for name in table.names if name not in table.unread))
    opened = {name.partition(".")[0] for name in used}.union(used)
    columns = [name for name in table.unread if name not in opened and not is_ignored(table, name)]
    media = [name for name in columns if holds_media(table.rows, name) and not _names_the_image(table, name)]
    texts = [name for name in columns if name not in media and _is_input_text(table, name)]
    if texts or media:
        found.append(_unread_content(table, texts=texts, media=media))
    reported = tuple(f"{name}." for name in (*texts, *media, *(one.name for one in options)))
    return found + [_finding(table, one) for one in unknown if not f"{one.name}.".startswith(reported)]


def unread_input(table: Table) -> str:
    """Return what would stop a new site from joining, without quoting a record. A sample of each column is reviewed."""
    sample = table.rows[:: len(table.rows) // _REVIEWED + 1]
    rare = [row for name in table.unread if not filled_rows(sample, name) for row in filled_rows(table.rows, name)]
    findings = review(replace(table, rows=[*sample, *rare]))
    findings = [one for one in findings if one.is_content] or findings  # joining stops at these first
    return "; ".join(str(replace(one, sample="")) for one in findings if one.is_blocking)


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
        for tag in dict.fromkeys(_TAG.findall(text)) if "<" in text or "{" in text or "[" in text else ():
            if f"</{tag[1:]}" not in text and (tag in tags or len(tags) < _MAX_FIELDS or tag in _GROUNDING_TAGS):
                tags[tag] += 1
    return list(fields.values()), counts, tags


def _unread_cells(row: Row, unread: Sequence[str], read: Mapping[str, Any]) -> Iterator[tuple[str, Any, str]]:
    """Yield the name and the value of each unread field, and for a message's its role."""
    for column in unread:
        yield from ((name, cell, "") for name, cell in leaves_of(column, row.values.get(column)))
    for column, cell in read.items():
        for turn in (turn for turn in standard_turns(turns_in(cell)) if len(turn) > 2):
            role = str(turn.get("role"))
            for key, value in unread_keys(turn).items():
                yield from ((name, leaf, role) for name, leaf in leaves_of(f"{column}.{key}", value))


def _placeholders(table: Table, counts: Mapping[str, int], tags: Mapping[str, int]) -> Iterator[Finding]:
    found: dict[str, str] = {}
    for tag, count in tags.items():
        word = tag.strip("<>{}[] ").lower()
        named = (name for name in counts if normalize_name(name).rpartition(".")[2] in (word, f"{word}s", f"{word}es"))
        sources = [name for name in named if count >= _SOME * counts[name]]
        is_medium = _MEDIA_TAG.fullmatch(tag) and count >= _SOME * len(table.rows)
        is_read = tag == "<image>" and table.spec.is_vision_language
        if is_ignored(table, tag) or is_read or (is_medium and _ignores_media(table, word)):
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
    return is_ignored(table, word) or is_ignored(table, f"{word}s")


def _is_every_answer(table: Table, tag: str) -> bool:
    return all(_answer(table, row) == tag for row in table.rows[:_SAMPLE])


def _is_explained(table: Table, field: _Field) -> bool:
    """Return whether the field is read as a nested key, is metadata, or only repeats what is read."""
    name = field.name
    if name == table.config.group_column or (name in table.names and name not in table.unread):
        return True
    if all(split_in_cell(name.rpartition(".")[2], str(cell)) for cell in field.cells):
        return True  # the advice to ignore this column would train on the test records
    rows = [replace(row, values={**row.values, name: cell}) for row, cell in zip(field.rows, field.cells, strict=True)]
    is_status = all(is_review_status(row, name) for row in rows)
    return is_status or is_metadata(name, field.cells) or (not field.roles and repeats(table, name, rows))


def _options_among(table: Table, fields: Sequence[_Field]) -> list[_Field]:
    """Return the fields among whose values the answers choose, by a letter, an index or the value itself."""
    if not table.answers or table.format == MESSAGES or table.config.option_columns:
        return []
    rows = table.rows[:_SAMPLE]
    if named := named_options(table):
        return [_column(table, name) for name in named if name in table.unread]
    answers = [_answer(table, row) for row in rows]
    letters = {found[1].upper() for answer in answers if (found := _LETTER.fullmatch(answer))}
    are_labels = all(_LETTER.fullmatch(answer) or re.fullmatch("[0-9]", answer) for answer in answers)
    if len(set(answers)) < 2 or re.search(r"\bA[).:].*\bB[).:]", _input(table, rows[0]), re.IGNORECASE | re.DOTALL):
        return []
    for one in fields:
        sizes = {len(cell if isinstance(cell, list) else re.split(r"[|;\n]", str(cell))) for cell in one.cells}
        # Numbers are also classes or ratings, beside which a list may be tags.
        fits = min(sizes) >= len(letters) if letters else sizes == {len(set(answers))} and min(sizes) > 2
        if are_labels and fits:
            return [one]
    texts = [one for one in fields if all(isinstance(cell, str) for cell in one.cells) and len(set(one.cells)) > 2]
    if are_labels and 1 < len(letters) <= len(texts):
        return texts
    alike = [one for one in texts if any({*one.cells} & {*other.cells} for other in texts if other is not one)]
    if are_labels and 2 < len(alike) == len(set(answers)):
        return alike
    chosen = [[one.name for one in fields if str(row.values.get(one.name)) == _answer(table, row)] for row in rows]
    names = {name for each in chosen for name in each}
    is_choice = len(names) > 1 and sum(len(each) == 1 for each in chosen) >= _NEARLY_ALL * len(rows)
    return [one for one in fields if one.name in names and is_choice]


def _column(table: Table, name: str) -> _Field:
    rows = filled_rows(table.rows, name)
    return _Field(name, rows, [decoded(row.values[name]) for row in rows], set())


def _unread_options(table: Table, options: Sequence[_Field]) -> Finding:
    names = [one.name for one in options]
    cell = options[0].cells[0]
    rewrite = ", write each cell as a JSON list" if len(names) == 1 and isinstance(cell, str) else ""
    advice = f"to list them after the question{rewrite}: {setting('option_columns', names)}; {to_ignore(table, *names)}"
    problem = f"the answers choose among the options in {', '.join(names)}, which the model would not see"
    return Finding(problem, advice, is_blocking=True, sample=sample_of(cell))


def _names_the_image(table: Table, name: str) -> bool:
    """Return whether the column only records where a file came from, beside a column with its bytes."""
    first = table.rows[0].values
    is_name = isinstance(first.get(name), str)
    if table.spec.is_vision_language:
        cells = [unwrapped(first.get(column)) for column in image_columns(table.config)]
        is_origin = name_words(name) <= _ORIGIN_WORDS | name_words(table.config.image_column)  # unlike "lateral_path"
        return is_name and is_origin and any(isinstance(cell, bytes | Mapping) for cell in cells)
    return table.spec.reads_files and is_name and not isinstance(first.get(table.required[0]), str)


def _is_input_text(table: Table, name: str) -> bool:
    """Return whether a column holds text that is neither metadata nor a category that the answers do not follow."""
    field = _column(table, name)
    if is_reasoning(table, name) or not holds_input(field.rows, name, has_classes=table.spec.has_head):
        return False
    if holds_categories(field.rows, name):
        answers = [_answer(table, row) for row in field.rows]
        if not _tells_apart(field, [""] * len(answers), answers):
            return False
    return not _is_explained(table, field)


def _unread_content(table: Table, *, texts: Sequence[str], media: Sequence[str]) -> Finding:
    found = [f"{_columns_hold(texts)} text that the model would not see"] if texts else []
    if media:
        takes = {Input.IMAGE: "one image per record", Input.AUDIO: "one recording"}.get(table.spec.input, "only text")
        if table.spec.is_vision_language:
            takes = f"only the images in {table.config.image_column!r} (data.image_column), which may be a list"
        found.append(f"{_columns_hold(media)} images, sound or video, but the task {table.task} reads {takes}")
    use = "" if media or not holds_strings(table.rows, texts[0]) else advice_to_read(table, texts[0])
    fields = [_column(table, name) for name in (*texts, *media)]
    sample = " and ".join(f"{sample_of(one.cells[0])} in {one.name!r} ({one.rows[0].where})" for one in fields)
    advice = use + to_ignore(table, *texts, *media)
    return Finding(", and ".join(found), advice, is_blocking=True, sample=sample, is_content=True)


def _columns_hold(names: Sequence[str]) -> str:
    listed = " and ".join(map(repr, names))
    return f"columns {listed} hold" if len(names) > 1 else f"column {listed} holds"


def _finding(table: Table, field: _Field) -> Finding:
    name = field.name
    sample = sample_of(field.cells[0])
    if table.spec.is_language_model and all(map(_lists_tools, field.cells)):
        advice = f"move them into a column `tools`; {to_ignore(table, name)}"
        return Finding(f"the tools in {name!r} are not read", advice, "tools" not in table.names, sample)
    is_mask = _masks_turns(table, field)
    if is_mask or (ASSISTANT in field.roles and all(cell in (0, 1) for cell in field.cells)):
        advice = f"to exclude an answer, give its message the key `weight` with 0; {to_ignore(table, name)}"
        return Finding(f"{name!r} is not read, so every answer is trained whatever its flag", advice, is_mask, sample)
    if field.roles:
        texts = {" ".join(strings_in(cell)) for cell in field.cells}
        is_input = (
            ASSISTANT not in field.roles and 2 * len(texts) > max(2, len(field.cells)) and any(map(_has_words, texts))
        )
        advice = f"to use it, move it into the message's content, reasoning or tool_calls; {to_ignore(table, name)}"
        problem = f"the key {name!r} is not read, unless the chat template renders it"
        return Finding(problem, advice, is_input or _decides_answers(table, field), sample)
    use = advice_to_read(table, name) if all(isinstance(cell, str) for cell in field.cells) else ""
    is_input = _decides_answers(table, field)
    problem = f"column {name!r} is not read" + (
        ", although the answers to one input differ with it" if is_input else ""
    )
    return Finding(problem, use + to_ignore(table, name), is_input, sample)


def _masks_turns(table: Table, field: _Field) -> bool:
    """Return whether a column has a flag per message, which is set for some of the answers and for nothing else."""
    flags = set[tuple[bool, bool]]()
    for row, cell in zip(field.rows, field.cells, strict=True):
        turns = standard_turns(turns_in(row.values.get(table.config.messages_column)))
        if not isinstance(cell, list) or len(cell) != len(turns) or any(flag not in (0, 1) for flag in cell):
            return False
        flags.update((turn.get("role") == ASSISTANT, bool(flag)) for turn, flag in zip(turns, cell, strict=True))
    return flags == {(False, False), (True, False), (True, True)}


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
    values = list(map(str, field.cells))
    # A value at the end of an answer is its result, which a dataset may repeat in a column.
    num_quoted = sum(
        quotes(answer, value) and not quotes(given, value) and not answer.rstrip(" .$}").endswith(value)
        for given, value, answer in zip(inputs, values, answers, strict=True)
    )
    if num_quoted >= _NEARLY_ALL * len(values) and len(set(values)) > _SOME * len(values):
        return len({re.sub("[0-9]+", "", given) for given in inputs}) <= _SOME * len(inputs)
    # Any score or ID tells all records apart, so numbers count only if they repeat.
    are_unique = 2 * len(set(zip(inputs, values, strict=True))) > len(values)
    if len(set(inputs)) > _SOME * len(inputs) or (are_unique and all(re.search("[0-9]", each) for each in values)):
        return False
    return _tells_apart(field, inputs, answers)


def _tells_apart(field: _Field, inputs: Sequence[str], answers: Sequence[str]) -> bool:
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
