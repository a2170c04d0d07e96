"""The columns that add to a prompt or a conversation: `system`, `history`, `tools` and `chat_template_kwargs`.

This module is pure. A cell with another kind of content, such as a medical history in prose, is not read.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from raflora.worker.config import DataConfig
from raflora.worker.data.records.turns import ASSISTANT, SYSTEM, USER, Message, parse_turns, read_tools, turns_in
from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.rows import DataError, Row, is_null, parse_literal

HISTORY = "history"
TOOLS = ("tools", "functions")
OPTIONS = "chat_template_kwargs"  # as in trl
_EMPTY: tuple[Any, ...] = ([], (), {}, "[]", "{}")


def side_columns(row: Row, config: DataConfig) -> dict[str, str]:
    """Return the record's spelling of each side column that the settings neither ignore nor use otherwise."""
    found = {name: column for column in row.values if (name := normalize_name(str(column))) in _READERS}
    if not found:
        return {}
    used = (column for key, column in config if key.endswith("_column") and column)
    taken = set(map(normalize_name, (*config.ignore_columns, *used)))
    return {name: column for name, column in found.items() if name not in taken}


def side_values(row: Row, config: DataConfig) -> dict[str, Any]:
    """Return the content of each side column that is filled, or None for one that holds something else."""
    found: dict[str, Any] = {}
    for name, column in side_columns(row, config).items():
        if not is_null(row.values[column], may_lack=True) and row[column] not in _EMPTY:
            found[name] = None
            with suppress(DataError):
                found[name] = _READERS[name](row, column)
    return found


def history_turns(value: Any) -> list[Any]:
    """Read Alpaca's pairs of a question and an answer, or a list of messages."""
    cell = parse_literal(value)
    turns = turns_in(cell)
    if isinstance(cell, list | tuple) and all(isinstance(pair, list | tuple) and len(pair) == 2 for pair in cell):
        said = (each for pair in cell for each in zip((USER, ASSISTANT), pair, strict=True))
        turns = [{"role": role, "content": text} for role, text in said if text]
    return turns


def _history(row: Row, column: str) -> tuple[Message, ...] | None:
    return parse_turns(history_turns(row[column]), row.where) or None


def _tools(row: Row, column: str) -> tuple[Mapping[str, Any], ...]:
    return read_tools(row[column], row.where)


def _options(row: Row, column: str) -> dict[str, Any] | None:
    cell = parse_literal(row[column])
    return {key: value for key, value in cell.items() if value is not None} if isinstance(cell, Mapping) else None


_READERS: Mapping[str, Callable[[Row, str], Any]] = {
    SYSTEM: Row.text,
    HISTORY: _history,
    OPTIONS: _options,
    **dict.fromkeys(TOOLS, _tools),
}
