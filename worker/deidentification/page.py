"""The page on which a site reviews a run. It has no script and loads nothing, and the records' texts stay text."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from raflora.common.text.templates import render_page
from raflora.common.version import software_version
from raflora.worker.deidentification.findings import Kind
from raflora.worker.deidentification.report import NOT_ANONYMOUS
from raflora.worker.deidentification.tally import PUBLIC, REPLACED, UNCLEAR, Example, Tally
from raflora.worker.readers.rows import replace_surrogates

_MOST_LISTED = 500  # values in a table
_MOST_FREQUENT = 30
_SHOWN = 3000  # characters of an example
_BEFORE = 500  # of these, before its first identifier

Piece = tuple[str, str, str]  # a text; and for an identifier, its replacement and how it was found


@dataclass(frozen=True)
class Guide:
    """The words in which the worker's page differs from the command's."""

    source: str
    method: Sequence[tuple[str, str]]  # headings and sentences
    notes: Sequence[str]
    keeping: str  # the step that keeps the values of a file
    listing: str  # the step that replaces them
    places: Sequence[tuple[str, str]]  # the files with personal data, and what each holds


def page_of(tally: Tally, guide: Guide) -> bytes:
    """Return the page."""
    page = render_page(
        Path(__file__).with_suffix(".html"),
        tally=tally,
        guide=guide,
        kinds=list(Kind),
        public=tally.listed(PUBLIC),
        unclear=tally.listed(UNCLEAR, _MOST_LISTED),
        suspects=tally.suspects(),
        most=_MOST_LISTED,
        frequent=tally.listed(REPLACED, _MOST_FREQUENT),
        examples=[(example, *_shown(example)) for example in tally.examples()],
        not_anonymous=NOT_ANONYMOUS,
        time=datetime.now(UTC).isoformat(timespec="seconds"),
        version=software_version(),
    )
    return replace_surrogates(page).encode()


def _shown(example: Example) -> tuple[list[tuple[str, list[Piece]]], int]:
    """Return the texts around the first identifier, and the number of characters that are left out."""
    total = len(example.content)
    first = max(0, min(example.replacements[0][0].start - _BEFORE, total - _SHOWN)) if example.replacements else 0
    ranges: list[tuple[str, int, int]] = []
    for name, start, end in example.lines:
        if ranges and example.content[ranges[-1][2] : start] == " ":  # the words of one sentence
            ranges[-1] = name, ranges[-1][1], end
        else:
            ranges.append((name, start, end))
    cut = ((name, max(start, first), min(end, first + _SHOWN)) for name, start, end in ranges)
    texts = [(name, list(_pieces(example, start, end))) for name, start, end in cut if start < end]
    return texts, max(0, total - _SHOWN)


def _pieces(example: Example, start: int, end: int) -> Iterator[Piece]:
    for finding, new in example.replacements:
        if start <= finding.start < end:
            yield example.content[start : finding.start], "", ""
            yield example.content[finding.start : finding.end], new, f"{finding.kind}, found by: {finding.detector}"
            start = finding.end
    yield example.content[start:end], "", ""
