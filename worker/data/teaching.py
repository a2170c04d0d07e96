"""Whether a site's records teach a task or facts, where `data.teaches` leaves that to the worker. Pure.

A task's answers follow from their prompts, and a fact has to be known. Texts alone cannot prove either, so only
records that clearly look facts up count as facts. docs/decisions/0061 has the reasons.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence, Set

from raflora.worker.data.facts import (
    MOST_WORDS,
    QUESTION_MARKS,
    RARE,
    SENTENCE,
    SHORT,
    WORD,
    Dialogue,
    Words,
    asked_in,
    is_value,
    script_of,
    words_in,
)

_FULL_STOPS = (".", "!", "\u3002", "\uff01", "\u0964", "\u06d4")
_OPERAND = re.compile(r"(?<![A-Za-z\d-])\d|(?<!\S)'|[\"\u00ab\u2018\u201c\u201e\u300c]")  # a number or a quotation


def look_facts_up(records: Sequence[Dialogue]) -> bool:
    """Return whether most records give a brief answer to a brief request, and it cannot follow from the request.

    It cannot if it adds a few words to a bare question, or is mostly in sentences that also answer other requests.
    """
    script = script_of(records)
    brief = [record for record in records if _is_brief(record, script)]
    requests_of: dict[object, set[tuple[Words, ...]]] = defaultdict(set)  # by a sentence's wording or a whole answer
    for record in brief:
        for key in (*_wordings_in(record), _answers_in(record)):
            requests_of[key].add(_request_in(record, script))

    def is_lookup(record: Dialogue) -> bool:
        added = words_in("\n".join(_answers_in(record))) - _prompt_words(record)
        if not added or len(requests_of[_answers_in(record)]) >= RARE:  # a copy or a class
            return False
        request = _request_in(record, script)
        is_question = len(request) == 1 and request[0][-1].endswith(QUESTION_MARKS)
        wordings = list(_wordings_in(record))
        shared = [each for each in wordings if len(requests_of[each]) > 1]
        is_usual = 2 * sum(map(len, shared)) >= sum(map(len, wordings))
        return is_usual or (is_question and len(added) <= MOST_WORDS)

    return 2 * sum(map(is_lookup, brief)) > len(records)


def teaching_in_words(setting: str, *, has_facts: bool, counts_facts: bool) -> str:
    """Say what the site teaches, and how to change it if the worker has chosen."""
    said = "facts" if has_facts else "a task"
    if has_facts and not counts_facts:
        return f"{said}, but they are trained like a task: this federation or this site's policy counts none"
    if setting != "auto":
        return said
    if has_facts:
        return f"{said}; if its answers follow from their prompts, --set data.teaches=task"
    return f"{said}; to have its answers learned by heart, --set data.teaches=facts"


def _is_brief(record: Dialogue, script: Set[Words]) -> bool:
    """Return whether a short request, which has nothing to work on, gets short answers in sentences."""
    asked = " ".join(word for words in _request_in(record, script) for word in words)
    if record.has_steps or not 0 < len(WORD.findall(asked)) <= SHORT or _OPERAND.search(asked):
        return False
    return all(len(WORD.findall(text)) <= SHORT for text in _answers_in(record)) and any(_wordings_in(record))


def _request_in(record: Dialogue, script: Set[Words]) -> tuple[Words, ...]:
    return tuple(words for words in asked_in(record, len(record.turns)) if words and words not in script)


def _answers_in(record: Dialogue) -> tuple[str, ...]:
    return tuple(text for text, is_answer in record.turns if is_answer)


def _prompt_words(record: Dialogue) -> set[str]:
    return words_in("\n".join(text for text, is_answer in record.turns if not is_answer))


def _wordings_in(record: Dialogue) -> Iterator[str]:
    """Yield each sentence of the answers that ends like a statement, with gaps for persons and added values."""
    asked = _prompt_words(record) - words_in(" ".join(record.personal))
    for sentence in SENTENCE.findall("\n".join(_answers_in(record))):
        if sentence.endswith(_FULL_STOPS):
            words = enumerate(WORD.findall(sentence))
            yield " ".join(
                "_" if is_value(word, is_first=not place) and word.casefold() not in asked else word
                for place, word in words
            )
