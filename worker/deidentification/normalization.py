"""A text as a reader sees it: without markup, and with plain characters for escaped, invisible and full-width ones.

Each character keeps its place in the original, so that a replacement leaves the markup as it is. All of it is pure.
"""

import html
import re
from collections.abc import Sequence
from dataclasses import dataclass
from unicodedata import normalize

from raflora.worker.deidentification.findings import Edit

_PLAIN = {
    **{code: code - 0xFEE0 for code in range(0xFF01, 0xFF5F)},
    **dict.fromkeys((0xA0, *range(0x2000, 0x200B), 0x202F, 0x3000), ord(" ")),
    **dict.fromkeys((*range(0x2010, 0x2014), 0x2212), ord("-")),
    **dict.fromkeys(range(0xD800, 0xE000), 0xFFFD),
    **dict.fromkeys((0x2BC, 0x2019), ord("'")),
}
_INVISIBLE = re.compile("[\u00ad\u200b-\u200f\u202a-\u202e\u2060\ufeff]")
_INLINE = "(?i:[biu]|em|strong|span|code|mark|small|a|font)"
# A tag with attributes stays visible, since these can hold an identifier. So does the star of a product or a birth.
_MARKUP = re.compile(
    rf"</?{_INLINE}>|(?<!\*)(?!(?<=\d)\*\*\d)\*{{2,3}}(?!\*)|~~|`|"
    r"(?<![\w)*])(?:\*(?=[\w(+][^*\n]{0,200}(?<! )\*(?![\w(]))|_{1,2}(?=[^\W_]|[(+]))|"
    r"(?<=[\w.:)])(?:\*|_{1,2})(?![\w(*$]|\.\d| [\d(])"
)
_HEX = "[0-9A-Fa-f]"
_FORMS = {
    "space": rf"</{_INLINE}><{_INLINE}>",
    "markup": _MARKUP.pattern,
    "cell": r"(?i:</t[dh]>\s{0,40}<t[dh]>)",
    "line": r"(?i:(?:</?(?:br ?/?|p|div|li|t[dhr]|thead|tbody|table)>\s{0,40}){1,8})",
    "entity": rf"&(?:amp;)?(?:#[0-9]{{2,6}}|#[xX]{_HEX}{{2,5}}|[A-Za-z]{{2,8}});",
    "utf8": rf"%[2-7]{_HEX}|[%=][CDcd]{_HEX}[%=][89ABab]{_HEX}|[%=][Ee]{_HEX}(?:[%=][89ABab]{_HEX}){{2}}",
    "misread": f"[ÃÄÅ][\x80-\xbf{bytes(range(0x80, 0xA0)).decode('cp1252', 'ignore')}]",  # UTF-8 read as Windows-1252
    "code": rf"\\{{1,2}}(?:u{_HEX}{{4}}|x{_HEX}{{2}})",
    "escaped": r"\\[\\/_*.()+@#|'\"-]",
    "control": r"\\[nrt]",
    "accented": r"\w[\u0300-\u036f]{1,8}",
    "invisible": _INVISIBLE.pattern,
}
_HIDDEN = re.compile("|".join(f"(?P<{name}>{form})" for name, form in _FORMS.items()))
_SIGN = re.compile(r"[<*~`_&%=\\]")  # an ASCII text without one is plain
_FIXED = {"space": " ", "markup": "", "cell": " | ", "line": "\n", "control": "\n", "invisible": ""}


@dataclass(frozen=True, slots=True)
class Normalized:
    """A text and its plain form."""

    original: str
    plain: str
    starts: Sequence[int]  # in the original, of each plain character and of the end
    ends: Sequence[int]  # in the original, of the beginning and of each plain character

    def in_original(self, edit: Edit) -> Edit:
        """Return the edit of the original for one of the plain form. Markup inside of it follows the new text."""
        start = self.starts[edit.start]
        end = max(start, self.ends[edit.end])
        inside = (each[0] for each in _MARKUP.finditer(self.original, start, end) if each[0] not in "*__")
        return Edit(start, end, edit.text + "".join(inside))


def normalized(text: str) -> Normalized:
    """Return a text with its plain form."""
    if text.isascii() and not _SIGN.search(text):
        return Normalized(text, text, range(len(text) + 1), range(len(text) + 1))
    narrow = text.translate(_PLAIN)
    pieces = []
    starts: list[int] = []
    ends = [0]
    done = 0
    for found in _HIDDEN.finditer(narrow):
        if (shown := _shown(found)) != found[0]:
            pieces += [narrow[done : found.start()], shown]
            starts += [*range(done, found.start()), *[found.start()] * len(shown)]
            ends += [*range(done + 1, found.start() + 1), *[found.end()] * len(shown)]
            done = found.end()
    starts += range(done, len(text) + 1)
    ends += range(done + 1, len(text) + 1)
    return Normalized(text, "".join([*pieces, narrow[done:]]), starts, ends)


def _shown(found: re.Match[str]) -> str:
    written = found[0]
    match found.lastgroup:
        case "entity":
            shown = html.unescape(written.replace("&amp;", "&", written.count(";") - 1))
        case "utf8":
            shown = bytes.fromhex(re.sub("[%=]", "", written)).decode(errors="replace")
        case "misread":
            shown = b"".join(char.encode("latin-1" if char <= "ÿ" else "cp1252") for char in written).decode()
        case "code":
            shown = chr(int(written.lstrip("\\")[1:], 16))
        case "escaped":
            shown = written[1]
        case "accented":
            shown = normalize("NFC", written)[0]
        case "control" if re.search(r"\b[A-Z]:\\[^\s\"]*$", found.string[max(0, found.end() - 80) : found.end()]):
            shown = written  # a part of a Windows path
        case name:
            shown = _FIXED[str(name)]
    return _INVISIBLE.sub("", shown.translate(_PLAIN))
