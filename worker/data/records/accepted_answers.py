"""Lists of accepted answers, as in open question answering. The first is trained, and any of them is right."""

from typing import Any

from raflora.worker.config import DataConfig
from raflora.worker.readers.decoding import decoded
from raflora.worker.readers.rows import Row, replace_surrogates

ACCEPTED = "accepted"
LIST_ADVICE = (
    "if each text is an accepted answer: --set data.answer_form=accepted; to train such lists as JSON: "
    "--set data.answer_form=json"
)


def listed_answers(cell: Any) -> tuple[str, ...]:
    """Return the texts of a list, also inside the objects of SQuAD, TriviaQA and VQA. Any other cell has none."""
    match decoded(cell):
        case {"value": str(first), "aliases": list(aliases)}:
            texts = [first, *aliases]
        case {"text": list(texts), **rest} if rest.keys() <= {"answer_start", "answer_end"}:
            pass
        case list(entries):
            texts = list(map(_text_of, entries))
        case _:
            return ()
    are_texts = all(isinstance(text, str) for text in texts)
    return tuple(replace_surrogates(text) for text in texts if text.strip()) if are_texts else ()


def other_answers(row: Row, config: DataConfig) -> tuple[str, ...]:
    """Return the answers that are right besides the record's reference."""
    return listed_answers(row.values.get(config.response_column))[1:] if config.answer_form == ACCEPTED else ()


def _text_of(entry: Any) -> Any:
    match entry:
        case {"text": text, "answer_start": _} | {"answer": text, "answer_id": _}:
            return text
    return entry
