"""What identifies a record in any file format and under any label settings: its person and its normalized input."""

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any

import numpy as np

from raflora.common.tasks import Input, Target, task_spec
from raflora.worker.config import DataConfig
from raflora.worker.data.columns.checks import CAUSAL_LM, ENTITIES, Table
from raflora.worker.data.facts import Dialogue
from raflora.worker.data.groups import persons_of
from raflora.worker.data.hold_out import text_fingerprint
from raflora.worker.data.progress import with_progress
from raflora.worker.data.records.conversations import (
    PROMPT_RESPONSE,
    Conversation,
    Instruction,
    PlainText,
    format_of,
    read_main_columns,
    read_record,
)
from raflora.worker.data.records.image_records import mark_images, record_format
from raflora.worker.data.records.turns import ASSISTANT, turns_in
from raflora.worker.readers.decoding import Verbatim, as_json
from raflora.worker.readers.rows import DataError, Row, is_null, parse_literal, unwrapped

_FEATURE_DIGITS = 4  # of a record's largest value


@dataclass(frozen=True, slots=True)
class KeyedRow:
    """A record and what identifies it."""

    row: Row
    person: str | None  # the canonical ID
    given: bytes  # a digest of the model's input
    answer: bytes = b""  # a digest of the text that the model learns to write
    images: bytes = b""  # a digest of a conversation's images, which all questions about them share
    details: bytes = b""  # a digest of a conversation's tool calls and reasoning, on which no split depends

    def content(self, *, with_answers: bool) -> bytes:
        """Return what identifies the record without its person."""
        return self.given + self.answer if with_answers else self.given


def keyed_rows(table: Table) -> list[KeyedRow]:
    """Return the records with their keys. What an unusable record lacks is reported when it is prepared."""
    plain = table.config.model_copy(update={"chat": False, "prompt_template": "{prompt}"})
    found = []
    for row, person in zip(with_progress(table.rows, "splitting"), persons_of(table.rows, table.config), strict=True):
        digests: tuple[bytes, ...] = (b"", b"")
        with suppress(DataError):
            digests = _digests(row, table.task or _likely_task(row, plain), plain)
        found.append(KeyedRow(row, person, *digests))
    return found


def image_text_digests(row: Row, config: DataConfig) -> tuple[bytes, bytes, bytes, bytes]:
    """Return the digests of a record with any images, in the order of KeyedRow. The input includes the images."""
    from raflora.worker.data.images.reading import image_fingerprint  # noqa: PLC0415 # needs Pillow

    marked = mark_images(row, config)
    images = [image_fingerprint(*cell) for cell in marked.images]
    settings = config.model_copy(update={"format": record_format(row, config)})
    asked, answered, details = _language_digests(marked.row, settings)
    given = blake2b(b"".join(images) + asked, digest_size=16).digest()
    return given, answered, b"".join(sorted(set(images))), details


def _likely_task(row: Row, config: DataConfig) -> str:
    """Return a task that reads this record, for a caller that names none."""
    tasks = {
        config.image_column: "image-classification",
        config.audio_column: "speech-to-text",
        config.feature_column: "feature-classification",
        config.messages_column: CAUSAL_LM,
        config.chosen_column: "dpo",
        config.prompt_column: "seq2seq",
    }
    return next((task for column, task in tasks.items() if column in row.values), ENTITIES)


def _digests(row: Row, task: str, config: DataConfig) -> tuple[bytes, ...]:
    """Return the digests that a record of this task has, in the order of KeyedRow."""
    spec = task_spec(task)
    if spec.is_vision_language:
        return image_text_digests(row, config)
    if task == CAUSAL_LM:
        asked, answered, details = _language_digests(row, config)
        return asked, answered, b"", details
    if spec.input is Input.TEXT:
        has_words = task == ENTITIES and not is_null(row.values.get(config.tokens_column))
        return _digest_of(row, config.tokens_column if has_words else config.text_column, config.text_pair_column), b""
    if spec.input is not Input.PROMPT:
        return _media_digest(row, spec.input, getattr(config, spec.input.value)), b""
    is_pair = spec.target is Target.PREFERENCE
    answer = _digest_of(row, *((config.chosen_column, config.rejected_column) if is_pair else [config.response_column]))
    if is_null(row.values.get(config.prompt_column)):  # each answer is a whole conversation
        return answer, b""
    return _digest_of(row, config.prompt_column, config.context_column, *config.option_columns), answer


def text_digests(row: Row, config: DataConfig) -> tuple[bytes, bytes]:
    """Return the digests of a language model's input and of its answers. Raises DataError."""
    return _language_digests(row, config)[:2]


def dialogue_of(record: KeyedRow, config: DataConfig) -> Dialogue:
    """Return a language model's record as the search for facts reads it. Plain text has no answers."""
    row = record.row
    turns: Sequence[tuple[str, bool]] = ()
    has_steps = False
    with suppress(DataError):  # it is reported when the record is prepared
        match read_record(row, config, format_of(row, config)):
            case Instruction(prompt, response):
                turns = (prompt, False), (response, True)
            case Conversation(messages):
                turns = [(turn.content, turn.role == ASSISTANT and turn.is_target) for turn in messages]
                has_steps = any(turn.reasoning or turn.calls for turn in messages)
    personal = [value for value, _ in row.withheld]
    names = [value for value, kind in row.withheld if kind == "name"]
    person = record.person or max(names or personal, key=len, default=None)
    return Dialogue(turns, row.where, person, personal, has_steps)


def _language_digests(row: Row, config: DataConfig) -> tuple[bytes, bytes, bytes]:
    """Return those of `text_digests`, and that of any details."""
    kind = format_of(row, config)
    match read_main_columns(_identifying_cells(row, config) if kind == PROMPT_RESPONSE else row, config, kind):
        case Instruction(prompt, response):
            return text_fingerprint(prompt), text_fingerprint(response), b""
        case PlainText(text):
            return text_fingerprint(text), b"", b""
        case Conversation(messages):
            asked = [turn.content for turn in messages if turn.role != ASSISTANT]
            answered = [turn.content for turn in messages if turn.role == ASSISTANT]
            beside = [(turn.reasoning, [call["function"] for call in turn.calls]) for turn in messages]
            details = list(filter(None, _texts(beside)))
            return text_fingerprint(*asked), text_fingerprint(*answered), text_fingerprint(*details) if details else b""


def _identifying_cells(row: Row, config: DataConfig) -> Row:
    """Return the cells in a reading that never changes. Stored digests and splits must outlast any better one."""
    cells = dict(row.values.items())
    prompt = cells.get(config.prompt_column)
    if isinstance(prompt, str):
        cells[config.prompt_column] = Verbatim(prompt)
    elif turns_in(prompt):
        cells.pop(config.context_column or "", None)
        if turns_in(cells.get(config.response_column)):
            return Row(row.where, row.folder, cells)
    if isinstance(response := unwrapped(cells.get(config.response_column)), str | Mapping) or type(response) is int:
        cells[config.response_column] = Verbatim(response if isinstance(response, str) else as_json(response))
    return Row(row.where, row.folder, cells)


def _media_digest(row: Row, kind: Input, column: str) -> bytes:
    if kind is Input.IMAGE:
        from raflora.worker.data.images.reading import image_fingerprint  # noqa: PLC0415 # needs Pillow

        return image_fingerprint(row[column], row.where, row.file)
    if kind is Input.AUDIO:
        from raflora.worker.data.records.audio import audio_fingerprint  # noqa: PLC0415 # needs the speech extra

        return audio_fingerprint(row, column)
    with suppress(TypeError, ValueError, OverflowError), np.errstate(over="ignore"):
        values = np.asarray(parse_literal(row[column]), np.float32).astype(np.float64)
        # Only the leading digits count, because a text format may drop the last ones. Adding 0 turns -0 into 0.
        decimals = _FEATURE_DIGITS - math.ceil(math.log10(np.abs(values).max() or 1.0))
        return blake2b((values.round(decimals) + 0.0).tobytes(), digest_size=16).digest()
    return b""


def _digest_of(row: Row, *columns: str | None) -> bytes:
    return text_fingerprint(" ".join(text for name in filter(None, columns) for text in _texts(row.values.get(name))))


def _texts(cell: Any) -> Iterator[str]:
    """Yield the texts in a cell. A list or an object may be stored as such, or as its JSON."""
    if isinstance(cell, str) and cell.lstrip().startswith(("[", "{")):
        cell = parse_literal(cell.strip())
    if isinstance(cell, Mapping):
        cell = [cell[key] for key in sorted(cell, key=str)]
    if isinstance(cell, Sequence) and not isinstance(cell, str | bytes):
        for part in cell:
            yield from _texts(part)
    elif not is_null(cell, may_lack=True):
        yield str(cell)
