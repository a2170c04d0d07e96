"""The columns that the worker searches: those that the model reads, and those that name persons."""

from collections.abc import Collection, Sequence
from dataclasses import replace

from raflora.worker.config import DataConfig
from raflora.worker.data.records.side_columns import side_columns
from raflora.worker.deidentification.columns import LABEL_KEYS, Columns
from raflora.worker.deidentification.field_names import kind_of_field
from raflora.worker.deidentification.findings import Kind
from raflora.worker.deidentification.person_columns import person_columns
from raflora.worker.readers.decoding import leaves_of
from raflora.worker.readers.rows import Row

_TEXTS = ("text", "prompt", "context", "response", "reasoning", "chosen", "rejected", "messages", "choices", "answer")
_NOT_READ = "not read by the model"


def columns_of_persons(config: DataConfig, rows: Sequence[Row]) -> list[str]:
    """Return the unread columns and keys whose cells in these records are persons' names."""
    unread = [replace(row, values={name: row.values[name] for name in _unread(config, row)}) for row in rows]
    return [name for name in person_columns(unread) if name not in LABEL_KEYS]


def site_columns(config: DataConfig, task: str, persons: Collection[str] | None, row: Row) -> Columns:
    """Return the roles of a record's columns. Without `persons`, the record alone decides which name a person."""
    persons = columns_of_persons(config, [row]) if persons is None else persons
    kept: dict[str, str] = {}
    for column in _unread(config, row):
        leaves = [name for name, _ in leaves_of(column, row.values[column])]
        others = [name for name in leaves if name == config.group_column or not _identifies(name, persons)]
        kept |= dict.fromkeys([column] if others == leaves else others, _NOT_READ)
    return Columns(config, task, kept, dict.fromkeys(persons, Kind.NAME))


def _unread(config: DataConfig, row: Row) -> list[str]:
    read = {getattr(config, f"{key}_column") for key in _TEXTS}
    read |= {*config.option_columns, *side_columns(row, config).values()}
    return [name for name in row.values if name not in read]


def _identifies(name: str, persons: Collection[str]) -> bool:
    return name in persons or kind_of_field(name.rpartition(".")[2]) is not None
