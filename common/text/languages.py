"""Writing systems, and the codes of languages: de, deu, de_DE and deu_Latn are all German."""

import re
from collections.abc import Iterable

LANGUAGE_CODE = re.compile(r"[a-z]{2,3}([_-][A-Za-z]{2,4})?")
# ISO 639-3 and ISO 639-1 codes of common languages. Any other language must be spelled alike.
_TWO_LETTERS = dict(
    pair.split(":")
    for pair in """
    afr:af amh:am ara:ar arb:ar ben:bn bul:bg cat:ca ces:cs cmn:zh cym:cy dan:da deu:de ell:el eng:en est:et eus:eu
    fas:fa fin:fi fra:fr gle:ga guj:gu hau:ha heb:he hin:hi hrv:hr hun:hu ind:id isl:is ita:it jpn:ja kan:kn kaz:kk
    kor:ko lit:lt lvs:lv mal:ml mar:mr mlt:mt nld:nl nob:no npi:ne pes:fa pol:pl por:pt ron:ro rus:ru slk:sk slv:sl
    som:so spa:es srp:sr swe:sv swh:sw tam:ta tel:te tgl:tl tha:th tur:tr ukr:uk urd:ur vie:vi xho:xh yor:yo zho:zh
    zsm:ms zul:zu""".split()  # noqa: SIM905
)

# Thai, Lao, Burmese, Khmer, Japanese and Chinese have no spaces, so each character is a word.
UNSPACED_RANGES = r"\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3040-\u9fff"
UNSPACED = re.compile(f"[{UNSPACED_RANGES}]")


def spelling_among(code: str, names: Iterable[str]) -> str:
    """Return the name that is this code, or else the only one that stands for its language, or else ""."""
    found = [name for name in names if LANGUAGE_CODE.fullmatch(name) and _language(name) == _language(code)]
    return code if code in found else found[0] if len(found) == 1 else ""


def _language(code: str) -> str:
    first = re.split("[_-]", code)[0]
    return _TWO_LETTERS.get(first, first)
