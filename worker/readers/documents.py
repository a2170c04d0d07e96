"""Reader for text and Markdown documents, each of which is one record."""

from collections.abc import Iterator
from pathlib import Path

from raflora.common.text.text_files import open_text, read_text
from raflora.worker.readers.reading import COMPRESSIONS, named_errors
from raflora.worker.readers.rows import Row

DOCUMENT_KINDS = (".txt", ".md", ".markdown")
FILE_COLUMN = "file_path"
_ENDINGS = tuple(kind + compression for kind in DOCUMENT_KINDS for compression in ("", *COMPRESSIONS))


def document_rows(path: Path, root: Path, grouped: Path) -> Iterator[Row]:
    """Yield the document with its path below `root`, unless it is blank. `grouped` starts with its group's folder."""
    with named_errors(path):
        text = read_text(path)
    if text.strip():
        name = path.relative_to(root)
        folder = grouped.parts[0] if grouped.parts[1:] else None
        yield Row(str(path), root, {"text": text, FILE_COLUMN: name.as_posix(), "folder_path": folder})


def line_rows(path: Path, root: Path) -> Iterator[Row]:
    """Yield each line as a record. Raises DataError."""
    with named_errors(path), open_text(path) as file:
        for number, line in enumerate(file, start=1):
            yield Row(f"{path}, line {number}", root, {"text": line.rstrip("\n")})


def is_document(row: Row) -> bool:
    """Return whether the record is a whole document."""
    return FILE_COLUMN in row.values and row.where.lower().endswith(_ENDINGS)
