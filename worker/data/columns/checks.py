"""Checks of [data] against the records: which columns are read, classes that would be swapped, and empty cells.

All functions are pure. unread.py judges the columns that are not read.
"""

import json
import shlex
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property

from raflora.common.tasks import Input, Target, TaskSpec, task_spec
from raflora.worker.config import DataConfig
from raflora.worker.data.columns.contents import (
    column_names,
    filled_rows,
    holds_input,
    lists_option,
    name_words,
    names_answer,
    names_reasoning,
    strings_in,
)
from raflora.worker.data.columns.label_map import label_map_for, with_mapped_labels
from raflora.worker.data.records.accepted_answers import ACCEPTED, listed_answers
from raflora.worker.data.records.conversations import (
    MESSAGES,
    PROMPT_RESPONSE,
    TEXT,
    columns_not_read,
    format_of,
    side_columns_read,
)
from raflora.worker.data.records.image_records import image_columns, record_format
from raflora.worker.data.records.labels import Labels
from raflora.worker.data.records.one_hot import class_columns, indicator_columns, is_unknown, is_unmarked, mark_in
from raflora.worker.data.records.targets import LabelSetReader
from raflora.worker.readers.decoding import decoded
from raflora.worker.readers.layouts import CONTEXT_NAMES, PROMPT_NAMES, layout_of
from raflora.worker.readers.rows import DataError, Row, by_file, is_null

TEXTS = "sequence-classification"
CAUSAL_LM = "causal-lm"
ENTITIES = "token-classification"
_SAMPLE = 1000  # records from which the format is inferred


@dataclass(frozen=True)
class Table:
    """Records, with the federation's task and the site's settings under which they are read."""

    task: str
    labels: Sequence[str]
    rows: Sequence[Row]
    config: DataConfig

    @property
    def spec(self) -> TaskSpec:
        """The description of the task."""
        return task_spec(self.task)

    @cached_property
    def names(self) -> tuple[str, ...]:
        """The columns of all records."""
        return column_names(self.rows)

    @cached_property
    def format(self) -> str:
        """The format of most of a language model's records, or "" if none has one."""
        found = Counter[str]()
        if self.spec.is_vision_language:
            found.update(record_format(row, self.config) for row in self.rows[:_SAMPLE])
        for row in self.rows[:_SAMPLE] if self.task == CAUSAL_LM else ():
            with suppress(DataError):
                found[format_of(row, self.config)] += 1
        return found.most_common(1)[0][0] if found else ""

    @cached_property
    def parts(self) -> tuple[Table, ...]:
        """A table for each format, if the files of a language model differ in it. Otherwise it is empty."""
        files = by_file(self.rows) if self.task == CAUSAL_LM else []
        formats: dict[str, list[Row]] = {}
        for rows in files if files[1:] else ():
            formats.setdefault(replace(self, rows=rows).format, []).extend(rows)
        return tuple(replace(self, rows=rows) for rows in formats.values()) if len(formats) > 1 else ()

    @property
    def has_classes(self) -> bool:
        """Whether each record has one class."""
        return self.spec.target is Target.CLASS

    @property
    def has_known_columns(self) -> bool:
        """Whether `unread` is known. Features stand for the other columns, and a custom script reads its own."""
        return bool(self.spec.processor and (self.spec.has_head or self.spec.columns or self.format))

    @cached_property
    def answers(self) -> tuple[str, ...]:
        """The columns with the texts that a model learns to write after a prompt."""
        config = self.config
        if self.spec.input is not Input.PROMPT or self.format in (MESSAGES, TEXT):
            return ()
        is_pair = self.spec.target is Target.PREFERENCE
        return (config.chosen_column, config.rejected_column) if is_pair else (config.response_column,)

    @cached_property
    def required(self) -> tuple[str, ...]:
        """The columns that every record must fill."""
        config = self.config
        if self.spec.is_vision_language:  # a table with questions may have records without an image
            answer = config.choices_column if config.choices_column in self.names else config.response_column
            needs_image = {config.prompt_column, *image_columns(config)} & {*self.names} == {config.image_column}
            of_table = (config.image_column, answer) if needs_image else (answer,)
            return (config.messages_column,) if self.format == MESSAGES else of_table
        if self.task == CAUSAL_LM and self.format == PROMPT_RESPONSE:
            has_choices = config.choices_column in self.names
            return (config.prompt_column,) if has_choices else (config.prompt_column, config.response_column)
        if self.task == CAUSAL_LM:
            return (config.messages_column if self.format == MESSAGES else config.text_column,) if self.format else ()
        if self.task == ENTITIES:
            has_tags = config.tags_column in self.names
            if has_tags and config.spans_column in self.names:
                return ()  # each record may use either form
            return (config.tokens_column, config.tags_column) if has_tags else (config.text_column,)
        if not self.spec.has_head:
            keys = list(self.spec.columns)
            if self.spec.target is Target.PREFERENCE and config.prompt_column not in self.names:
                keys.remove("prompt_column")  # each response may be a whole conversation
            return tuple(getattr(config, key) for key in keys)
        pair = config.text_pair_column if self.spec.input is Input.TEXT else None
        label = None if config.one_hot else config.label_column
        return tuple(name for name in (getattr(config, self.spec.input.value), pair, label) if name is not None)

    @cached_property
    def unread(self) -> tuple[str, ...]:
        """The columns that neither reach the model nor group the records."""
        if self.parts:
            return tuple(dict.fromkeys(name for part in self.parts for name in part.unread))
        config = self.config
        read = {*self.required, config.group_column, config.split_column}
        if self.spec.is_vision_language:
            read |= {*image_columns(config)}
        if self.format:
            everything = Row("", self.rows[0].folder, dict.fromkeys(self.names))
            read |= {*self.names} - {*columns_not_read(everything, config, self.format)}
            if self.format == PROMPT_RESPONSE and config.choices_column not in self.names:
                read -= {config.answer_column} - {*self.required, config.context_column}
        elif self.task == ENTITIES:
            read |= {config.text_column, config.tokens_column, config.tags_column, config.spans_column}
        elif self.spec.input is Input.PROMPT:
            read |= {config.context_column, "system" if self.spec.target is Target.PREFERENCE else None}
            read |= {*config.option_columns}
        elif config.one_hot:
            read |= class_columns(self.names, tuple(self.labels)).keys()
        if self.format in (MESSAGES, PROMPT_RESPONSE) or self.spec.target is Target.PREFERENCE:
            read |= side_columns_read(self.rows, config)
        return tuple(name for name in self.names if name not in read)


def check_class_order(table: Table) -> None:
    """Raise DataError if the label column marks one class with 1, which as a class index means another class."""
    column = table.config.label_column
    classes = Labels(table.labels)
    if not table.has_classes or table.config.one_hot or classes.named_by("1", may_be_place=False) is not None:
        return
    rows = table.rows[:_SAMPLE]
    marked = indicator_columns(rows, [column], table.labels).get(column)
    cells = {str(row.values.get(column)) for row in rows}
    if marked is None or any(classes.named_by(cell, may_be_place=False) is not None for cell in cells):
        return
    if (marked, len(table.labels)) != (1, 2) and {classes.named_by(cell) for cell in cells} <= {0, 1}:
        raise DataError(
            f"data.label_column: column {column!r} marks the class {table.labels[marked]!r} with 1 and 0, but as class "
            f"indices these mean {table.labels[1]!r} and {table.labels[0]!r}; to read the columns that are named after "
            f"classes: {setting('one_hot', True)}"
        )


def mapped_table(table: Table) -> Table:
    """Return the table with its labels replaced according to `data.label_map` and its own conventions."""
    label_map = label_map_for(table.task, table.labels, table.rows, table.config)
    config = table.config.model_copy(update={"label_map": label_map})
    return replace(table, rows=[with_mapped_labels(row, table.labels, config) for row in table.rows])


def _empty_as_absent(table: Table) -> str:
    """Return a message that counts the empty cells that mean "absent" although the table writes 0 too, or else ""."""
    if table.spec.target is not Target.LABEL_SET or not table.config.one_hot:
        return ""
    names = class_columns(table.names, tuple(table.labels))
    cells = [(name, row.values.get(name)) for row in table.rows for name in names]
    empty = Counter(name for name, cell in cells if is_null(cell) and not is_unknown(cell))
    if not (empty and any(mark_in(cell) is False and not is_null(cell, may_lack=True) for _, cell in cells)):
        return ""
    listed = ", ".join(f"{count} in {name}" for name, count in empty.items())
    return f'empty cells are read as 0 ({listed}); confirm it with data.label_map = ["=0"], or mask them with ["=NA"]'


def known_records(table: Table) -> tuple[list[Row], str]:
    """Return the records that have a known label, and a message that counts the unknown labels, or else "".

    Raises DataError if no label is known.
    """
    if table.spec.target is not Target.LABEL_SET:
        return list(table.rows), ""
    unknown = list(map(LabelSetReader(table.labels, table.config).unknown, table.rows))
    kept = [row for row, each in zip(table.rows, unknown, strict=True) if len(each) < len(table.labels)]
    counts = Counter(table.labels[index] for each in unknown if len(each) < len(table.labels) for index in each)
    written = ", ".join(sorted({spelling for each in unknown for spelling in each.values()}))
    if table.rows and not kept:
        raise DataError(f"{table.rows[0].where} and all following records: every label is a missing value ({written})")
    found = [f"{name} is masked in {count}" for name, count in counts.items()]
    found += [f"all are unknown in {left_out}, which are left out"] if (left_out := len(unknown) - len(kept)) else []
    advice = "data.label_map can give such a value, or an empty cell, another meaning"
    masked = f"missing values ({written}) among the labels of {len(unknown)} records: {', '.join(found)}; {advice}"
    return kept, "; ".join(filter(None, (written and masked, _empty_as_absent(table))))


def filled_records(table: Table) -> list[Row]:
    """Return the records that fill every required column. Raises DataError for another, unless `data.skip_empty`.

    A column that no record has is a wrong setting rather than an empty cell, and is reported when it is read.
    """
    if not table.parts:
        return _filled_records(table)
    kept = {id(row) for part in table.parts if part.format for row in _filled_records(part)}
    if (unknown := next((part for part in table.parts if not part.format), None)) and not table.config.skip_empty:
        raise DataError(_other_columns(unknown.rows, table.required))
    return [row for row in table.rows if id(row) in kept]


def _filled_records(table: Table) -> list[Row]:
    config = table.config
    classes = Labels(table.labels)
    required = [name for name in table.required if name in table.names]
    rows = table.rows
    if table.spec.target is Target.LABEL_SET:  # a record may have no label
        required = [name for name in required if name != config.label_column]
    skips_unanswered = config.skip_empty and config.answer_form == ACCEPTED
    skips_unmarked = config.skip_empty and config.one_hot and table.has_classes

    def empty_column(row: Row) -> str | None:
        for name in required:
            cell = row.values.get(name)
            if skips_unanswered and name == config.response_column and isinstance(decoded(cell), list | dict):
                cell = listed_answers(cell) or None
            is_class = name == config.label_column and isinstance(cell, str) and classes.named_by(cell) is not None
            if is_null(cell) and not is_class:  # a class may be called "NULL"
                return name
        return None

    kept = [
        row for row in rows if empty_column(row) is None and not (skips_unmarked and is_unmarked(row, table.labels))
    ]
    if len(kept) == len(rows) or (kept and config.skip_empty):
        return kept
    row, name = next(((row, name) for row in table.rows if (name := empty_column(row))), (table.rows[0], ""))
    if not name:
        raise DataError(f"{row.where} and all following records: no column that is named after a class is marked")
    own = [each for each in rows if each.origin == row.origin]
    if name not in column_names(own):
        raise DataError(_other_columns(own, required))
    if table.task == CAUSAL_LM and name not in row.values and layout_of(tuple(row.values)).is_known:
        raise DataError(
            f"{row.where}: the records of this file differ in layout; give each layout a file in one folder"
        )
    why = row.why_missing(name) if name in row.values else "is missing from this record; add it or remove the record"
    count = f"{len(table.rows) - len(kept)} of {len(table.rows)}"
    skip = f", or skip and count such records ({count}): {setting('skip_empty', True)}" if kept else ""
    raise DataError(f"{row.where}: column {name!r} {why}{skip}")


def _other_columns(rows: Sequence[Row], required: Sequence[str]) -> str:
    own = by_file(rows)[0]
    return (
        f"{own[0].origin or own[0].where}: has the columns {', '.join(column_names(own))}, but other files have "
        f"{', '.join(required)}; give them the same names, or leave out all records of this file with data.exclude"
    )


def setting(key: str, value: str | bool | Sequence[str]) -> str:
    """Return the flag that sets a key of [data], quoted for a shell."""
    is_word = isinstance(value, str) and value.isidentifier() and value not in ("true", "false", "inf", "nan")
    return f"--set {shlex.quote(f'data.{key}={value if is_word else json.dumps(value, ensure_ascii=False)}')}"


def repeats(table: Table, name: str, rows: Sequence[Row]) -> bool:
    """Return whether a column adds nothing: it is a part of the columns that are read, or is put together from them."""
    read = [each for each in table.names if each not in table.unread and each != table.config.group_column]
    classes = Labels(table.labels)

    def is_repeated(row: Row) -> bool:
        if any(row.values[name] == row.values.get(each) for each in read):
            return True
        own = " ".join([*strings_in(decoded(row.values[name]))] or [str(row.values[name])]).strip()
        others = [text.strip() for each in read for text in strings_in(decoded(row.values.get(each))) if text.strip()]
        is_rendering = table.spec.is_language_model and len(others) > 1 and all(text in own for text in others[-2:])
        is_part = table.format in (MESSAGES, TEXT) and any(own in text for text in others)
        is_part = is_part or any(lists_option(text, own) for text in others)
        return own in others or is_rendering or is_part or classes.named_by(own, may_be_place=False) is not None

    return all(map(is_repeated, rows))


def is_reasoning(table: Table, name: str) -> bool:
    """Return whether a column leads to the answer, so that the model lacks no input without it."""
    return table.spec.input is Input.PROMPT and table.format != TEXT and names_reasoning(name)


def _concludes_with_answer(table: Table, name: str) -> bool:
    rows = filled_rows(table.rows, name)
    pairs = [(str(row.values[name]), str(row.values.get(table.config.response_column))) for row in rows]
    return 2 * sum(text.rstrip(" .!$}\n").endswith(answer.rstrip(".")) for text, answer in pairs) > len(pairs)


def advice_to_read(table: Table, name: str) -> str:
    """Return the roles that an unread column of text can have, the likeliest first, each followed by "; "."""
    may_reason = table.format in (MESSAGES, PROMPT_RESPONSE) and table.config.reasoning_column is None
    as_reasoning = f"to train {name!r} as the reasoning before the answer: {setting('reasoning_column', name)}; "
    as_answer = f"to train it as the answer: {setting('response_column', name)}; " if len(table.answers) == 1 else ""
    if is_reasoning(table, name):
        return as_reasoning * may_reason + as_answer
    if table.answers and (names_answer(name) or _may_be_missing_answer(table, name)):
        return f"to read {name!r} as the answer: {setting('response_column', name)}; " if as_answer else ""
    if may_reason and _concludes_with_answer(table, name):
        return as_reasoning + as_answer
    return _advice_as_input(table, name) + as_reasoning * (
        may_reason and holds_input(table.rows, name, has_classes=False)
    )


def pair_advice(table: Table, one: str, other: str) -> str:
    """Return how to train one column as the response to another.

    Unless a name tells which is which, that is both directions, first the one in which the file has the columns.
    """
    first, second = sorted((one, other), key=table.names.index)
    directions = [(first, second), (second, first)]
    named = [(a, b) for a, b in directions if _names_input(a) or names_answer(b) or names_reasoning(b)]
    return "; or ".join(
        f"to train {response!r} as the response to {prompt!r}: "
        f"{setting('prompt_column', prompt)} {setting('response_column', response)}"
        for prompt, response in named or directions
    )


def _names_input(name: str) -> bool:
    return not name_words(name).isdisjoint((*PROMPT_NAMES, *CONTEXT_NAMES))


def _may_be_missing_answer(table: Table, name: str) -> bool:
    """Return whether records to predict have a prompt but no answer, and the column is not named as a context."""
    config = table.config
    is_open = config.prompt_column in table.names and config.choices_column not in table.names
    return is_open and not filled_rows(table.rows, table.answers[0]) and name_words(name).isdisjoint(CONTEXT_NAMES)


def _advice_as_input(table: Table, first: str) -> str:
    config = table.config
    if table.spec.input is Input.TEXT and table.task != ENTITIES and config.text_pair_column is None:
        flags = f"{setting('text_column', config.text_column)} {setting('text_pair_column', first)}"
        use = f"to read {first!r} after {config.text_column!r}: {flags}"
    elif table.format in (MESSAGES, PROMPT_RESPONSE) and "system" in name_words(first):
        use = "to read it as the system prompt, rename it to `system`"
    elif table.spec.is_vision_language and table.format != MESSAGES and config.prompt_column not in table.names:
        use = f"to read {first!r} as the question: {setting('prompt_column', first)}"
    elif (table.format == PROMPT_RESPONSE or "prompt_column" in table.spec.columns) and config.context_column is None:
        use = f"to append {first!r} to the prompt: {setting('context_column', first)}"
    elif table.format == TEXT:
        use = pair_advice(table, config.text_column, first)
    else:
        can_merge = not table.spec.reads_files and table.task != ENTITIES
        return "to use the text, merge it into a column that is read; " if can_merge else ""
    return f"{use}; "
