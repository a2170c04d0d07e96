"""Records in another usual layout than the one that [data] names, as in a folder with Alpaca and ShareGPT parts.

Such a record gets the columns of the settings. Only its own columns decide, and all functions are pure.
"""

from collections.abc import Sequence

from raflora.worker.config import DataConfig
from raflora.worker.readers.layouts import RecordLayout, layout_of
from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.rows import Row, by_file, is_null

_DEFAULT = DataConfig()


def aligned(row: Row, config: DataConfig, *, needs_answer: bool = True) -> Row:
    """Return a language model's record under the names of the settings, or as it is if its layout is unknown."""
    if _fits(row, config):
        return row
    layout = _layout_in(row, config)
    values = dict(row.values.items())
    if layout.messages:
        values[config.messages_column] = values.pop(layout.messages)
    elif layout.prompt and (layout.response or not needs_answer):
        moved = {config.prompt_column: values.pop(layout.prompt)}
        if layout.response:
            is_choice = config.choices_column in values and normalize_name(layout.response) == "answer"
            moved[config.answer_column if is_choice else config.response_column] = values.pop(layout.response)
        match layout.contexts:
            case [name] if config.context_column and config.context_column not in values:
                moved[config.context_column] = values.pop(name)
            case [name] if not config.context_column and _are_texts(moved[config.prompt_column], values[name]):
                moved[config.prompt_column] += f"\n\n{values.pop(name)}"  # as `prompt_for` appends a context
        values |= moved
    return Row(row.where, row.folder, values)


def leading_rows(rows: Sequence[Row], config: DataConfig) -> Sequence[Row]:
    """Return the records whose columns the settings should name: if files differ, those of the fullest layout."""
    parts = by_file(rows)
    layouts = [_layout_in(part[0], config) for part in parts]
    if len(set(layouts)) < 2 or not any(layout.is_known for layout in layouts):
        return rows
    fullest = max(layouts, key=lambda one: (one.is_known, one.is_pair, len(one.contexts)))
    return [row for part, layout in zip(parts, layouts, strict=True) if layout == fullest for row in part]


def _fits(row: Row, config: DataConfig) -> bool:
    names = row.values
    is_answered = config.response_column in names or config.choices_column in names
    if config.format == "text" or config.messages_column in names or (config.prompt_column in names and is_answered):
        return True
    # A text beside a pair may be its rendering, which a site that names no pair has chosen to train on.
    keys = ("prompt_column", "response_column", "messages_column")
    return config.text_column in names and all(getattr(config, key) == getattr(_DEFAULT, key) for key in keys)


def _layout_in(row: Row, config: DataConfig) -> RecordLayout:
    taken = (*config.ignore_columns, *config.option_columns, config.reasoning_column, config.group_column)
    unusable = set(map(normalize_name, filter(None, taken)))
    return layout_of(tuple(name for name in row.values if normalize_name(name) not in unusable))


def _are_texts(*cells: object) -> bool:
    return all(isinstance(cell, str) and not is_null(cell, may_lack=True) for cell in cells)
