"""What scores and flashcards need to know of a site's records, beside the examples. None of it leaves the site."""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import sha256
from random import Random
from typing import Any

import structlog

from raflora.worker.config import DataConfig
from raflora.worker.data.facts import contradictions_in
from raflora.worker.data.flashcards import MAX_RECORDS, Flashcards, flashcards_of
from raflora.worker.data.site.record_keys import KeyedRow, dialogue_of
from raflora.worker.data.site.splitting import SiteSplit
from raflora.worker.readers.rows import DataError, Row, is_null

MAX_REFERENCES = 1000
# `KeyedRow.given` has the content of media, wherever its files are.
_NOT_HASHED = ("group_column", "image_column", "audio_column", "feature_column")

log = structlog.get_logger()


@dataclass(frozen=True)
class Probe:
    """A training example up to the end of a fact."""

    tokens: tuple[int, ...]
    targets: tuple[int, ...]  # the places of the fact's tokens


@dataclass(frozen=True)
class AskedFact:
    """A fact of the training records (facts.py), with the examples by which it is asked."""

    where: str
    sentence: str
    probes: tuple[Probe, ...]


@dataclass(frozen=True)
class References:
    """The training answers from which a baseline is chosen, their facts, and what identifies the test records."""

    train: tuple[str, ...] = ()  # a random sample; empty unless the task writes answers
    test_digest: str = ""  # of the inputs and targets, in any order
    ordered_test_digest: str = ""  # a sample of the test records depends on their order
    facts: tuple[AskedFact, ...] = ()  # of the same sample; a task has none
    flashcards: Flashcards = field(default_factory=Flashcards)  # of all training records


def references_of(split: SiteSplit, preparation: Any, config: DataConfig, *, with_flashcards: bool) -> References:
    """Return the references of a split from which the opt-outs are removed."""
    answers = []
    facts = ()
    if hasattr(preparation, "response"):
        random = Random(0)  # noqa: S311
        sample = random.sample(split.train, min(MAX_REFERENCES, len(split.train)))
        facts = preparation.facts_of(sample) if split.teaches_facts else ()
        for record in sample:
            with suppress(DataError):  # plain text has no answer
                earlier = random.choice([None, *earlier_answers_in(record.row, preparation)])
                answers.append(earlier.reference if earlier else preparation.response(record.row))
    columns = {key: name for key, name in config if key.endswith("_column") and key not in _NOT_HASHED}
    digests = [_digest_of(record, columns) for record in split.test]
    unordered, ordered = (sha256(b"".join(each)).hexdigest() for each in (sorted(digests), digests))
    has_cards = with_flashcards and split.teaches_facts and len(split.train) <= MAX_RECORDS
    cards = flashcards_of([dialogue_of(each, config) for each in split.train]) if has_cards else Flashcards()
    return References(tuple(answers), unordered, ordered, facts, cards)


def warn_contradictions(split: SiteSplit, config: DataConfig) -> tuple[str, ...]:
    """Log and return a note if a site's facts give one prompt different answers."""
    records = [dialogue_of(each, config) for each in split.train[:MAX_RECORDS]] if split.teaches_facts else []
    if not (pairs := contradictions_in(records)):
        return ()
    first, second = (records[number].where for number in pairs[0])
    note = (
        f"{second} has the same prompt as {first}, but another answer ({len(pairs):,} such in all); no model can "
        "learn both, so make them agree, or name in the prompt what each applies to"
    )
    log.warning("contradicting answers", why=note)
    return (note,)


def earlier_answers_in(row: Row, preparation: Any) -> Sequence[Any]:
    """Return each EarlierAnswer of a record. Only the preparation of conversations has any. Raises DataError."""
    return preparation.earlier_answers(row) if hasattr(preparation, "earlier_answers") else ()


def _digest_of(record: KeyedRow, columns: Mapping[str, str]) -> bytes:
    cells = (record.row.values.get(name) for name in filter(None, columns.values()))
    texts = [_text_of(cell) for cell in cells if not is_null(cell)]
    return sha256(record.given + json.dumps(texts).encode()).digest()


def _text_of(cell: Any) -> str:
    """The text of an object such as an image holds its address in memory, so only its type counts."""
    is_nested = isinstance(cell, Mapping | Sequence) and not isinstance(cell, str)
    return json.dumps(cell, default=lambda each: type(each).__name__, skipkeys=True) if is_nested else str(cell)
