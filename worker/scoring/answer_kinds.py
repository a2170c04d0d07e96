"""The kinds of reference answers, and for each kind the form in which a wholly right answer equals its reference."""

import re
from collections.abc import Hashable
from enum import Enum, auto
from functools import lru_cache

from raflora.common.text.languages import UNSPACED
from raflora.worker.data.records.answers import comparable_text
from raflora.worker.scoring.json_values import split_json
from raflora.worker.scoring.word_overlap import words_of

_SHORT_WORDS = 5
_NAME_WORDS = 2  # in a list that ends like a sentence, longer items may be clauses
_WORDS_PER_SYMBOL = 6  # code has at most so many
_FENCED = re.compile(r"```(?:[\w+-]*\n|json)?((?:(?!```).)*)```", re.DOTALL | re.IGNORECASE)
_SQL = re.compile(
    r"(select\s.*\sfrom\s|insert\s+into\s|update\s+\S+\s+set\s|delete\s+from\s|with\s+(recursive\s+)?\w+\s+as\s*\("
    r"|(create|alter|drop)\s+(table|view|index)\s)",
    re.DOTALL | re.IGNORECASE,
)
_SQL_TOKEN = re.compile(r"""('(?:[^']|'')*'|"[^"]*"|`[^`]*`)|(--[^\n]*|[\w.]+|[<>=!|]+|\S)""")
_CODE_SYMBOL = re.compile(r"[=<>{}\[\]|_\\^]|&&|[a-zA-Z]\(|\s--?[a-zA-Z]|\s\.?/\w|\S [+*/] |:\n[ \t]")
_RESULT = re.compile(
    r"(?:####|\banswer is:?|\banswer:)([^\n]{1,60})\Z|\\boxed\{([^\n]{1,60})\}[\s$.\\\])]*\Z", re.IGNORECASE
)
_EQUALS_NUMBER = re.compile(r"(?<![<>=!])= ?-?\$?\d[\w .,]{0,20}\Z")
_NUMBER_LIST = re.compile(r"-?[\d.]+([,;] -?[\d.]+)+")
_MEGA = re.compile(r"(?<=\d)( ?)M(?=[A-Za-z]{0,2}\b)")  # in lower case, 5 MW would equal 5 mW
_SEPARATOR = re.compile(r"[,;\t\n\u3001\uff0c\uff1b\u060c\u061b→]")
_KEY = re.compile(r"[^:\uff1a]{1,40}[:\uff1a]")
_FINAL_PERIOD = re.compile(r"[.\u3002\u0964\u06d4]\Z")  # also that of Chinese and Japanese, Hindi and Urdu
# Other zeros stay: 3.10 may be a version, 007 a code, and 1.000 a thousand.
_WHOLE_NUMBER = re.compile(r"(-?(?:[1-9]\d{0,2}(?:,\d{3})+|\d+))(?:\.00?)?")


class AnswerKind(Enum):
    """What a reference answer is."""

    JSON = auto()  # also inside other text, as in a tool call
    SQL = auto()
    RESULT = auto()  # a worked solution that ends with its marked result
    CODE = auto()  # also markup and formulas
    SHORT = auto()  # a label, a number or a few words
    LIST = auto()  # of short items, which may have keys
    FREE_TEXT = auto()


@lru_cache(maxsize=512)
def kind_of(reference: str) -> AnswerKind:
    """Return the first kind that fits a reference."""
    text = bare_text(reference)
    is_sentence = bool(_FINAL_PERIOD.search(text))
    is_fenced = text != comparable_text(reference).strip()
    has_symbols = _WORDS_PER_SYMBOL * len(_CODE_SYMBOL.findall(text)) >= _num_words(text)
    fits = {
        AnswerKind.SQL: _SQL.match(text) and not is_sentence,
        AnswerKind.JSON: _is_json(text, is_sentence=is_sentence),
        AnswerKind.RESULT: _result_in(text),
        AnswerKind.CODE: is_fenced or (has_symbols and not is_sentence),
        AnswerKind.SHORT: _num_words(text) <= _SHORT_WORDS,
        AnswerKind.LIST: _is_list(text, is_sentence=is_sentence),
    }
    return next((kind for kind, is_fitting in fits.items() if is_fitting), AnswerKind.FREE_TEXT)


@lru_cache(maxsize=512)
def normal_form(text: str, kind: AnswerKind) -> Hashable:
    """Return a text without the differences that cannot change the meaning of an answer of this kind."""
    text = bare_text(text)
    match kind:
        case AnswerKind.JSON:
            return tuple(split_json(text))
        case AnswerKind.SQL:
            return tuple(quoted or other.lower() for quoted, other in _SQL_TOKEN.findall(text.removesuffix(";")))
        case AnswerKind.CODE:
            return tuple(line.rstrip() for line in text.splitlines() if line.strip())
        case AnswerKind.RESULT:
            return _plain_form(_result_in(text) or text)
    return _plain_form(text)


def may_end_with_result(reference: str) -> bool:
    """Return whether a reference's last number may stand for all of it, as in a sentence or a calculation."""
    kind = kind_of(reference)
    text = bare_text(reference)
    if kind in (AnswerKind.CODE, AnswerKind.LIST):
        return bool(_EQUALS_NUMBER.search(text))
    return kind not in (AnswerKind.SQL, AnswerKind.JSON) and not _NUMBER_LIST.fullmatch(text)


def bare_text(text: str) -> str:
    """Return an answer without its reasoning, and without a code fence around all of it."""
    text = comparable_text(text).strip()
    return fenced[1].strip() if (fenced := _FENCED.fullmatch(text)) else text


def _num_words(text: str) -> float:
    """Two characters of a script without spaces count as a word. A symbol counts as none."""
    return sum(0.5 if UNSPACED.match(word) else 1 for word in words_of(text) if word[0].isalnum())


def _is_json(text: str, *, is_sentence: bool) -> bool:
    """An explanation that quotes a little JSON is a free text."""
    parts = split_json(text)
    between = [part for part in parts if isinstance(part, str)]
    is_mostly_text = is_sentence and 3 * sum(map(len, between)) > 2 * len(text)
    return len(between) < len(parts) and not is_mostly_text


def _result_in(text: str) -> str:
    found = _RESULT.search(text)
    result = (found[1] or found[2]).strip() if found else ""
    return result if _num_words(result) <= _SHORT_WORDS else ""


def _is_list(text: str, *, is_sentence: bool) -> bool:
    items = [item for item in _SEPARATOR.split(text) if item.strip()]
    are_short = all(_num_words(_KEY.sub("", item, count=1)) <= _SHORT_WORDS for item in items)
    are_tags = all(word.isupper() or not any(map(str.isalpha, word)) for word in text.split())  # as in B-PER O O
    if not is_sentence:
        return are_short or are_tags
    return all(_num_words(item) <= _NAME_WORDS for item in items) or (are_short and all(map(_KEY.match, items)))


def _plain_form(text: str) -> str:
    text = _MEGA.sub(r"\1mega", text)
    text = _FINAL_PERIOD.sub("", " ".join(text.lower().replace("\N{MINUS SIGN}", "-").split()))
    text = re.sub(r"\d", lambda digit: str(int(digit[0])), text)  # the digits of any script
    return number[1].replace(",", "") if (number := _WHOLE_NUMBER.fullmatch(text)) else text
