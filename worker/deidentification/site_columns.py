"""The columns that the worker searches, which follow from the settings and from the columns' names."""

from raflora.worker.config import DataConfig
from raflora.worker.data.records.side_columns import side_columns
from raflora.worker.deidentification.columns import Columns
from raflora.worker.deidentification.field_names import kind_of_field
from raflora.worker.readers.decoding import leaves_of
from raflora.worker.readers.rows import Row

_TEXTS = ("text", "prompt", "context", "response", "reasoning", "chosen", "rejected", "messages", "choices", "answer")
_NOT_READ = "not read by the model"


def site_columns(config: DataConfig, task: str, row: Row) -> Columns:
    """Search what the model reads, and any other column or key whose name announces an identifier."""
    read = {getattr(config, f"{key}_column") for key in _TEXTS}
    read |= {*config.option_columns, *side_columns(row, config).values()}
    kept = {}
    for column in row.values.keys() - read:
        leaves = [name for name, _ in leaves_of(column, row.values[column])]
        unread = [name for name in leaves if name == config.group_column or not kind_of_field(name.rpartition(".")[2])]
        kept |= dict.fromkeys([column] if unread == leaves else unread, _NOT_READ)
    return Columns(config, task, kept, {})
