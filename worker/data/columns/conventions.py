"""The settings that follow from whole columns, where one cell could mean two things. All functions are pure.

Joining writes them into the site's file, so that afterwards no record decides how another is read.
"""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from string import ascii_lowercase, digits
from typing import Any

from raflora.common.tasks import Input, Target
from raflora.worker.data.columns.checks import Table, setting
from raflora.worker.data.columns.contents import filled_rows, lists_option, quotes, strings_in
from raflora.worker.data.hold_out import row_fingerprints
from raflora.worker.data.records.accepted_answers import LIST_ADVICE, listed_answers
from raflora.worker.data.records.answers import choices_of, has_two_meanings, options_in
from raflora.worker.data.records.conversations import MESSAGES, TEXT
from raflora.worker.data.records.turns import ASSISTANT, THOUGHTS, Message, turns_in
from raflora.worker.readers.decoding import decoded, is_serialized, without_nulls
from raflora.worker.readers.person_ids import bare_name
from raflora.worker.readers.reading import kind_of
from raflora.worker.readers.rows import DataError, Row, is_null, unwrapped

_OPTION = re.compile(r"(answer)?(op|opt|option|choice|ending|alternative)s?")
_LABEL = re.compile(r"\b[A-Z0-9]\b")
_SAMPLE = 1000
_NEARLY_ALL = 0.9


def conventions_of(table: Table) -> dict[str, Any]:
    """Return the keys of [data] that the records call for, unless the site has set them."""
    serialized = _json_columns(table)
    found: dict[str, Any] = {"json_columns": serialized}
    if table.spec.input is Input.PROMPT and table.format != TEXT:
        found["option_columns"] = named_options(table)
        found["answer_form"] = _form_of_choices(table) or _form_of_lists(table, serialized)
        found["enable_thinking"] = table.spec.is_language_model and _has_reasoning(table)
    return {key: value for key, value in found.items() if value and key not in table.config.model_fields_set}


def named_options(table: Table) -> tuple[str, ...]:
    """Return the unread columns named as options, if the answers refer to them and the question lacks them."""
    config = table.config
    names = [name for name in table.unread if name not in config.ignore_columns]
    answers = {str(row.values.get(config.response_column)) for row in table.rows[:_SAMPLE]}
    if config.choices_column in table.names and (config.option_columns or answers <= {*ascii_lowercase.upper()}):
        names.append(config.choices_column)
    candidates = [*_series_in(names), *((name,) for name in names if _OPTION.fullmatch(bare_name(name)))]
    for columns in candidates if table.format != MESSAGES else ():
        listed = [(row, options_in(row, columns)) for row in filled_rows(table.rows, columns[0])]
        are_missing = any(len(own) > 1 and not _are_listed(row, own, config.prompt_column) for row, own in listed)
        if are_missing and (config.option_columns or _are_chosen_from(table, columns, listed)):
            return columns
    return ()


def ambiguous_answer(table: Table) -> str:
    """Return a message about the first answer that could mean two of its choices, or else ""."""
    config = table.config
    if config.choices_column not in table.names or not table.answers or config.answer_form in ("index", "text"):
        return ""
    for row in table.rows:
        if is_null(row.values.get(config.response_column)) and has_two_meanings(row, config):
            return (
                f"{row.where}: column {config.answer_column!r} holds {row[config.answer_column]!r}, which is the text "
                f"of one choice and the index of another; say which with {setting('answer_form', 'index')} or "
                f"{setting('answer_form', 'text')}"
            )
    return ""


def ambiguous_list(table: Table) -> str:
    """Return a message about the first answer that may list accepted answers or be meant as JSON, or else ""."""
    name = table.config.response_column
    for row in table.rows if name in table.answers and not table.config.answer_form else ():
        cell = decoded(row.values.get(name))
        if (answers := listed_answers(cell)) and not isinstance(unwrapped(cell), str):
            return f"{row.where}: column {name!r} lists {len(answers)} text(s); {LIST_ADVICE}"
    return ""


def check_null_fields(table: Table) -> None:
    """Raise DataError for an answer in Parquet with a null field, which the record may never have had."""
    if table.config.answer_form:
        return
    for name in table.answers:
        for row in table.rows:
            cell = row.values.get(name)
            has_nulls = isinstance(cell, list | Mapping) and without_nulls(cell) != cell and not turns_in(cell)
            if has_nulls and kind_of(row.where.rpartition(", ")[0]) in (".parquet", ".arrow"):
                raise DataError(
                    f"{row.where}: column {name!r} has a null field, as this format writes any field that only other "
                    f"records have; drop such fields with {setting('answer_form', 'json-without-nulls')}, or train "
                    f"them with {setting('answer_form', 'json')}"
                )


def _series_in(names: Sequence[str]) -> list[tuple[str, ...]]:
    """Return the series such as A, B, C or option_1, option_2."""
    by_start = defaultdict[str, list[str]](list)
    for name in sorted(names, key=bare_name):
        by_start[bare_name(name)[:-1]].append(name)
    found = []
    for start, series in by_start.items():
        ends = "".join(bare_name(name)[-1:] for name in series)
        is_lettered = ascii_lowercase.startswith(ends) and (start in ("", "answer") or _OPTION.fullmatch(start))
        if len(ends) > 1 and (is_lettered or (ends in digits and _OPTION.fullmatch(start))):
            found.append(tuple(series))
    return found


def _are_chosen_from(table: Table, columns: Sequence[str], listed: Sequence[tuple[Row, Mapping[str, str]]]) -> bool:
    """Return whether nearly all answers have an option's label, number or text. Records to predict may have none."""
    may_be_drafts = bare_name(columns[0])[:-1] == "answer"  # such as those of two annotators

    def refers(answer: str, options: Mapping[str, str]) -> bool:
        labels = {*options, *map(str, range(len(options) + 1))}
        has_label = answer.upper().removesuffix(".0") in labels or not options.keys().isdisjoint(_LABEL.findall(answer))
        return has_label or (not may_be_drafts and any(quotes(answer, text) for text in options.values()))

    cells = [(row.values.get(name), options) for row, options in listed for name in table.answers[:1]]
    found = [refers(str(cell).strip(), options) for cell, options in cells if not is_null(cell)]
    return sum(found) >= _NEARLY_ALL * len(found)


def _are_listed(row: Row, options: Mapping[str, str], column: str) -> bool:
    question = " ".join(strings_in(decoded(row.values.get(column))))
    return all(lists_option(question, text) for text in options.values())


def _json_columns(table: Table) -> tuple[str, ...]:
    """Return the columns of text that a program has serialized. JSON in a layout of its own is trained as written."""
    config = table.config
    inputs = (config.text_column, config.text_pair_column, config.prompt_column, config.context_column)
    numbers = (config.image_column, config.feature_column) if table.spec.has_head else ()
    found = []
    for name in table.names:
        if name in table.unread or name not in (*inputs, *numbers, *table.answers):
            continue
        cells = [cell for row in table.rows if not is_null(cell := row.values.get(name))]
        takes_turns = name == config.prompt_column and table.spec.is_language_model
        are_readable = (isinstance(unwrapped(decoded(each)), str) or (takes_turns and turns_in(each)) for each in cells)
        structured = [each for each in cells if decoded(each) is not each]  # others may be a text such as "none"
        is_written = 2 * len(structured) >= len(cells) > 0 and all(map(is_serialized, structured))
        if is_written and (name not in inputs or all(are_readable)):
            found.append(name)
    return tuple(found)


def _form_of_choices(table: Table) -> str:
    """Return the only form that fits every answer, if an answer would otherwise be refused or misread."""

    def fits(form: str | None) -> bool:
        config = table.config.model_copy(update={"answer_form": form})
        return None not in row_fingerprints(rows, lambda row: choices_of(row, config))

    config = table.config
    rows = [row for row in table.rows if not is_null(row.values.get(config.answer_column))]
    if config.choices_column not in table.names:
        return ""
    fitting = [form for form in ("index", "text") if fits(form)]
    if len(fitting) != 1:
        return ""
    stated = config.model_copy(update={"answer_form": fitting[0]})
    is_needed = (
        ambiguous_answer(table)
        or not fits(None)
        or any(choices_of(row, stated) != choices_of(row, config) for row in rows)
    )
    return fitting[0] if is_needed else ""


def _form_of_lists(table: Table, serialized: Sequence[str]) -> str:
    """Lists of texts are JSON, unless each only wraps one text."""
    for name in table.answers:
        for row in table.rows:
            cell = decoded(row.values.get(name)) if name in serialized else row.values.get(name)
            if isinstance(cell, Mapping) and list(cell) in (["text"], ["choices"]):
                (cell,) = cell.values()
            if isinstance(cell, list) and len(cell) != 1 and all(isinstance(each, str) for each in cell):
                return "json"
    return ""


def _has_reasoning(table: Table) -> bool:
    config = table.config
    columns = (
        (config.chosen_column,) if table.spec.target is Target.PREFERENCE else (config.messages_column, *table.answers)
    )

    def reasons(row: Row) -> bool:
        cells = [row.values.get(name) for name in columns]
        turns = [turn for cell in cells for turn in turns_in(cell)[-1:] or [{"content": cell}]]
        beside = [row.values.get(config.reasoning_column or ""), *(turn.get(key) for turn in turns for key in THOUGHTS)]
        inline = (Message(ASSISTANT, text).split_content()[0] for text in strings_in(turns, depth=4))
        return not all(map(is_null, beside)) or any(inline)

    return sum(map(reasons, table.rows)) > _NEARLY_ALL * len(table.rows)
