"""Reader for CoNLL files: one token per line, unnamed columns, and an empty line after each sentence.

The token and tag columns are inferred from the whole file, because the first column may hold token numbers.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from raflora.common.text.text_files import open_text
from raflora.worker.readers.names import Columns
from raflora.worker.readers.rows import DataError, Row

# Column names for the rows, since the file has none.
TOKENS = "tokens"
TAGS = "tags"
_DOCUMENT = "-DOCSTART-"  # a pseudo-token that starts a new document
_TAG = re.compile(r"O|[BIESLUM]-.+")
_TAG_AMONG_OTHERS = re.compile(r"(?:^|\|)ner?=([^|]+)", re.IGNORECASE)  # start_char=0|ner=B-PER, as Stanza writes it
_NO_TAG = frozenset({"", "_", "-"})
# Syntactic chunk types. CoNLL-2003 has them in the column before the entity tags.
_PHRASES = frozenset({"NP", "VP", "PP", "ADJP", "ADVP", "SBAR", "PRT", "CONJP", "INTJ", "LST", "UCP", "PC", "NC", "VC"})
_NUMBER = re.compile(r"[0-9]+")
_OTHER_NUMBER = re.compile(r"[0-9]+[-.][0-9]+")  # 1-2: multiword; 1.1: empty node
_MOSTLY = 0.9  # fraction of cells that must match
_PAIR = 2  # the number of columns in a file with only tokens and tags
_SHOWN = 60  # characters of a value shown in a message


@dataclass(frozen=True, slots=True)
class _Line:
    number: int
    cells: Sequence[str]
    has_tabs: bool


Sentence = list[_Line]


@dataclass(frozen=True)
class _Layout:
    """The column layout of a file."""

    width: int
    token: int
    tag: int
    tag_in: Callable[[str], str]

    def word(self, path: Path, line: _Line) -> tuple[str, str]:
        """Return the token and the tag of a line. Raises DataError if the line is malformed."""
        cells = line.cells
        found = len(line.cells)
        # In a file with more than these two columns, a line may omit some of the others.
        is_clear = self.token == 0 and self.tag == self.width - 1 and (line.has_tabs or self.width > _PAIR)
        tag = self.tag - self.width if is_clear else self.tag
        if found != self.width and not is_clear:
            raise DataError(
                f"{path}, line {line.number}: {found} column(s), but the file has {self.width}; separate the columns "
                "with tabs if a token contains a space"
            )
        if not cells[tag].strip():
            raise _no_token_and_tag(path, line)
        return cells[self.token].strip(), self.tag_in(cells[tag].strip())


def conll_rows(path: Path, _: Columns) -> Iterator[Row]:
    """Yield one row per sentence. Raises DataError, or the errors of raflora.common.text.text_files."""
    sentences = [sentence for sentence in _sentences(path) if sentence]
    if not sentences:
        return
    widths = Counter((len(line.cells), line.cells[0][:1] != "#") for sentence in sentences for line in sentence)
    width = max(widths, key=lambda each: (each[1], widths[each]))[0]  # the most common width of non-comment lines
    is_numbered = _is_numbered([line.cells[0] for sentence in sentences for line in sentence], width)
    kept = [[line for line in sentence if _is_token(line, width, is_numbered)] for sentence in sentences]
    layout = _layout_of(path, [sentence for sentence in kept if sentence], width)
    for sentence in filter(None, kept):
        words = [layout.word(path, line) for line in sentence]
        values = {TOKENS: [token for token, _ in words], TAGS: [tag for _, tag in words]}
        yield Row(f"{path}, line {sentence[0].number}", path.parent, values)


def _sentences(path: Path) -> Iterator[Sentence]:
    """Yield the groups of lines between empty lines. Some lines may not hold a token."""
    found = Sentence()
    with open_text(path) as file:
        for number, text in enumerate(file, start=1):
            line = _Line(number, _cells_of(text), "\t" in text)
            if not text.strip() or _DOCUMENT in line.cells[:2]:
                yield found
                found = []
            elif found or not _is_comment(text):
                if len(line.cells) < _PAIR:
                    raise _no_token_and_tag(path, line)
                found.append(line)
    yield found


def _cells_of(text: str) -> list[str]:
    if "\t" in text:
        return text.rstrip("\r\n").split("\t")
    by_spaces = re.split(" +", text.strip())  # a token such as 10 000 may contain a non-ASCII space
    return by_spaces if len(by_spaces) > 1 else text.split()


def _no_token_and_tag(path: Path, line: _Line) -> DataError:
    return DataError(
        f"{path}, line {line.number}: a token and its tag are expected, found {' '.join(line.cells)!r:.{_SHOWN}}; a "
        "sentence ends with an empty line"
    )


def _is_comment(line: str) -> bool:
    """Return whether a line is a comment, such as "# text = ...", and not the token "#" or a hashtag."""
    return line[0] == "#" and "\t" not in line and not _TAG.fullmatch(line.rsplit(maxsplit=1)[-1])


def _is_numbered(first: Sequence[str], width: int) -> bool:
    """Return whether the first column numbers the tokens, ignoring comment lines."""
    cells = Counter(cell for cell in first if not cell.startswith("#"))
    return width > _PAIR and any(map(_NUMBER.fullmatch, cells)) and _is_mostly(cells, _is_number)


def _is_mostly(column: Counter[str], holds: Callable[[str], bool]) -> bool:
    """Return whether `holds` is true for nearly every cell, to tolerate malformed lines."""
    return sum(count for cell, count in column.items() if holds(cell)) >= _MOSTLY * column.total()


def _is_number(cell: str) -> bool:
    return bool(_NUMBER.fullmatch(cell) or _OTHER_NUMBER.fullmatch(cell))


def _is_token(line: _Line, width: int, is_numbered: bool) -> bool:
    """Return whether a line holds a token, as opposed to a comment, a multiword range or an empty node."""
    first = line.cells[0]
    if is_numbered:
        return not first.startswith("#") and not _OTHER_NUMBER.fullmatch(first)
    return bool(first.strip("#")) or len(line.cells) == width


def _layout_of(path: Path, sentences: Sequence[Sentence], width: int) -> _Layout:
    """Infer the token and tag columns from all cells. Raises DataError if no column holds tags."""
    complete = [[line.cells for line in sentence if len(line.cells) == width] for sentence in sentences]
    columns = [Counter(cells[index].strip() for sentence in complete for cells in sentence) for index in range(width)]
    tag, tag_in = _tag_column(path, columns, [cells for sentence in complete for cells in sentence])
    others = [index for index in range(width) if index != tag]
    words = [index for index in others if not _only_counts(columns[index])]
    changing = [index for index in words if any(len({cells[index] for cells in sentence}) > 1 for sentence in complete)]
    token = next((index for index in changing or words if not _has_tags(columns[index])), others[0])
    return _Layout(width, token, tag, tag_in)


def _only_counts(column: Counter[str]) -> bool:
    """Return whether the cells differ only in their digits, as text offsets ("0-8") and document IDs do."""
    forms = Counter[str]()
    for cell, count in column.items():
        forms[re.sub(r"\d+", "0", cell)] += count
    numbered = max((count for form, count in forms.items() if "0" in form), default=0)
    return numbered + sum(column[cell] for cell in _NO_TAG) >= _MOSTLY * column.total()


def _has_tags(column: Counter[str]) -> bool:
    """Return whether most cells are tags. A misspelled tag must be reported, not cause its column to be skipped."""
    tags = sum(count for cell, count in column.items() if _TAG.fullmatch(cell))
    return tags > 0 and 2 * (tags + sum(column[cell] for cell in _NO_TAG)) > column.total()


def _tag_column(
    path: Path, columns: Sequence[Counter[str]], lines: Sequence[Sequence[str]]
) -> tuple[int, Callable[[str], str]]:
    """Return the index of the tag column and a function that extracts a cell's tag. Raises DataError if none exists."""
    if tagged := [index for index, column in enumerate(columns) if _has_tags(column)]:
        outer = (index for index in tagged if _is_nested(index, tagged[-1], columns, lines))
        return next(outer, tagged[-1]), str
    for index, column in enumerate(columns):
        if any(map(_TAG_AMONG_OTHERS.search, column)):
            return index, _tag_among_others
    if all(cell in _NO_TAG or "=" in cell for cell in columns[-1]):
        raise DataError(f"{path}: none of its {len(columns)} columns holds tags such as O, B-PER and I-PER")
    return len(columns) - 1, str  # entity types without a prefix, such as PER


def _is_nested(outer: int, inner: int, columns: Sequence[Counter[str]], lines: Sequence[Sequence[str]]) -> bool:
    """Return whether the entities of column `inner` are nested in those of `outer`, as in GermEval.

    Syntactic chunks do not count as entities.
    """
    outer_types, inner_types = ({cell[2:] for cell in columns[index] if cell[1:2] == "-"} for index in (outer, inner))
    if outer_types <= _PHRASES or (
        inner_types and not any(a.startswith(b) or b.startswith(a) for a in outer_types for b in inner_types)
    ):
        return False
    tagged, inside = ({number for number, cells in enumerate(lines) if "-" in cells[index]} for index in (outer, inner))
    return inside < tagged


def _tag_among_others(cell: str) -> str:
    found = _TAG_AMONG_OTHERS.search(cell)
    return found[1] if found else "O"
