"""ROUGE-L in any script. Mathematical symbols count as words, because "< 5" and "> 5" differ in nothing else.

It is tested against `rouge-score`, which is too slow for the search for a constant answer.
"""

import re
import unicodedata
from collections import defaultdict
from collections.abc import Sequence
from functools import lru_cache

from raflora.common.text.languages import UNSPACED

_SIGN = re.compile(r"(?<![0-9a-z])-(?=\d)")
_IN_NUMBER = re.compile(r"(?<=\d)([.,:/])(?=\d)")


def rouge_l(reference: str, text: str) -> float:
    """Return the F1 score of the longest common subsequence of the two texts' words."""
    wanted = words_of(reference)
    given = words_of(text)
    return 2 * _common_length(wanted, given) / (len(wanted) + len(given)) if wanted else 0.0


@lru_cache(maxsize=512)  # the search for a constant answer compares the same texts many times
def words_of(text: str) -> tuple[str, ...]:
    """Return the words, numbers and symbols of a text in lower case, without its punctuation."""
    text = _SIGN.sub("\N{MINUS SIGN}", unicodedata.normalize("NFC", text.lower().replace("!=", "≠")))
    pieces = _IN_NUMBER.split(text)
    pieces[::2] = ["".join(map(_spaced, piece)) for piece in pieces[::2]]
    return tuple(UNSPACED.sub(r" \g<0> ", "".join(pieces)).split())


def _spaced(char: str) -> str:
    category = unicodedata.category(char)
    if category[0] in "LMN":  # letters, marks and numbers
        return char
    return f" {char} " if category in ("Sm", "Sc", "So") or char == "%" else " "


def _common_length(first: Sequence[str], second: Sequence[str]) -> int:
    """A row of the usual table is one integer, with a 0 bit wherever the row's value rises."""
    places = defaultdict[str, int](int)
    for place, word in enumerate(first):
        places[word] |= 1 << place
    ones = (1 << len(first)) - 1
    row = ones
    for word in second:
        matches = row & places[word]
        row = ((row + matches) | (row - matches)) & ones
    return len(first) - row.bit_count()
