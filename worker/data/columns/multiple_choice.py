"""The review of options that are read: whether the model sees them, and whether the answers fit their labels."""

import re
from collections.abc import Iterator

from raflora.worker.data.columns.checks import Table, setting
from raflora.worker.data.columns.contents import filled_rows
from raflora.worker.data.columns.findings import Finding, is_ignored, to_ignore
from raflora.worker.data.records.answers import options_in
from raflora.worker.readers.decoding import decoded
from raflora.worker.readers.rows import is_null

_FEWEST_ANSWERS = 30  # among which the first of four choices is nearly certain to be right once
_REFERS_TO_OPTIONS = re.compile(r"\bof (the following|these)\b", re.IGNORECASE)


def choice_findings(table: Table) -> Iterator[Finding]:
    """Yield the findings about `data.choices_column` and `data.option_columns`."""
    column = table.config.choices_column
    if table.answers and column in table.names and column not in table.unread:
        yield from _counted_from_one(table)
        yield from _unseen_choices(table)
    if table.answers and table.config.option_columns:
        yield from _other_labels(table)


def _counted_from_one(table: Table) -> Iterator[Finding]:
    config = table.config
    rows = [row for row in table.rows if is_null(row.values.get(config.response_column))]
    answers = {str(row.values.get(config.answer_column)).strip().removesuffix(".0") for row in rows}
    if config.answer_form or len(rows) < _FEWEST_ANSWERS or not {"1", "2"} <= answers <= {*"123456789"}:
        return
    cells = ((decoded(row.values.get(config.choices_column)), row[config.answer_column]) for row in rows)
    if any(isinstance(choices, list) and answer not in choices for choices, answer in cells):
        yield Finding(
            f"none of the {len(rows):,} answers in {config.answer_column!r} is 0, which stands for the first choice",
            f"if they count from 1, subtract 1 or write letters; if from 0: {setting('answer_form', 'index')}",
            is_blocking=True,
        )


def _unseen_choices(table: Table) -> Iterator[Finding]:
    config = table.config
    column = config.choices_column
    if config.option_columns or is_ignored(table, column):
        return
    rows = filled_rows(table.rows, column)
    asked = ((str(row.values.get(config.prompt_column)), options_in(row, [column])) for row in rows)
    if bare := [question for question, options in asked if not all(text in question for text in options.values())]:
        yield Finding(
            f"the prompt does not show the choices in {column!r}",
            f"to list them after the question: {setting('option_columns', [column])}; {to_ignore(table, column)}",
            is_blocking=2 * sum(bool(_REFERS_TO_OPTIONS.search(question)) for question in bare) > len(rows),
        )


def _other_labels(table: Table) -> Iterator[Finding]:
    for row in filled_rows(table.rows, table.answers[0]):
        options = options_in(row, table.config.option_columns)
        answer = str(row[table.answers[0]]).strip()
        if options and len(answer) == 1 and answer.upper() not in options and answer not in options.values():
            problem = (
                f"{row.where}: the prompt labels the options {', '.join(options)}, but the answer is none of these"
            )
            yield Finding(problem, "it is trained as written, so write an option's label or text")
            return
