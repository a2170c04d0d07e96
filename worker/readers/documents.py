"""Reader for text and Markdown documents, each of which is one record, and for a single text of many records."""

from collections.abc import Iterator
from itertools import chain, groupby, islice
from pathlib import Path

from raflora.common.text.text_files import open_text, read_text
from raflora.worker.readers.reading import COMPRESSIONS, named_errors
from raflora.worker.readers.rows import DataError, Row

DOCUMENT_KINDS = (".txt", ".md", ".markdown")
FILE_COLUMN = "file_path"
_MAX_PARAGRAPH_LINES = 100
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


def paragraph_rows(path: Path) -> Iterator[Row]:
    """Yield each paragraph as a record, or its lines if it is very long or the only one. Raises DataError."""
    _check_not_a_table(path)
    has_several = len(list(islice(_paragraphs(path), 2))) > 1
    for lines in _paragraphs(path):
        first = list(islice(lines, _MAX_PARAGRAPH_LINES + 1))
        if has_several and len(first) <= _MAX_PARAGRAPH_LINES:
            yield Row(first[0].where, path.parent, {"text": "\n".join(line.values["text"] for line in first)})
        else:
            yield from chain(first, lines)


def is_document(row: Row) -> bool:
    """Return whether the record is a whole document."""
    return FILE_COLUMN in row.values and row.where.lower().endswith(_ENDINGS)


def _check_not_a_table(path: Path) -> None:
    lines = [line.values["text"] for line in islice(chain.from_iterable(_paragraphs(path)), _MAX_PARAGRAPH_LINES)]
    if lines and all("\t" in line.lstrip() or line.startswith('{"') for line in lines):
        raise DataError(f"{path}: looks like a table and not like a text; rename it to end in .tsv or .jsonl")


def _paragraphs(path: Path) -> Iterator[Iterator[Row]]:
    runs = groupby(line_rows(path, path.parent), key=lambda line: bool(line.values["text"].strip()))
    return (lines for has_text, lines in runs if has_text)
