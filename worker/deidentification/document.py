"""A record's texts as the one document that the detectors search, so that a question is context for its answer.

The document has each text in its plain form, and edits of it are moved back to the texts. All of it is pure.
"""

import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from raflora.worker.deidentification.findings import Edit, Finding
from raflora.worker.deidentification.normalization import Normalized, normalized
from raflora.worker.deidentification.record_texts import KEY, Text
from raflora.worker.readers.layouts import CONTEXT_NAMES, PROMPT_NAMES, RESPONSE_NAMES

_UNANNOUNCED = frozenset({*PROMPT_NAMES, *CONTEXT_NAMES, *RESPONSE_NAMES, "content", "value", "text", "request", KEY})
_LONGEST_FIELD = 60  # characters; a shorter text follows its key, which tells what it is
_LINE = re.compile(r"[^\r\n]+")


@dataclass(frozen=True, slots=True)
class _Part:
    start: int
    end: int
    text: Normalized


@dataclass(frozen=True)
class Document:
    """The searched form of some texts."""

    texts: Sequence[Text]
    content: str
    _parts: Sequence[_Part]
    _keys: Sequence[tuple[int, int]]  # the ranges that belong to no text

    @cached_property
    def _starts(self) -> list[int]:
        return [part.start for part in self._parts]

    def range_of(self, index: int) -> tuple[int, int]:
        """Return where a text stands in the document."""
        return self._parts[index].start, self._parts[index].end

    def text_at(self, index: int) -> str:
        """Return a text in its plain form."""
        return self._parts[index].text.plain

    def index_at(self, position: int) -> int:
        """Return the index of the text at or before a position."""
        return max(0, bisect_right(self._starts, position) - 1)

    def lines_of(self, finding: Finding) -> Iterator[Finding]:
        """Divide a finding into its lines, without the keys that precede texts."""
        for line in _LINE.finditer(self.content, finding.start, finding.end):
            before = bisect_right(self._keys, (line.start() + 1, 0))
            start = max(line.start(), self._keys[before - 1][1] if before else 0)
            if start < line.end():
                yield replace(finding, start=start, end=line.end())

    def edits_by_text(self, edits: Iterable[Edit]) -> list[list[Edit]]:
        """Turn edits of the document's words into edits of each text."""
        found: list[list[Edit]] = [[] for _ in self.texts]
        for edit in edits:
            index = self.index_at(edit.start)
            part = self._parts[index]
            found[index].append(part.text.in_original(Edit(edit.start - part.start, edit.end - part.start, edit.text)))
        return found


def document_of(texts: Sequence[Text], tokens_column: str = "") -> Document:
    """Put each text on a line of its own, except that the words in `tokens_column` form one line."""
    pieces = []
    parts: list[_Part] = []
    keys = []
    length = 0
    for text in texts:
        lead = "\n" if parts else ""
        if text.place[0] == tokens_column and text.place[1:]:
            lead = " " if text.place[1] and parts else lead
        elif len(text.value) <= _LONGEST_FIELD and (key := text.key) not in _UNANNOUNCED:
            key = "name" if key == "Name" else key  # which may be a drug's, unlike a "Name:" on a form
            lead += f"{plain_text(' '.join(key.replace('_', ' ').split()))}: "
            keys.append((length, length + len(lead)))
        normal = normalized(text.value)
        length += len(lead) + len(normal.plain)
        parts.append(_Part(length - len(normal.plain), length, normal))
        pieces += [lead, normal.plain]
    return Document(texts, "".join(pieces), parts, keys)


def plain_text(text: str) -> str:
    """Return a text as a document holds it."""
    return normalized(text).plain
