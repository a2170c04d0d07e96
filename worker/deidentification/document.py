"""A record's texts as the one document that the detectors search, so that a question is context for its answer.

The document has plain characters in place of invisible, full-width and escaped ones. All of it is pure.
"""

import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from unicodedata import normalize

from raflora.worker.deidentification.findings import Edit, Finding
from raflora.worker.deidentification.record_texts import KEY, Text
from raflora.worker.readers.layouts import CONTEXT_NAMES, PROMPT_NAMES, RESPONSE_NAMES

_UNANNOUNCED = frozenset({*PROMPT_NAMES, *CONTEXT_NAMES, *RESPONSE_NAMES, "content", "value", "text", "request", KEY})
_LONGEST_FIELD = 60  # characters; a shorter text follows its key, which tells what it is
_PLAIN = {
    **{code: code - 0xFEE0 for code in range(0xFF01, 0xFF5F)},
    **dict.fromkeys((0xA0, *range(0x2000, 0x200B), 0x202F, 0x3000), ord(" ")),
    **dict.fromkeys((*range(0x2010, 0x2014), 0x2212), ord("-")),
    **dict.fromkeys(range(0xD800, 0xE000), 0xFFFD),
    0x2019: ord("'"),
}
_HIDDEN = "[\u00ad\u200b-\u200f\u202a-\u202e\u2060\ufeff]|\\w[\u0300-\u036f]+"
_HIDDEN_IN_TEXT = re.compile(_HIDDEN)
_HIDDEN_IN_JSON = re.compile(rf"{_HIDDEN}|\\u[0-9a-fA-F]{{4}}|\\[\\nrtbf]")
_LINE = re.compile(r"[^\r\n]+")


@dataclass(frozen=True, slots=True)
class _Part:
    start: int
    end: int
    offsets: Sequence[int]  # in the text, of each of the part's characters and of its end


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
            found[index].append(
                Edit(part.offsets[edit.start - part.start], part.offsets[edit.end - part.start], edit.text)
            )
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
            lead += f"{plain_text(' '.join(key.replace('_', ' ').split()))}: "
            keys.append((length, length + len(lead)))
        plain, offsets = _plain_with_offsets(text.value)
        length += len(lead) + len(plain)
        parts.append(_Part(length - len(plain), length, offsets))
        pieces += [lead, plain]
    return Document(texts, "".join(pieces), parts, keys)


def plain_text(text: str) -> str:
    """Return a text as a document holds it."""
    return _plain_with_offsets(text)[0]


def _plain_with_offsets(text: str) -> tuple[str, Sequence[int]]:
    has_escapes = "\\" in text and '":' in text  # JSON inside prose
    if text.isascii() and not has_escapes:
        return text, range(len(text) + 1)
    text = text.translate(_PLAIN)
    pieces = []
    offsets: list[int] = []
    done = 0
    for found in (_HIDDEN_IN_JSON if has_escapes else _HIDDEN_IN_TEXT).finditer(text):
        shown = _shown(found[0])
        pieces += [text[done : found.start()], shown]
        offsets += [*range(done, found.start()), *[found.start()] * len(shown)]
        done = found.end()
    if not done:
        return text, range(len(text) + 1)
    return "".join([*pieces, text[done:]]), [*offsets, *range(done, len(text) + 1)]


def _shown(hidden: str) -> str:
    if hidden.startswith("\\u"):
        return chr(int(hidden[2:], 16)).translate(_PLAIN)
    if hidden.startswith("\\"):
        return "\\" if hidden == "\\\\" else "\n"
    return normalize("NFC", hidden)[0] if hidden[1:] else ""
