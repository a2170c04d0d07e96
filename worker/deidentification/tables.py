"""The identifiers in a table inside a text, such as Markdown or pasted CSV, by their column's heading. All is pure."""

import re
from collections.abc import Iterator

from raflora.worker.deidentification.field_names import kind_of_field, kind_of_value, names_role
from raflora.worker.deidentification.findings import Finding, Kind
from raflora.worker.deidentification.lexicon import Lexicon
from raflora.worker.deidentification.names import is_full_name, looks_like_name
from raflora.worker.deidentification.numbers import is_quantity

_LINE = re.compile(r"[^\r\n]+")
_TITLE = r'(?:[^\W\d]|[ "#./()%]){1,30}'
_HEADING = re.compile(rf"\|?{_TITLE}([|\t;]|,(?! ))(?:{_TITLE}\1){{0,40}}(?:{_TITLE})?")
_CELLS = {mark: re.compile(rf'(?:^|[{mark}]) *(?:"([^"]{{0,200}})"|([^{mark}]*))') for mark in "|\t;,"}


def table_findings(text: str, lexicon: Lexicon) -> Iterator[Finding]:
    """Yield the cells below a heading such as `MRN` or `Patient`."""
    for heading, start, end in _cells(text):
        if kind := _kind_of_cell(heading, text[start:end], lexicon):
            yield Finding(start, end, kind)


def quantity_cells(text: str) -> set[tuple[int, int]]:
    """Return the ranges of the cells below a heading such as `Amount` or `SKU`."""
    found = set()
    for heading, start, end in _cells(text):
        labeled = f"{heading}: {text[start:end]}"
        if is_quantity(labeled, len(heading) + 2, len(labeled)):
            found.add((start, end))
    return found


def _cells(text: str) -> Iterator[tuple[str, int, int]]:
    """Yield each cell's heading, start and end."""
    headings: list[str] = []
    mark = "|"
    for line in _LINE.finditer(text):
        cells = list(_CELLS[mark].finditer(line[0])) if headings else []
        if headings and len(cells) == len(headings):
            for heading, cell in zip(headings, cells, strict=True):
                start = line.start() + cell.start(cell.lastindex or 0)
                yield heading, start, start + len((cell[1] or cell[2] or "").rstrip())
        elif found := _HEADING.fullmatch(line[0]):
            mark = found[1]
            headings = [(cell[1] or cell[2] or "").strip() for cell in _CELLS[mark].finditer(line[0])]
        else:
            headings = []


def _kind_of_cell(heading: str, value: str, lexicon: Lexicon) -> Kind | None:
    if kind_of_field(heading) is Kind.NAME or names_role(heading):
        is_name = value[:1].isupper() and looks_like_name(value, lexicon)
        return Kind.NAME if is_name and (is_full_name(value) or not names_role(heading)) else None
    return kind_of_value(heading, value) if re.search(r"\w", value) else None
