"""A site's own questions with known answers (`data.questions`), and whether a reply is right."""

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from raflora.worker.data.records.conversations import response_in
from raflora.worker.readers.reading import read_rows
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.scoring.word_overlap import words_of

MAX_QUESTIONS = 500  # each evaluation answers all of them
_YES_OR_NO = (" yes ", " no ")
_NUMBER = re.compile(r"\S*\d\S*")
_USUAL_COLUMNS = ("question", "answer")
_ANSWER_NAMES = ("answer", "answers", "response", "reply")


@dataclass(frozen=True)
class KnownAnswer:
    """One row of the table."""

    where: str
    question: str
    answer: str

    def is_given_by(self, reply: str, answers: Collection[str]) -> bool:
        """Return whether the reply has this answer, and none of the table's other `answers` that could replace it.

        A rival is of the same kind, and is part of neither the answer nor the question.
        """
        own = _spaced(self.answer)
        said = _spaced(reply)
        if own in _YES_OR_NO:  # both words also occur inside sentences
            return said.startswith(own)
        rivals = (each for each in map(_spaced, answers) if _kind_of(each) == _kind_of(own))
        return own in said and not any(each in said and each not in own + _spaced(self.question) for each in rivals)


def read_questions(path: Path) -> Sequence[KnownAnswer]:
    """Read the columns `question` and `answer`, or else a table's only two. Raises DataError.

    Of those, the answers are the second, unless the first is named so.
    """
    rows = list(islice(read_rows(path.expanduser(), _USUAL_COLUMNS), MAX_QUESTIONS + 1))
    if not 0 < len(rows) <= MAX_QUESTIONS:
        found = f"more than {MAX_QUESTIONS}" if rows else "no"
        raise DataError(f"data.questions: {path} has {found} questions below its header; 1 to {MAX_QUESTIONS} fit")
    return [_known_answer(row) for row in rows]


def _known_answer(row: Row) -> KnownAnswer:
    columns = sorted(row.values, key=lambda name: name.strip().casefold() in _ANSWER_NAMES)
    if row.values.keys() >= set(_USUAL_COLUMNS):
        columns = list(_USUAL_COLUMNS)
    elif len(columns) > 2:
        columns = [name for name in columns if row.values[name] != ""]  # a separator at the end of each line adds one
    if len(columns) != 2:
        raise DataError(
            f"{row.where}: has the columns {', '.join(row.values)}; data.questions needs two, a question and its answer"
        )
    question, answer = (response_in(row, column) for column in columns)
    if not words_of(answer):
        raise DataError(f"{row.where}: the answer has no word or number, so no reply could be checked")
    return KnownAnswer(row.where, question, answer)


def _spaced(text: str) -> str:
    return f" {' '.join(words_of(text))} "


def _kind_of(spaced: str) -> str:
    """Return what "12 days" shares with "30 days", and a name with any other."""
    return _NUMBER.sub("0", spaced) if spaced in _YES_OR_NO or _NUMBER.search(spaced) else ""
