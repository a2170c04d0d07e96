"""The records of any data source, in the form in which one JSON Lines file can hold them."""

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice
from math import isfinite
from pathlib import Path
from typing import Any

from raflora.worker.config import DataConfig
from raflora.worker.data.columns.alignment import aligned
from raflora.worker.data.columns.checks import CAUSAL_LM, setting
from raflora.worker.data.columns.contents import is_media, strings_in
from raflora.worker.data.groups import written_groups_of
from raflora.worker.data.loading import columns_of
from raflora.worker.data.records.conversations import PROMPT_RESPONSE, format_of, prompt_for, response_in
from raflora.worker.data.records.image_records import image_names
from raflora.worker.data.records.turns import ASSISTANT, USER
from raflora.worker.data.source import Layout, Role, Source
from raflora.worker.deidentification.columns import IMAGES, LABELS, NUMBERS, PERSON, Columns, columns_in
from raflora.worker.readers.layouts import layout_of
from raflora.worker.readers.rows import DataError, NumberText, Row, by_file, replace_surrogates

_SAMPLE = 1000  # records by which the columns are judged
_PERSON_COLUMN = "person_id"  # takes the place of a document's path, which may hold a name
_IMAGES = (".png", ".jpg", ".jpeg", ".tif", ".tiff", ".bmp", ".gif", ".webp", ".dcm", ".dicom", ".ima")


@dataclass(frozen=True)
class InputRecords:
    """A source, and the roles of its columns."""

    source: Source
    columns: Columns
    offline: bool
    by_path: DataConfig | None = None  # the settings under which a document's path names its person
    is_mixed: bool = False  # the files have different layouts
    has_chats: bool = False

    def rows(self) -> Iterator[Row]:
        """Yield the records in order. Raises DataError."""
        config = self.columns.config
        for stored in self.source.rows(_asked(self.source.config), offline=self.offline):
            cells = {name: cell for name, cell in stored.values.items() if name not in config.ignore_columns}
            if self.source.layout is Layout.DOCUMENTS:
                person = {_PERSON_COLUMN: written_groups_of([stored], self.by_path)[0]} if self.by_path else {}
                cells = {"text": cells["text"], **person}
            row = Row(stored.where, stored.folder, cells)
            yield self._in_one_layout(row) if self.is_mixed else row

    def _in_one_layout(self, row: Row) -> Row:
        """Give the record the columns of the others. A worker reads all records of one file in one format."""
        config = self.columns.config
        row = aligned(row, config)
        kind = format_of(row, config)
        if not layout_of(tuple(row.values)).is_known and kind != PROMPT_RESPONSE:
            raise DataError(f"{row.where}: one file cannot hold plain texts and answers; run the command on each file")
        if kind != PROMPT_RESPONSE or not self.has_chats:
            return row
        turns = (
            (USER, prompt_for(row, config)),
            (ASSISTANT, response_in(row, config.response_column, config.answer_form)),
        )
        moved = (config.prompt_column, config.context_column, config.response_column)
        cells = {name: cell for name, cell in row.values.items() if name not in moved}
        return replace(row, values={config.messages_column: [{"role": a, "content": b} for a, b in turns], **cells})


def open_input(config: DataConfig, named: Sequence[str], *, offline: bool) -> InputRecords:
    """Open `config.train`, and judge its columns. Raises DataError or ConfigError."""
    source = Source(
        config.train, config.subset, config.train_split, "", config.documents is False, Role.TRAINING, config
    )
    if source.layout in (Layout.CLASS_FOLDERS, Layout.MEDIA):
        raise DataError(f"{source.name}: holds {source.description}, but only texts can be searched for identifiers")
    if source.layout is Layout.FILE:  # its test records stay in it, with the column that marks them
        source = replace(source, role=None)
    asked = _asked(config)
    rows = source.sample(asked) if source.files else list(islice(source.rows(asked, offline=offline), _SAMPLE))
    if not rows:
        raise DataError(f"{source.name}: holds no records")
    columns = columns_in(rows, config, named)
    if source.layout is Layout.DOCUMENTS:
        by_path = columns.config if columns.config.has_groups else None
        grouped = config.model_copy(update={"group_column": by_path and _PERSON_COLUMN, "group_by": "none"})
        columns = Columns(grouped, CAUSAL_LM, {_PERSON_COLUMN: PERSON} if by_path else {}, {})
        return InputRecords(source, columns, offline, by_path)
    layouts = {layout_of(tuple(part[0].values)) for part in by_file(rows)}
    is_mixed = columns.task == CAUSAL_LM and len(layouts) > 1
    return InputRecords(source, columns, offline, None, is_mixed, any(each.messages for each in layouts))


def check_media(row: Row, columns: Columns, out: Path) -> bool:
    """Return whether the record has images. Raises DataError for a recording, or an image that `out` cannot name."""
    files = image_names(row, columns.config)
    for name, cell in row.values.items():
        if _has_bytes(cell):
            raise DataError(
                f"{row.where}: column {name!r} holds a file, which cannot be searched; save images as files and list "
                f"their names, or leave it out with {setting('ignore_columns', [name])}"
            )
        for file in filter(is_media, strings_in(cell)) if columns.kept.get(name) == IMAGES else ():
            if not (file.strip().lower().endswith(_IMAGES) or file.startswith("data:image/")):
                raise DataError(
                    f"{row.where}: column {name!r} names a recording, which would still hold the identifiers and no "
                    "longer match its transcript; remove such records instead"
                )
            files.append(file)
    is_relative = any(not Path(file).is_absolute() and ":" not in file for file in files)
    if is_relative and row.folder.resolve() != out.parent.resolve():
        raise DataError(f"{row.where}: names images relative to {row.folder}, so --out must be in that folder too")
    return bool(files)


def line_of(cells: Any, columns: Columns) -> bytes:
    """Return a record as a line of JSON, without its line break."""
    numbers = {name: _number(cells.get(name)) for name, what in columns.kept.items() if what in (LABELS, NUMBERS)}
    cells = {name: _finite(numbers.get(name, cell)) for name, cell in cells.items()}
    text = json.dumps(cells, ensure_ascii=False, default=str, skipkeys=True)
    for code in (0x85, 0x2028, 0x2029):  # which some programs take for the end of a line
        text = text.replace(chr(code), f"\\u{code:04x}")
    return replace_surrogates(text).encode()


def _asked(config: DataConfig) -> set[str]:
    """Return the columns to ask a reader for. It would copy a nested key into a column of its own."""
    return {name for name in columns_of(config) if "." not in name}


def _has_bytes(cell: Any) -> bool:
    inner = cell.values() if isinstance(cell, dict) else cell if isinstance(cell, list) else ()
    return isinstance(cell, bytes) or any(map(_has_bytes, inner))


def _number(cell: Any) -> Any:
    """Return a spreadsheet's fraction as a number. As a text, its point could be taken for a thousands separator."""
    with suppress(ValueError):
        if isinstance(cell, NumberText) and "." in cell:
            return float(str(cell))
    return cell


def _finite(cell: Any) -> Any:
    """Return the cell with null for NaN and infinity, which JSON lacks."""
    if isinstance(cell, dict):
        return {key: _finite(inner) for key, inner in cell.items()}
    if isinstance(cell, list | tuple):
        return list(map(_finite, cell))
    return None if isinstance(cell, float) and not isfinite(cell) else cell
