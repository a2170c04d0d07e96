"""Reading of the tokens that a language model writes, for references, evaluation, `predict` and `chat` alike."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from raflora.worker.data.records.turns import REASONING_TAGS
from raflora.worker.trainer.tasks.language.chat_templates import text_before_space

_BODY = "<|message|>"  # ends the header of each message in a template with channels, such as gpt-oss's
_NEXT_MESSAGE = "<|start|>"
_HEADER = re.compile(r"<\|channel\|>| to=")
_REASONING_HEADER = re.compile(r"<\|channel\|>analysis|to=self\b")
_CALLED_TOOL = re.compile(r"to=(?!(?:user|self)\b)([^\s<]+)")
_COORDINATES = re.compile(r"(?<![a-z])(b?box|quad|ref|point|loc)(?![a-z])")  # in the special tokens of grounding
_PROMPT_END = 64  # tokens, among which a prompt may open a reasoning block


@dataclass(frozen=True)
class Answer:
    """What a model wrote, without the chat template's markup."""

    text: str  # including any tool calls
    reasoning: str = ""
    is_cut: bool = False  # at the limit of new tokens


class AnswerReader:
    """The reader for one tokenizer. Only what its chat template writes counts as markup."""

    def __init__(self, tokenizer: Any) -> None:
        template = str(tokenizer.chat_template)
        added = (token.content for token in tokenizer.added_tokens_decoder.values() if token.special)
        hidden = [token for token in {*added, *tokenizer.all_special_tokens} if not _COORDINATES.search(token)]
        self._special = re.compile("|".join(map(re.escape, sorted(hidden, key=len, reverse=True))))
        self._special_ids = frozenset(tokenizer.convert_tokens_to_ids(hidden))
        self._before_space = text_before_space(tokenizer)
        self._tokenizer = tokenizer
        self._has_channels = _BODY in template
        self._tags = [(opening, closing.strip()) for opening, closing in REASONING_TAGS if closing.strip() in template]

    @property
    def finds_reasoning(self) -> bool:
        """Whether the template sets reasoning apart from the answer."""
        return self._has_channels or bool(self._tags)

    def __call__(self, tokens: Sequence[int], prompt: Sequence[int] = ()) -> Answer:
        """Read the tokens between a prompt and the stop token. They may end at any place."""
        written = str(self._tokenizer.decode(tokens))
        if self._has_channels and (_BODY in written or _HEADER.match(written)):
            return self._in_channels(written)
        asked = self._tokenizer.decode(prompt[-_PROMPT_END:]).rstrip()
        for opening, closing in self._tags:
            if asked.endswith(opening) or closing in written or written.lstrip().startswith(opening):
                reasoning, _, text = written.lstrip().removeprefix(opening).partition(closing)
                return Answer(self._plain(text).lstrip(), self._plain(reasoning).strip())
        text = self._tokenizer.decode([token for token in tokens if token not in self._special_ids])
        is_turn = asked.endswith(self._before_space) or not self._special_ids.isdisjoint(prompt[-1:])
        return Answer(text.removeprefix(" ") if self._before_space and is_turn else text)

    def _in_channels(self, written: str) -> Answer:
        texts = list[str]()
        thoughts = list[str]()
        for message in written.split(_NEXT_MESSAGE):
            header, _, body = message.partition(_BODY)
            if not (body := self._plain(body)):
                continue
            if tool := _CALLED_TOOL.search(header):
                texts.append(f"{tool[1]} {body}")
            else:
                (thoughts if _REASONING_HEADER.search(header) else texts).append(body)
        return Answer("\n".join(texts), "\n".join(thoughts))

    def _plain(self, text: str) -> str:
        return self._special.sub("", text)
