"""A model's own conversations, in which it writes both sides, as in Magpie (arXiv 2406.08464).

All have the same beginning and the same length, so none needs padding. No global random generator is used.
"""

from collections import deque
from collections.abc import Sequence
from random import Random
from typing import Any

import torch
from transformers import GenerationConfig, LogitsProcessor, LogitsProcessorList

from raflora.worker.trainer.general_chat import GeneralChat
from raflora.worker.trainer.measuring.generation import default_generation_config
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.model.shared_tokens import shared_tokens
from raflora.worker.trainer.modes import evaluation_mode
from raflora.worker.trainer.replay.openings import draw_opening
from raflora.worker.trainer.replay_term import Conversations
from raflora.worker.trainer.tasks.task import longest_input

_MIN_TOKENS = 20  # of a first question and its answer
_MAX_TOKENS = 160  # of a conversation, after the template's beginning
_QUESTION_TOKENS = 10
_ANSWER_TOKENS = 64
_TOP_TOKENS = 32  # whose probabilities are kept at each position
_SENTENCE_ENDS = ("?", ".", "!")
_PLAUSIBLE = 0.02


def write_conversations(model: AdaptedModel, chat: GeneralChat, seeds: Sequence[str], length: int) -> Conversations:
    """Write a conversation of about `length` tokens for each seed, in one batch."""
    recorder = _Recorder([_Turns(chat, Random(seed)) for seed in seeds])  # noqa: S311
    # A space belongs to the next word's token. Without any markup, a stop token stands for the start of a text.
    beginning = chat.tokens(chat.beginning.rstrip(" ")) or list(chat.ends[:1])
    beginnings = torch.tensor([beginning] * len(seeds), device=model.device)
    wanted = min(_MAX_TOKENS, max(_MIN_TOKENS + len(chat.tokens(chat.before_answer)), length - len(beginning)))
    room = min(wanted, longest_input(model.base) - len(beginning))
    settings = GenerationConfig(max_new_tokens=room, do_sample=False, use_cache=True)  # type: ignore[no-untyped-call]
    with (
        evaluation_mode(model.live),
        default_generation_config(model.base),
        shared_tokens(model.base),
    ):
        tokens = model.base.generate(
            input_ids=beginnings,
            attention_mask=torch.ones_like(beginnings),
            generation_config=settings,
            logits_processor=LogitsProcessorList([recorder]),
            synced_gpus=False,
        )
    return Conversations(
        tokens=tokens.cpu(),
        top_tokens=torch.stack(recorder.top_tokens, dim=1),
        probabilities=torch.stack(recorder.probabilities, dim=1),
        is_answer=torch.tensor(recorder.is_answer).T.contiguous(),
    )


class _Turns:
    """The course of one conversation. A question is sampled, and an answer is greedy."""

    def __init__(self, chat: GeneralChat, random: Random) -> None:
        self._chat = chat
        self._random = random
        self._given = deque(chat.tokens_after(chat.beginning.rstrip(" "), chat.beginning + draw_opening(random)))
        self._is_assistant = False
        self._tokens_left = _QUESTION_TOKENS

    @property
    def is_answering(self) -> bool:
        """Whether the next token belongs to an answer."""
        return self._is_assistant and not self._given

    def next_token(self, candidates: Sequence[int], probabilities: Sequence[float]) -> int:
        """Choose among the most likely tokens, unless the markup or an opening comes next."""
        if self._given:
            return self._given.popleft()
        token = candidates[0] if self._is_assistant else self._sampled(candidates, probabilities)
        ends = self._chat.ends if self._is_assistant else self._chat.question_ends
        if token in ends or not self._tokens_left:
            self._end_turn()
            return self._given.popleft() if self._given else token
        self._tokens_left -= 1
        if not self._is_assistant and self._ends_sentence(token):
            self._end_turn()
        return token

    def _sampled(self, candidates: Sequence[int], probabilities: Sequence[float]) -> int:
        """End a question as soon as that is plausible. A model would otherwise tell it from a record by its length."""
        plausible = (token for token, chance in zip(candidates, probabilities, strict=True) if chance > _PLAUSIBLE)
        return next(filter(self._ends_sentence, plausible), self._random.choices(candidates, probabilities)[0])

    def _ends_sentence(self, token: int) -> bool:
        return bool(self._chat.tokenizer.decode([token]).endswith(_SENTENCE_ENDS))

    def _end_turn(self) -> None:
        chat = self._chat
        self._is_assistant = not self._is_assistant
        markup = chat.before_answer if self._is_assistant else chat.before_question + draw_opening(self._random)
        self._given.extend(chat.tokens_after("a", "a" + markup))
        self._tokens_left = _ANSWER_TOKENS if self._is_assistant else _QUESTION_TOKENS


class _Recorder(LogitsProcessor):
    """Keeps the model's probabilities at each position, and makes it write the token that `_Turns` chooses."""

    def __init__(self, conversations: Sequence[_Turns]) -> None:
        self._conversations = conversations
        self.top_tokens: list[torch.Tensor] = []
        self.probabilities: list[torch.Tensor] = []
        self.is_answer: list[list[bool]] = []

    def __call__(self, input_ids: torch.Tensor, scores: torch.Tensor) -> Any:  # noqa: ARG002
        """Return scores whose largest is that of the chosen token."""
        top = scores.float().softmax(dim=-1).topk(min(_TOP_TOKENS, scores.shape[-1] - 1))
        self.top_tokens.append(top.indices.cpu())
        self.probabilities.append(top.values.cpu())
        self.is_answer.append([each.is_answering for each in self._conversations])
        chosen = list(
            map(_Turns.next_token, self._conversations, top.indices.tolist(), top.values.tolist(), strict=True)
        )
        return torch.zeros_like(scores).scatter_(1, torch.tensor(chosen, device=scores.device)[:, None], 1.0)
