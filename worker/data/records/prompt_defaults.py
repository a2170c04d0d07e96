"""The system message and the tools that a site's training records share, and their use in a later question."""

import json
from collections import Counter
from dataclasses import replace
from itertools import takewhile

from raflora.common.reports.preprocessing import with_system_message
from raflora.worker.adapter_files.prompting import DEFAULT_NEW_TOKENS, VARYING_MESSAGES, VARYING_TOOLS, PromptDefaults
from raflora.worker.config import DataConfig
from raflora.worker.data.records.conversations import Conversation, Instruction, PlainText, Record, read_record
from raflora.worker.data.records.side_columns import side_values
from raflora.worker.data.records.turns import SYSTEM, USER
from raflora.worker.readers.rows import Row

_SHARED = 0.9  # of the records, so that a few irregular ones do not cost the others their default


class _Texts:
    """A count of texts that keeps only the most frequent one, since each may be as long as its record."""

    def __init__(self) -> None:
        self._counts = Counter[int]()
        self._most_frequent = ""

    def add(self, text: str) -> None:
        self._counts[hash(text)] += 1
        self._most_frequent = max(self._most_frequent, text, key=self._count)

    @property
    def shared(self) -> str:
        return self._most_frequent if self._count(self._most_frequent) >= _SHARED * self._counts.total() else ""

    @property
    def vary(self) -> bool:
        return not self.shared and 2 * self._count("") < self._counts.total()

    def _count(self, text: str) -> int:
        return self._counts[hash(text)]


class PromptTally:
    """What the records that were added so far have in common."""

    def __init__(self, config: DataConfig) -> None:
        self._config = config
        self._messages = _Texts()
        self._tools = _Texts()
        self._has_history = False
        self._longest_answer = DEFAULT_NEW_TOKENS

    def add(self, row: Row, record: Record, answer_tokens: int) -> None:
        """Count a record that was read from this row, and has at most so many tokens in an answer."""
        if isinstance(record, PlainText):
            return
        self._messages.add(_own_system_message(row, record, self._config))
        self._longest_answer = max(self._longest_answer, answer_tokens)
        if isinstance(record, Conversation):
            self._tools.add(json.dumps(record.tools, default=str) if record.tools else "")
            self._has_history |= sum(turn.role == USER for turn in record.messages[: record.last_answer]) > 1

    def defaults(self) -> PromptDefaults:
        """Return the defaults for later questions."""
        parts = {VARYING_MESSAGES: self._messages, VARYING_TOOLS: self._tools}
        return PromptDefaults(
            system_message=self._messages.shared,
            tools=tuple(json.loads(self._tools.shared or "[]")),
            varying=tuple(name for name, texts in parts.items() if texts.vary),
            has_history=self._has_history,
            max_new_tokens=1 << (self._longest_answer - 1).bit_length(),
        )


def read_with_defaults(row: Row, config: DataConfig, kind: str, defaults: PromptDefaults) -> Record:
    """Parse a record like `read_record`, and add the defaults that it lacks. Raises DataError."""
    record = read_record(row, config, kind)
    if defaults.system_message and not isinstance(record, PlainText) and not _own_system_message(row, record, config):
        message = with_system_message(config.system_message, defaults.system_message)
        record = read_record(row, config.model_copy(update={"system_message": message}), kind)
    return replace(record, tools=record.tools or defaults.tools) if isinstance(record, Conversation) else record


def _own_system_message(row: Row, record: Instruction | Conversation, config: DataConfig) -> str:
    """Return a record's system message without the site's."""
    if isinstance(record, Instruction):
        return str(side_values(row, config).get(SYSTEM) or "")
    text = "\n\n".join(turn.content for turn in takewhile(lambda turn: turn.role == SYSTEM, record.messages))
    return text.removeprefix(config.system_message).removeprefix("\n\n") if config.system_message else text
