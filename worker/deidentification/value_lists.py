"""The lists that a site supplies: values to replace wherever they occur, and values to keep."""

from collections.abc import Iterator, Sequence
from itertools import zip_longest
from pathlib import Path

from raflora.common.text.text_files import read_text
from raflora.worker.deidentification.detection import kind_by_form, known_values
from raflora.worker.deidentification.document import plain_text
from raflora.worker.deidentification.field_names import kind_of_field
from raflora.worker.deidentification.findings import Kind
from raflora.worker.deidentification.phrases import Phrases, key_of
from raflora.worker.readers.person_ids import bare_name, subject_of
from raflora.worker.readers.reading import FILE_KINDS, kind_of, named_errors, read_lines
from raflora.worker.readers.rows import DataError, is_null

_HEADINGS = frozenset({"name", "names", "value", "values", "word", "words", "keep", "identifier", "identifiers", "id"})


def listed_values(paths: Sequence[Path]) -> tuple[Phrases[Kind], int]:
    """Return the identifiers in these files, and how many are too short to be searched for. Raises DataError."""
    entries = [(value, kind or kind_by_form(value)) for path in paths for value, kind in _entries(path)]
    return Phrases(known_values(entries)), sum(not known_values([entry]) for entry in entries)


def kept_values(paths: Sequence[Path]) -> Phrases[bool]:
    """Return the values that stay. Raises DataError."""
    return Phrases({key_of(value): True for path in paths for value, _ in _entries(path)})


def _entries(path: Path) -> list[tuple[str, Kind | None]]:
    found = [(plain_text(value).strip(), kind) for value, kind in _cells(path) if not is_null(value, may_lack=True)]
    if not (found := [(value, kind) for value, kind in found if key_of(value)]):
        raise DataError(f"{path}: lists no value; write one per line")
    return found


def _cells(path: Path) -> Iterator[tuple[str, Kind | None]]:
    """Yield each line of a text, or each cell of a table with the kind that its column's heading names."""
    if kind_of(path) not in FILE_KINDS:
        with named_errors(path):
            yield from ((line, None) for line in read_text(path).splitlines())
        return
    lines = [[_written(cell) for cell in line.cells] for line in read_lines(path) if line.cells]
    kinds: list[Kind | None] = []
    widest = 0
    for cells in lines:
        width = sum(map(bool, cells))
        # A heading may follow a title. Among lines of its own width, Street or Handy is somebody's name.
        names_fields = width > widest and any(kind_of_field(cell) or subject_of(cell) for cell in cells)
        widest = max(widest, width)
        if not kinds and (names_fields or any(bare_name(cell) in _HEADINGS for cell in cells)):
            kinds = [kind_of_field(cell) for cell in cells]
        else:
            filled = [(cell, kind) for cell, kind in zip_longest(cells, kinds) if cell]
            yield from filled
            if len(parts := [cell for cell, kind in filled if kind is Kind.NAME]) > 1:
                yield " ".join(parts), Kind.NAME  # a first and a last name


def _written(cell: object) -> str:
    return "" if cell is None else str(int(cell) if isinstance(cell, float) and cell.is_integer() else cell)
