"""A set of values that is searched for word by word, whatever their case, accents and punctuation."""

import re
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property

from raflora.worker.deidentification.findings import WORD, folded
from raflora.worker.deidentification.spellings import Spellings

_WIDEST_GAP = 3  # characters between two words of a value


class Words:
    """The words of a text."""

    def __init__(self, text: str) -> None:
        self.text = text
        self.found: Sequence[re.Match[str]] = list(WORD.finditer(text))
        self.keys = [folded(word[0]) for word in self.found]


def key_of(value: str) -> str:
    """Return what all spellings of a value share: 555-0142 and 555 01 42, or Ada Lee and ADA-LEE."""
    key = ""
    for word in WORD.findall(value):
        key = _extended(key, folded(word))
    return key


class Phrases[Meaning]:
    """Values by their `key_of`, each with a meaning. A search takes the same time for few values as for many."""

    def __init__(self, meanings: Mapping[str, Meaning]) -> None:
        self.meanings = meanings
        self._keys = sorted(meanings)
        self._beginnings = {key[:length] for key in meanings for length in (1, 2, 3)}

    @cached_property
    def spellings(self) -> Spellings:
        """The other forms of the values that are one word."""
        return Spellings(key for key in self._keys if " " not in key and not re.search(r"\d", key))

    def find(self, words: Words) -> Iterator[tuple[int, int, Meaning]]:
        """Yield the start, the end and the meaning of each occurrence."""
        found = words.found
        for first, key in enumerate(words.keys if self._keys else ()):
            last = first
            longer = key
            while longer[:3] in self._beginnings and self._begins_a_value(longer):
                if longer in self.meanings:
                    yield found[first].start(), found[last].end(), self.meanings[longer]
                last += 1
                if last == len(found) or found[last].start() - found[last - 1].end() > _WIDEST_GAP:
                    break
                longer = _extended(longer, words.keys[last])

    def _begins_a_value(self, key: str) -> bool:
        place = bisect_left(self._keys, key)
        return place < len(self._keys) and self._keys[place].startswith(key)


def _extended(key: str, word: str) -> str:
    """Only two words of letters keep a space between them, or "Theo" would match "the O"."""
    return f"{key} {word}" if key and not key[-1].isdecimal() and not word.isdecimal() else key + word
