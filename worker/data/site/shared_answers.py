"""Detection of the test answers that training records hold too, by their content alone. No record changes sides.

They come from reworded questions, from one report for several images, and from a record for each turn of a dialogue.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Any

import structlog

from raflora.common.tasks import Input
from raflora.worker.data.columns.checks import Table, setting
from raflora.worker.data.records.conversations import TEXT
from raflora.worker.data.records.image_records import image_columns
from raflora.worker.data.records.side_columns import HISTORY, history_turns
from raflora.worker.data.records.turns import ASSISTANT, USER, in_standard_form, turns_in
from raflora.worker.readers.decoding import as_json, decoded, leaves_of, value_at
from raflora.worker.readers.rows import Row, is_null

_DISTINCTIVE_BYTES = 24  # a shorter answer, such as a class, counts only after the same question
_SAMPLE = 1000  # records from which a column is suggested
_FEWEST_GROUPS = 10
_KEYS = re.compile(r'"type": "text"|"\w+": |[][{}",]')

log = structlog.get_logger()


def warn_shared_answers(train: Table, test: Sequence[Row]) -> tuple[str, ...]:
    """Count the test records with an answer that is trained on, warn, and return the same as a line for the site."""
    if train.spec.input is not Input.PROMPT or not (train.rows and test) or train.format == TEXT:
        return ()
    keys = [list(_answer_keys(row, train)) for row in test]
    wanted = {key for own in keys for key in own}
    trained = {key: row for row in train.rows for key in _answer_keys(row, train) if key in wanted}
    pairs = [
        (row, trained[key])
        for row, own in zip(test, keys, strict=True)
        for key in [each for each in own if each in trained][:1]
    ]
    if not pairs:
        return ()
    advice = "remove them from data.test" if train.config.test else _grouping_advice(train, pairs[:_SAMPLE])
    why = f"the scores may measure memorization; unless these are standard answers, {advice}"
    first = f"{pairs[0][0].where} and {pairs[0][1].where}"
    log.warning("test answers are also trained on", records=len(pairs), of=len(test), first=first, why=why)
    counted = f"{len(pairs):,} of {len(test):,} test records"
    return (f"{counted} have an answer that is also trained on (first: {first}), so {why}",)


def _answer_keys(row: Row, table: Table) -> Iterator[int]:
    """Yield a hash of each trained answer, which is compared only within this process."""
    config = table.config
    cells = row.values
    turns = history_turns(cells[HISTORY]) if HISTORY in cells else []
    if table.answers:
        prompt = cells.get(config.prompt_column)
        turns = [*turns, *(turns_in(prompt)[-1:] or [{"role": USER, "content": prompt}])]
    cell = cells.get(next(iter(table.answers), config.messages_column))
    # The same question about another image or context may well have the same short answer.
    beside = (*image_columns(config), config.context_column, *config.option_columns)
    asked = [cells.get(name) for name in beside if name and name in cells]
    for turn in map(in_standard_form, (*turns, *(turns_in(cell) or [{"role": ASSISTANT, "content": cell}]))):
        content = turn.get("content")
        if turn.get("role") != ASSISTANT:
            asked.append(content)
        elif asked and (text := _normalized(content)):
            is_distinctive = len(text.encode(errors="replace")) >= _DISTINCTIVE_BYTES
            yield hash(text if is_distinctive else (text, str(asked)))


def _normalized(content: Any) -> str:
    """Return an answer's words. The keys of an object are the same in every answer."""
    value = decoded(content)
    text = value if isinstance(value, str) else _KEYS.sub("", as_json(value))
    return "" if is_null(content) else " ".join(text.split()).casefold()


def _grouping_advice(train: Table, pairs: Sequence[tuple[Row, Row]]) -> str:
    """Name a column that has many values, and the same one in each pair of records."""
    sample = train.rows[:: len(train.rows) // _SAMPLE + 1]
    cells = pairs[0][0].values
    names = [
        name for column in train.unread for name, cell in leaves_of(column, cells.get(column)) if not is_null(cell)
    ]
    for name in () if train.config.has_groups else (*names, *train.answers[:1]):
        is_shared = all(value_at(one.values, name) == value_at(other.values, name) for one, other in pairs)
        if is_shared and len({str(value_at(row.values, name)) for row in sample}) >= _FEWEST_GROUPS:
            return f"keep such records together before the first round: {setting('group_column', name)}"
    return "give such records one ID in data.group_column, or set data.test"
