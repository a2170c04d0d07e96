"""The grade of a generated answer, by the metric that suits its reference. No model is used."""

import json
import re
from collections import Counter
from collections.abc import Iterator
from typing import Any, NoReturn, TypeAlias

from raflora.common.reports.answer_scores import EXACT_MATCH, FIELD_F1, ROUGE_L, Grade
from raflora.worker.data.records.answers import comparable_text
from raflora.worker.trainer.tasks.seq2seq import rouge_l, words_of

_SHORT_WORDS = 5
_FINAL_PERIOD = re.compile(r"[.\u3002\u0964\u06d4]\Z")  # also that of Chinese and Japanese, Hindi and Urdu
_CODE_FENCE = re.compile(r"\A```(json)?|```\Z", re.IGNORECASE)
_Field: TypeAlias = tuple[tuple[str, ...], str]  # the keys that lead to a value, and that value


def metric_for(reference: str) -> str:
    """Return the metric for answers to a record with this reference."""
    reference = comparable_text(reference)
    if _fields_in(reference):
        return FIELD_F1
    return EXACT_MATCH if len(words_of(reference)) <= _SHORT_WORDS else ROUGE_L


def grade(reference: str, *, answer: str, is_cut: bool) -> Grade:
    """Grade a whole answer. One that was cut scores 0, because its rest could say anything."""
    if is_cut:
        return Grade()
    metric = metric_for(reference)
    reference = comparable_text(reference)
    answer = comparable_text(answer)
    if metric == EXACT_MATCH:
        return Grade(float(_normalized(answer) == _normalized(reference)), has_stopped=True)
    if metric == ROUGE_L:
        return Grade(rouge_l(reference, answer), has_stopped=True)
    wanted = _fields_in(reference)
    given = _fields_in(answer)
    score = 2 * (wanted & given).total() / (wanted.total() + given.total())
    return Grade(score, has_stopped=True, is_valid_json=bool(given))


def _normalized(text: str) -> str:
    return _FINAL_PERIOD.sub("", " ".join(text.casefold().replace("\N{MINUS SIGN}", "-").split()))


def _fields_in(text: str) -> Counter[_Field]:
    """Return the fields of a JSON object or list, which may be in a code fence. Any other text has none."""
    try:
        value = json.loads(_CODE_FENCE.sub("", text.strip()), parse_constant=_refuse_constant)
        return Counter(_fields_of(value, ()) if isinstance(value, dict | list) else ())
    except (ValueError, RecursionError):
        return Counter()


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON, although Python reads it")


def _fields_of(value: Any, keys: tuple[str, ...]) -> Iterator[_Field]:
    """An item of a list is one field in any position, so that two drugs with swapped doses are both wrong."""
    if isinstance(value, dict) and value:
        for key, inner in value.items():
            yield from _fields_of(inner, (*keys, key))
    elif isinstance(value, list) and value:
        yield from ((keys, _canonical([item])) for item in value)
    else:
        yield keys, _canonical(value)


def _canonical(value: Any) -> str:
    def number(text: str) -> float:
        return int(float(text)) if float(text).is_integer() else float(text)

    return json.dumps(json.loads(json.dumps(value), parse_float=number), sort_keys=True)
