"""The usual layouts of a language model's records, by the names of their columns. All of it is pure."""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache

from raflora.worker.readers.names import normalize_name

PROMPT_NAMES = ("prompt", "instruction", "question", "input", "query", "problem")
CONTEXT_NAMES = ("input", "context", "passage", "document", "article", "dialogue")
RESPONSE_NAMES = ("response", "output", "answer", "completion", "target", "solution", "summary", "highlights")
MESSAGES_NAMES = ("messages", "conversations", "conversation")
_INPUT_NAMES = (*PROMPT_NAMES, *CONTEXT_NAMES)


@dataclass(frozen=True)
class RecordLayout:
    """The columns that have a usual name, by role. A role without one is empty."""

    messages: str
    prompt: str
    contexts: tuple[str, ...]
    response: str

    @property
    def is_pair(self) -> bool:
        """Whether the record is a prompt with a response, and no conversation."""
        return bool(self.prompt and self.response) and not self.messages

    @property
    def is_known(self) -> bool:
        """Whether the record is a conversation or a pair."""
        return bool(self.messages) or self.is_pair


@lru_cache(1024)
def layout_of(names: tuple[str, ...], *, prompt: str = "", response: str = "") -> RecordLayout:
    """Return the roles of these columns. `prompt` and `response` are the columns that a user has chosen."""
    response = response or first_named((*RESPONSE_NAMES, "answers"), names)
    # Prodigy writes its review status into "answer", beside "text".
    plain = () if normalize_name(response) in ("", "answer") else ("text",)
    prompt = prompt or first_named((*_INPUT_NAMES, *plain), names)
    contexts = tuple(name for name in names if name != prompt and normalize_name(name) in _INPUT_NAMES)
    return RecordLayout(first_named(MESSAGES_NAMES, names), prompt, contexts, response)


def first_named(words: Iterable[str], names: Iterable[str]) -> str:
    """Return the column that is named by the earliest of the words, or ""."""
    by_name = {normalize_name(name): name for name in names}
    return next((by_name[word] for word in words if word in by_name), "")
