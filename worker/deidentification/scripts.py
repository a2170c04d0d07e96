"""The script in which a word is written, and the text in which the patterns can find no name. All of it is pure."""

import re
import unicodedata
from functools import lru_cache

from raflora.worker.deidentification.lexicon import names_of

LATIN = "LATIN"
_HAN = "CJK"
_JAPANESE = ("HIRAGANA", "KATAKANA", "KATAKANA-HIRAGANA", "IDEOGRAPHIC")  # which one text mixes with Chinese characters
_NOT_LATIN = re.compile(r"[^\W\d\x00-\u036f\u1e00-\u2bff]{2,}")  # a lone letter is a symbol, such as π


@lru_cache(1 << 14)
def script_of(letter: str) -> str:
    """Return Unicode's name of a letter's script, such as CYRILLIC."""
    script = unicodedata.name(unicodedata.normalize("NFKD", letter)[0], LATIN).partition(" ")[0]
    return _HAN if script in _JAPANESE else script


def unread_words(text: str, locale: str) -> list[str]:
    """Return the words in which the patterns find no name. They need capitals and the first names."""
    name = names_of(locale).last[0]
    read = {LATIN, script_of(name[0]) if name.istitle() else LATIN}
    return [word for word in _NOT_LATIN.findall(text) if script_of(word[0]) not in read]
