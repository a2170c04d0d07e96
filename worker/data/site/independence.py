"""Checks that no record decides how another is read, which a privacy budget would not cover.

Without a budget, a file's conventions are inferred from all of its records. With one, the settings must give the same
result by themselves, or the worker stops and names the setting.
"""

from collections.abc import Collection, Sequence

from raflora.common.tasks import Target
from raflora.worker.data.columns.checks import CAUSAL_LM, Table, mapped_table, setting
from raflora.worker.data.columns.label_map import label_map_for, with_mapped_labels
from raflora.worker.data.hold_out import row_fingerprints
from raflora.worker.data.records.conversations import format_of
from raflora.worker.data.records.targets import number_texts, readings_of
from raflora.worker.readers.review_status import is_rejected_in
from raflora.worker.readers.rows import DataError, Row, by_file

_WHY = "With a privacy budget, no record may decide how others are read"


def check_independent(table: Table, content_columns: Collection[str]) -> None:
    """Raise DataError if any record is read differently because of another. `content_columns` hold no review status."""
    if table.config.max_examples is not None:
        raise DataError(
            "data.max_examples: in a sample, one record displaces another, which no noise covers; remove it"
        )
    _check_review_status(table.rows, content_columns)
    if table.spec.target is Target.LABEL_SET:
        _check_label_conventions(table)
    elif table.spec.target is Target.NUMBER:
        _check_decimal_separator(table)
    elif table.task == CAUSAL_LM:
        for rows in by_file(table.rows):
            _check_one_form(rows, row_fingerprints(rows, lambda row: format_of(row, table.config)), "data.format")
    elif table.spec.target is Target.PREFERENCE:
        _check_one_form(table.rows, [_form_of_pair(row, table) for row in table.rows], "")


def _check_review_status(rows: Sequence[Row], content_columns: Collection[str]) -> None:
    """A column counts as a review status only if most of its cells are one."""
    for row in rows:
        for column in row.values:
            if column not in content_columns and is_rejected_in(row, column):
                raise DataError(
                    f"{row.where}: column {column!r} rejects this record, but many of its cells are no review status. "
                    f"{_WHY}; remove the rejected records, or rename the column"
                )


def _check_label_conventions(table: Table) -> None:
    config = table.config
    fixed = label_map_for(table.task, table.labels, (), config)  # what holds whatever the records are
    explicit = config.model_copy(update={"label_map": fixed})
    for row, inferred in zip(table.rows, mapped_table(table).rows, strict=True):
        if with_mapped_labels(row, table.labels, explicit) != inferred:
            entries = label_map_for(table.task, table.labels, table.rows, config)
            raise DataError(
                f"{row.where}: what this record's labels mean follows from other records. {_WHY}; if the file's "
                f"convention is this one, state it: {setting('label_map', entries)}"
            )


def _check_decimal_separator(table: Table) -> None:
    column = table.config.label_column
    cells = number_texts(table.rows, column)
    unclear = sorted(cell for cell in cells if len(set(readings_of(cell).values())) > 1)
    if table.config.decimal_separator is None and unclear and any("," in cell for cell in cells):
        raise DataError(
            f"column {column!r}: the value of {unclear[0]!r} follows from other records. {_WHY}; state the decimal "
            f"separator: {setting('decimal_separator', ',')} or {setting('decimal_separator', '.')}"
        )


def _form_of_pair(row: Row, table: Table) -> str:
    """Return what decides whether a preference pair goes through the chat template."""
    if table.config.prompt_column in row.values:
        return "a prompt and two responses"
    chosen = row.values.get(table.config.chosen_column)
    if isinstance(chosen, str) and not chosen.lstrip().startswith("["):
        return "two dialogues" if chosen.lstrip().startswith(("Human:", "Assistant:")) else "two whole texts"
    return "two conversations"


def _check_one_form(rows: Sequence[Row], forms: Sequence[str | None], key: str) -> None:
    """Records are read in the form of the first one."""
    for row, form in zip(rows, forms, strict=True):
        if form and forms[0] and form != forms[0]:
            advice = f"set {key}" if key else "write all records in one form"
            raise DataError(f"{row.where}: holds {form}, but the first record holds {forms[0]}. {_WHY}; {advice}")
