"""Rows of CoNLL files: a token a line, in columns without names, and an empty line after each sentence.

Which column has the tokens and which their tags, the whole file says: the first may number the tokens.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from raflora.common.text.text_files import open_text
from raflora.worker.readers.names import Columns
from raflora.worker.readers.rows import DataError, Row

TOKENS, TAGS = "tokens", "tags"  # such a file has no names for its columns
_DOCUMENT = "-DOCSTART-"  # stands for a token where another text begins
_TAG = re.compile(r"O|[BIESLUM]-.+")
_TAG_AMONG_OTHERS = re.compile(r"(?:^|\|)ner?=([^|]+)", re.IGNORECASE)  # start_char=0|ner=B-PER, as Stanza writes it
_NO_TAG = frozenset({"", "_", "-"})
# Phrases, which CoNLL-2003 has in a column before the entities.
_PHRASES = frozenset({"NP", "VP", "PP", "ADJP", "ADVP", "SBAR", "PRT", "CONJP", "INTJ", "LST", "UCP", "PC", "NC", "VC"})
_NUMBER, _OTHER_NUMBER = re.compile(r"[0-9]+"), re.compile(r"[0-9]+[-.][0-9]+")  # 1-2 are two words, 1.1 is none
_MOSTLY = 0.9  # of the cells
_PAIR = 2  # columns of a file that has nothing but tokens and tags
_SHOWN = 60  # characters of what was found, in a message


@dataclass(frozen=True, slots=True)
class _Line:
    number: int
    cells: Sequence[str]
    has_tabs: bool


Sentence = list[_Line]


@dataclass(frozen=True)
class _Layout:
    """What stands in which column."""

    width: int
    token: int
    tag: int
    tag_in: Callable[[str], str]

    def word(self, path: Path, line: _Line) -> tuple[str, str]:
        """A token and its tag. Raises DataError."""
        cells, found = line.cells, len(line.cells)
        # Where more columns than these two stand, some may be missing in a line.
        is_clear = self.token == 0 and self.tag == self.width - 1 and (line.has_tabs or self.width > _PAIR)
        tag = self.tag - self.width if is_clear else self.tag
        if found != self.width and not is_clear:
            raise DataError(
                f"{path}, line {line.number}: {found} column(s), but the file has {self.width}; a token with a blank "
                "in it needs tabs between the columns"
            )
        if not cells[tag].strip():
            raise _no_token_and_tag(path, line)
        return cells[self.token].strip(), self.tag_in(cells[tag].strip())


def conll_rows(path: Path, _: Columns) -> Iterator[Row]:
    """One a sentence. Raises DataError; and what raflora.common.text.text_files raises."""
    sentences = [sentence for sentence in _sentences(path) if sentence]
    if not sentences:
        return
    widths = Counter((len(line.cells), line.cells[0][:1] != "#") for sentence in sentences for line in sentence)
    width = max(widths, key=lambda each: (each[1], widths[each]))[0]  # of what is no remark
    is_numbered = _is_numbered([line.cells[0] for sentence in sentences for line in sentence], width)
    kept = [[line for line in sentence if _is_token(line, width, is_numbered)] for sentence in sentences]
    layout = _layout_of(path, [sentence for sentence in kept if sentence], width)
    for sentence in filter(None, kept):
        words = [layout.word(path, line) for line in sentence]
        values = {TOKENS: [token for token, _ in words], TAGS: [tag for _, tag in words]}
        yield Row(f"{path}, line {sentence[0].number}", path.parent, values)


def _sentences(path: Path) -> Iterator[Sentence]:
    """The lines between empty ones, some of which may hold no token."""
    found = Sentence()
    with open_text(path) as file:
        for number, text in enumerate(file, start=1):
            line = _Line(number, _cells_of(text), "\t" in text)
            if not text.strip() or _DOCUMENT in line.cells[:2]:
                yield found
                found = []
            elif found or not _is_remark(text):
                if len(line.cells) < _PAIR:
                    raise _no_token_and_tag(path, line)
                found.append(line)
    yield found


def _cells_of(text: str) -> list[str]:
    if "\t" in text:
        return text.rstrip("\r\n").split("\t")
    by_blanks = re.split(" +", text.strip())  # a token such as 10 000 may have a blank of another kind in it
    return by_blanks if len(by_blanks) > 1 else text.split()


def _no_token_and_tag(path: Path, line: _Line) -> DataError:
    return DataError(
        f"{path}, line {line.number}: a token and its tag are expected, found {' '.join(line.cells)!r:.{_SHOWN}}; a "
        "sentence ends with an empty line"
    )


def _is_remark(line: str) -> bool:
    """Such as "# text = ..." above a sentence, which may also begin with the token "#" or a hashtag."""
    return line[0] == "#" and "\t" not in line and not _TAG.fullmatch(line.rsplit(maxsplit=1)[-1])


def _is_numbered(first: Sequence[str], width: int) -> bool:
    """Whether the first column counts the tokens; remarks may stand between them."""
    cells = Counter(cell for cell in first if not cell.startswith("#"))
    return width > _PAIR and any(map(_NUMBER.fullmatch, cells)) and _is_mostly(cells, _is_number)


def _is_mostly(column: Counter[str], holds: Callable[[str], bool]) -> bool:
    """Whether it holds of nearly every cell: a line may be broken."""
    return sum(count for cell, count in column.items() if holds(cell)) >= _MOSTLY * column.total()


def _is_number(cell: str) -> bool:
    return bool(_NUMBER.fullmatch(cell) or _OTHER_NUMBER.fullmatch(cell))


def _is_token(line: _Line, width: int, is_numbered: bool) -> bool:
    """Whether it is no remark, and no number of something that is written in other lines."""
    first = line.cells[0]
    if is_numbered:
        return not first.startswith("#") and not _OTHER_NUMBER.fullmatch(first)
    return bool(first.strip("#")) or len(line.cells) == width


def _layout_of(path: Path, sentences: Sequence[Sentence], width: int) -> _Layout:
    """Which columns hold what, by all that stands in them. Raises DataError if none has tags."""
    whole = [[line.cells for line in sentence if len(line.cells) == width] for sentence in sentences]
    columns = [Counter(cells[place].strip() for sentence in whole for cells in sentence) for place in range(width)]
    tag, tag_in = _tag_column(path, columns, [cells for sentence in whole for cells in sentence])
    others = [place for place in range(width) if place != tag]
    words = [place for place in others if not _only_counts(columns[place])]
    changing = [place for place in words if any(len({cells[place] for cells in sentence}) > 1 for sentence in whole)]
    token = next((place for place in changing or words if not _has_tags(columns[place])), others[0])
    return _Layout(width, token, tag, tag_in)


def _only_counts(column: Counter[str]) -> bool:
    """Whether its cells are alike but for their numbers, as places in the text ("0-8") and names of documents are."""
    forms = Counter[str]()
    for cell, count in column.items():
        forms[re.sub(r"\d+", "0", cell)] += count
    numbered = max((count for form, count in forms.items() if "0" in form), default=0)
    return numbered + sum(column[cell] for cell in _NO_TAG) >= _MOSTLY * column.total()


def _has_tags(column: Counter[str]) -> bool:
    """Whether most cells are tags: one that is misspelled shall be found, not passed over with its column."""
    tags = sum(count for cell, count in column.items() if _TAG.fullmatch(cell))
    return tags > 0 and 2 * (tags + sum(column[cell] for cell in _NO_TAG)) > column.total()


def _tag_column(
    path: Path, columns: Sequence[Counter[str]], lines: Sequence[Sequence[str]]
) -> tuple[int, Callable[[str], str]]:
    """Where the tags stand, and what a cell says there. Raises DataError if they stand nowhere."""
    if tagged := [place for place, column in enumerate(columns) if _has_tags(column)]:
        outer = (place for place in tagged if _is_around(place, tagged[-1], columns, lines))
        return next(outer, tagged[-1]), str
    for place, column in enumerate(columns):
        if any(map(_TAG_AMONG_OTHERS.search, column)):
            return place, _tag_among_others
    if all(cell in _NO_TAG or "=" in cell for cell in columns[-1]):
        raise DataError(f"{path}: none of its {len(columns)} columns holds tags such as O, B-PER and I-PER")
    return len(columns) - 1, str  # kinds alone, such as PER


def _is_around(outer: int, inner: int, columns: Sequence[Counter[str]], lines: Sequence[Sequence[str]]) -> bool:
    """Whether the entities of one column stand in those of the other, as GermEval has them; phrases are no entities."""
    own, other = ({cell[2:] for cell in columns[place] if cell[1:2] == "-"} for place in (outer, inner))
    if own <= _PHRASES or (other and not any(a.startswith(b) or b.startswith(a) for a in own for b in other)):
        return False
    tagged, inside = ({number for number, cells in enumerate(lines) if "-" in cells[place]} for place in (outer, inner))
    return inside < tagged


def _tag_among_others(cell: str) -> str:
    found = _TAG_AMONG_OTHERS.search(cell)
    return found[1] if found else "O"
