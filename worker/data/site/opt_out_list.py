"""The IDs in a list of opt-outs, whatever program saved it. Pure. A list that can be read in two ways is refused."""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from raflora.worker.readers.csv_rows import HEADER_SEARCH_RECORDS
from raflora.worker.readers.person_ids import (
    Subject,
    bare_name,
    canonical_id,
    has_lost_digits,
    padded_id,
    subject_of,
    written_id,
)
from raflora.worker.readers.rows import DataError, Line, spelling_of

_ROW_NUMBERS = re.compile(r"|unnamed0|index|row(s|id|no|number|names?)?|1")  # readr calls an unnamed column "...1"
_PLAIN_HEADINGS = re.compile(r"x|v1|ids?|0|optouts?")  # "0" is what pandas calls an unnamed series
_DATE = re.compile(r"[0-9]{1,4}([-./])([0-9]{1,2}|[a-z]{3})\1[0-9]{1,4}([ t].*)?")
_YES = frozenset({"yes", "y", "true", "t", "ja", "x", "1", "1.0", "given", "granted"})
_NO = frozenset({"no", "n", "false", "f", "nein", "0", "0.0", ""})
_WITHDRAWN = frozenset({"withdrawn", "refused", "revoked"})
_ABOUT_OPTING_OUT = re.compile("opt(ed)?out|withdr|object|widerspr|exclu")
_ABOUT_CONSENT = re.compile("consent|opt(ed)?in|einwillig")
_BETWEEN_WORDS = re.compile(r"""[\s,;|/()#"]+""")
_IN_THOUSANDS = re.compile("[0-9]{1,3}([.'\u2019][0-9]{3})+")
_PREFIXED = re.compile(r"[a-z]+[-_]?[0-9]+")
_JOINED = re.compile(r"([a-z]+[-_]?)[0-9]+(\1[0-9]+)+")  # two lists that were concatenated without a line break
KEPT_DIGITS = 14  # of a long number that a spreadsheet has rounded to 15
_SMALL_NUMBER = re.compile("[0-9]{1,4}")  # which an age, a year or a row number may equal by chance


@dataclass(frozen=True)
class KnownIds:
    """The IDs of the site's records, by which the list's column of IDs is recognized."""

    column: str  # the name of their column in the data; empty if they come from paths or DICOM headers
    has: Callable[[str], bool]  # whether a written ID is one of them
    have_digits: bool
    beginnings: frozenset[str]  # the first KEPT_DIGITS characters of the longer ones


@dataclass(frozen=True)
class _Line:
    where: str
    cells: tuple[str, ...]  # as `written_id` gives them, or empty

    def cell(self, column: int) -> str:
        return self.cells[column] if column < len(self.cells) else ""


def listed_ids(content: Sequence[Line], known: KnownIds) -> list[tuple[str, str]]:
    """Return each entry's place and its ID, which is empty in a line without one. Raises DataError if it is unclear."""
    lines = [line for each in content if (line := _cleaned(each, known))]
    header, body = _split_header(lines, known)
    if not body:
        return []
    if not header and len(body) == 1 and _is_pasted(body[0]):
        entries = [(body[0].where, cell) for cell in body[0].cells if cell]
    else:
        _check_widths(header, body)
        column = _id_column(header, body, known)
        _check_no_answers(header, body, known)
        entries = [(line.where, _id_in(line, column, known)) for line in body]
    for where, cell in entries:
        _check_entry(where, cell, known)
    return entries


def _cleaned(line: Line, known: KnownIds) -> _Line | None:
    """Return a line's cells, or None for an empty line or a comment."""
    cells = [written_id(cell) or "" for cell in line.cells]
    filled = list(filter(None, cells))
    if not filled:  # a line such as #N/A stands for somebody whose ID is missing
        return _Line(line.where, ("",)) if any(map(spelling_of, line.cells)) else None
    if len(filled) == 1 and re.match(r"#(\s|$)", filled[0]):
        return None
    for separator in (", ", ",", ";"):  # an ID such as "Doe, J" may hold the separator without quotes
        if len(filled) > 1 and not any(map(str.isdigit, filled)) and known.has(whole := separator.join(filled)):
            return _Line(line.where, (whole,))
    words = filled[0].split()
    is_spaced = len(filled) == 1 and not known.has(filled[0]) and padded_id(filled[0]) == filled[0]
    if is_spaced and len(words) > 1 and all(re.search("[0-9]", word) for word in words):  # as R's write.table has them
        return _Line(line.where, tuple(words))
    return _Line(line.where, tuple(cells))


def _split_header(lines: Sequence[_Line], known: KnownIds) -> tuple[tuple[str, ...], Sequence[_Line]]:
    """Return the names of the columns, if there are any, and the lines with IDs. Titles above the names are dropped."""
    top = 0
    for place, line in enumerate(lines[:HEADER_SEARCH_RECORDS]):
        if any(map(known.has, line.cells)):
            break
        is_first_id = top < place and not line.cells[1:]  # an ID such as "0" or "x" is a heading only in the first line
        if any(_is_heading(cell, known) for cell in line.cells) and not is_first_id:
            top = place + 1
            if any(_rank(cell, known) == 0 for cell in line.cells):
                break
        elif top == place and known.have_digits and not re.search("[0-9]", "".join(line.cells)):
            top = place + 1
    if not top or (top == len(lines) and not any(_is_heading(cell, known) for cell in lines[-1].cells)):
        return (), lines
    header = lines[top - 1].cells
    body = [line for line in lines[top:] if line.cells != header]
    if body and all(len(line.cells) == len(header) + 1 for line in body) and _counts_rows(body, 0):
        header = ("", *header)  # R's write.table gives the row names no heading
    return header, body


def _is_pasted(line: _Line) -> bool:
    """Return whether a single line is a row of IDs, and not one ID with a row number, an age or a date."""
    cells = list(filter(None, line.cells))
    is_pair = len(cells) == 2 and any(_SMALL_NUMBER.fullmatch(canonical_id(cell)) for cell in cells)
    return not is_pair and all(map(_looks_like_id, cells))


def _check_widths(header: Sequence[str], body: Sequence[_Line]) -> None:
    for line in body if header else ():
        if any(map(_looks_like_id, line.cells[len(header) :])):
            raise DataError(f"{line.where}: has more cells than there are headings; write one ID per line")


def _is_heading(cell: str, known: KnownIds) -> bool:
    return bool(cell) and (_rank(cell, known) is not None or _PLAIN_HEADINGS.fullmatch(bare_name(cell)) is not None)


def _rank(heading: str, known: KnownIds) -> int | None:
    """Return 0 for the name that the IDs have in the data, 1 for another name of such IDs, and otherwise None."""
    if known.column and bare_name(heading) == bare_name(known.column):
        return 0
    subject = subject_of(heading)
    wanted = subject_of(known.column) or Subject.PATIENT
    return 1 if subject is wanted or (subject is Subject.PERSON and wanted is Subject.PATIENT) else None


def _id_column(header: Sequence[str], body: Sequence[_Line], known: KnownIds) -> int:
    """Return the column with the IDs, found by its name or else by its content. Raises DataError."""
    filled = [n for n in range(max(len(line.cells) for line in body)) if any(line.cell(n) for line in body)]
    ranks = {n: _rank(heading, known) for n, heading in enumerate(header)}
    if exact := [n for n, rank in ranks.items() if rank == 0]:
        if len(exact) > 1:
            raise _ambiguous(body[0], exact, known)
        return exact[0]
    if len(filled) <= 1:
        return filled[0] if filled else 0
    if filled[0] < len(header) and _ROW_NUMBERS.fullmatch(bare_name(header[filled[0]])) and any(header[filled[1] :]):
        filled = filled[1:]
    named = [n for n in filled if ranks.get(n) == 1]
    candidates = named or filled
    matches = {n: found for n in candidates if (found := [c for line in body if known.has(c := line.cell(n))])}
    id_like = [n for n in candidates if n in matches or _looks_like_ids(body, n)]
    if len(matches) > 1:
        raise _ambiguous(body[0], list(matches), known)
    if not matches:
        return (id_like or candidates)[0]
    ((column, found),) = matches.items()
    if len(candidates) > 1 and all(_SMALL_NUMBER.fullmatch(canonical_id(cell)) for cell in found):
        if len(id_like) > 1:
            raise _ambiguous(body[0], id_like, known)
        is_announced = _is_heading(header[column], known) if column < len(header) else column == filled[0]
        if not is_announced or (_counts_rows(body, column) and column not in named):
            raise _ambiguous(body[0], candidates, known)
    return column


def _looks_like_ids(body: Sequence[_Line], column: int) -> bool:
    return all(_looks_like_id(cell) for line in body if (cell := line.cell(column)))


def _looks_like_id(cell: str) -> bool:
    return re.search("[0-9]", cell) is not None and not _DATE.fullmatch(cell)


def _counts_rows(body: Sequence[_Line], column: int) -> bool:
    cells = [line.cell(column).strip('"') for line in body]
    return any(cells == [str(first + n) for n in range(len(body))] for first in (0, 1))


def _id_in(line: _Line, column: int, known: KnownIds) -> str:
    """Return a line's ID. Raises DataError if the line holds only an ID, but in another column."""
    filled = list(filter(None, line.cells))
    if not line.cell(column) and len(filled) == 1 and known.has(filled[0]):
        raise DataError(f"{line.where}: the ID is not in column {column + 1}, as the others are; move it there")
    return line.cell(column)


def _check_no_answers(header: Sequence[str], body: Sequence[_Line], known: KnownIds) -> None:
    """Raise DataError for a register of everybody's answer, in which only some have opted out."""
    for column, heading in enumerate(header):
        answers = {line.cell(column) for line in body}
        name = bare_name(heading)
        staying = _NO if _ABOUT_OPTING_OUT.search(name) else _YES
        is_asked = _ABOUT_OPTING_OUT.search(name) or _ABOUT_CONSENT.search(name)
        are_answers = any(answers) and answers <= _YES | _NO | _WITHDRAWN
        if is_asked and are_answers and answers & staying and _rank(heading, known) is None:
            raise DataError(
                f"{body[0].where} and below: by column {heading!r}, some have not opted out, but everybody in the list "
                "is left out; keep only the rows of the persons who opted out"
            )


def _check_entry(where: str, cell: str, known: KnownIds) -> None:
    """Raise DataError if an entry that matches nobody may be a damaged ID of the data."""
    is_rounded = cell.isdigit() and cell.endswith("0") and cell[:KEPT_DIGITS] in known.beginnings
    if has_lost_digits(cell) or (is_rounded and not cell[KEPT_DIGITS + 1 :].strip("0") and not known.has(cell)):
        raise DataError(f"{where}: a spreadsheet has rounded this ID; export the list again with the IDs as text")
    if known.has(cell) or padded_id(cell).isdigit():
        return
    if (_IN_THOUSANDS.fullmatch(cell) and known.has(re.sub("[^0-9]", "", cell))) or known.has(cell.replace("e", "e+")):
        raise DataError(f"{where}: this ID may be a number in another notation; write it as the data does")
    plain = padded_id(cell)
    parts = (
        *_BETWEEN_WORDS.split(plain),
        plain.rstrip(".:!"),
        *_PREFIXED.findall(plain) * bool(_JOINED.fullmatch(plain)),
    )
    if any(map(known.has, parts)):
        raise DataError(f"{where}: an ID shares its cell with other text; write one ID per line, and nothing beside it")


def _ambiguous(first: _Line, columns: Sequence[int], known: KnownIds) -> DataError:
    numbers = " and ".join(str(column + 1) for column in columns)
    heading = f"give their column the heading {known.column or 'patient_id'!r}"
    return DataError(
        f"{first.where} and below: columns {numbers} may both hold the IDs; write one ID per line, or {heading}"
    )
