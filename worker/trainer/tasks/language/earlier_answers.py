"""The trained answers before a conversation's last one, such as tool calls, as questions of their own."""

from dataclasses import dataclass, replace
from functools import cached_property

from raflora.worker.data.records.conversations import Conversation, Instruction
from raflora.worker.trainer.tasks.language.tokens import Tokens


@dataclass(frozen=True)
class EarlierAnswer:
    """One answer behind the record's own earlier turns, as in training. Its properties raise DataError."""

    tokens: Tokens
    conversation: Conversation  # which ends with this answer
    where: str

    @cached_property
    def prompt(self) -> list[int]:
        """The tokens before the answer."""
        return self.tokens.of_prompt(self.conversation, self.where)

    @cached_property
    def reference(self) -> str:
        """The answer, read like a generated one."""
        return self.tokens.reference_text(self.conversation, self.where)

    @property
    def length(self) -> int:
        """The number of its tokens, with any reasoning and markup."""
        return len(self.tokens.of_record(self.conversation, self.where)[0]) - len(self.prompt)


def earlier_answers(tokens: Tokens, record: Instruction | Conversation, where: str) -> list[EarlierAnswer]:
    """Return all trained answers of a record except the last."""
    if isinstance(record, Instruction):
        return []
    beginnings = (replace(record, messages=record.messages[: number + 1]) for number in record.answers[:-1])
    return [EarlierAnswer(tokens, conversation, where) for conversation in beginnings]
