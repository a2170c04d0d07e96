"""Pure functions for word segmentation, including scripts without spaces and scripts with combining marks."""

import re
from collections.abc import Iterator, Sequence
from unicodedata import category

# In scripts without spaces between words, each character counts as a word. These are Han, kana, Bopomofo and Yi ...
_IDEOGRAPHS = (
    "\u3005-\u3007\u3031-\u3035\u303b\u3041-\u30fa\u30fc-\u312f\u31a0-\u31bf\u31f0-\u31ff\u3400-\u4dbf\u4e00-\u9fff"
    "\ua000-\ua4cf\uf900-\ufaff\uff66-\uff9f\U00016fe0-\U00018aff\U0001b000-\U0001b2ff\U00020000-\U0003ffff"
)
# ... and Thai, Lao, Tibetan, Burmese, Khmer and related scripts.
_LETTERS = "\u0e00-\u109f\u1780-\u17ff\u1950-\u19ff\u1a20-\u1aaf\u1b00-\u1b7f\ua980-\ua9ff\uaa60-\uaadf"
_UNSPACED = _IDEOGRAPHS + _LETTERS
# Approximate characters per word.
_IDEOGRAPHS_A_WORD = 2
_LETTERS_A_WORD = 5
# Hebrew, Arabic and Indic scripts have spaces between words, but their letters are joined or carry combining marks.
_JOINED = "\u0590-\u0dff\ufb1d-\ufdff\ufe70-\ufefc"
_OTHERS = "\u1100-\u139f\uac00-\ud7ff"  # Hangul, Ethiopic
_MARKS = "".join(sign for sign in map(chr, range(0x300, 0x1F000)) if category(sign)[0] == "M")
_WORD = re.compile(rf"\w[\w{_MARKS}\u200c\u200d]*|[^\w\s]")
_ALONE = re.compile(rf".[{_MARKS}]*")
_CHARACTER = re.compile(rf"[{_UNSPACED}][{_MARKS}]*|[^{_UNSPACED}]+")
_IS_IDEOGRAPH = re.compile(f"[{_IDEOGRAPHS}]")
_IS_UNSPACED = re.compile(f"[{_UNSPACED}]")
_IS_JOINED = re.compile(f"[{_JOINED}]")
_IS_FOREIGN = re.compile(f"[{_UNSPACED}{_JOINED}{_OTHERS}]")


def words_in(text: str, begin: int, end: int) -> Iterator[int]:
    """Yield the start offset of each word in `text[begin:end]`."""
    for found in _WORD.finditer(text, begin, end):
        if found.end() - found.start() > 1 and _IS_UNSPACED.search(text, found.start(), found.end()):
            yield from (each.start() for each in _CHARACTER.finditer(text, found.start(), found.end()))
        else:
            yield found.start()


def is_unspaced(text: str) -> bool:
    """Return whether most of the text is in a script without spaces between words."""
    characters = len(_IS_UNSPACED.findall(text))
    if not characters:
        return False
    ideographs = len(_IS_IDEOGRAPH.findall(text))
    others = sum(found[0][0].isalnum() and not _IS_UNSPACED.search(found[0]) for found in _WORD.finditer(text))
    return ideographs / _IDEOGRAPHS_A_WORD + (characters - ideographs) / _LETTERS_A_WORD >= others


def is_foreign(text: str) -> bool:
    """Return whether most words are in a script that a European-language tokenizer may know only letter by letter."""
    if not _IS_FOREIGN.search(text):
        return False
    words = [found[0] for found in _WORD.finditer(text) if found[0][0].isalnum()]
    return 2 * sum(_IS_FOREIGN.search(word) is not None for word in words) > len(words)


def is_spelled_out(tokens: Sequence[str]) -> bool:
    """Return whether the tokens are the single characters, spaces and punctuation of a text in a script with words."""
    signs = [token for token in tokens if token.strip()]
    return len(signs) > 1 and all(map(_ALONE.fullmatch, signs)) and any(map(_IS_JOINED.search, signs))
