"""The columns and nested keys that hold persons' names, by their heading and most of their cells. All of it is pure."""

from collections import defaultdict
from collections.abc import Collection, Sequence

from raflora.worker.deidentification.document import plain_text
from raflora.worker.deidentification.field_names import kind_of_field, names_role
from raflora.worker.deidentification.findings import folded
from raflora.worker.deidentification.lexicon import DEFAULT_LOCALE, lexicon_of
from raflora.worker.deidentification.names import looks_like_name, name_parts
from raflora.worker.deidentification.record_texts import KEY, texts_in
from raflora.worker.deidentification.word_lists import word_set
from raflora.worker.readers.person_ids import bare_name
from raflora.worker.readers.rows import Row, is_null

_NAME_HEADINGS = word_set("name names nom nombre nome naam who")
# Beside or below one of these, `name` is a thing's.
_OF_THINGS = word_set("""
    drug medication medications product products item items dose dosage strength ingredient ingredients indication
    price sku brand manufacturer stock cuisine function tools company
""")
_OF_PERSONS = word_set("age sex gender dob birthdate dateofbirth mrn ssn")
_MOST_CELLS = 200


def person_columns(rows: Sequence[Row]) -> list[str]:
    """Return their names, as settings write a nested key."""
    cells = defaultdict[str, dict[str, None]](dict)
    for text in (text for row in rows for text in texts_in(row.values)):
        if KEY not in text.place and len(cells[text.name]) < _MOST_CELLS and not is_null(text.value, may_lack=True):
            cells[text.name][text.value] = None
    columns = {*cells, *(name for row in rows for name in row.values)}
    return [name for name, own in cells.items() if own and _holds_persons(name, own, columns)]


def _holds_persons(column: str, cells: Collection[str], columns: Collection[str]) -> bool:
    parent, _, key = column.rpartition(".")
    lexicon = lexicon_of(DEFAULT_LOCALE)
    values = (plain_text(cell) for cell in cells if len(cell) < _MOST_CELLS)
    names = [list(map(folded, name_parts(value))) for value in values if looks_like_name(value, lexicon)]
    if kind_of_field(key) or 2 * len(names) <= len(cells):
        return False
    known = sum(any(lexicon.is_name(key) and not lexicon.is_ordinary(key) for key in name) for name in names)
    full = sum(len(name) > 1 and not all(map(lexicon.is_ordinary, name)) for name in names)
    is_heading = bare_name(key) in _NAME_HEADINGS
    if names_role(key) or (is_heading and names_role(parent.rpartition(".")[2])):
        # A few words that repeat, such as "retail" and "wholesale", are classes.
        return bool(known or full) or any(cell.istitle() and not lexicon.is_ordinary(folded(cell)) for cell in cells)
    if not is_heading:
        return 2 * sum(
            len(name) > 1 and lexicon.is_given_name(name[0]) and name[-1] in lexicon.last for name in names
        ) > len(cells)
    beside = {bare_name(name.rpartition(".")[2]) for name in columns if name.rpartition(".")[0] == parent}
    if {*beside, bare_name(parent.rpartition(".")[2])} & _OF_THINGS and not beside & _OF_PERSONS:
        return 2 * min(known, full) > len(cells)
    rare = sum(len(name) > 1 and not any(map(lexicon.is_ordinary, name)) for name in names)
    return 3 * known > len(cells) or 2 * rare > len(cells) or (2 * full > len(cells) and bool(beside & _OF_PERSONS))
