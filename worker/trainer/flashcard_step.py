"""The term that flashcards (data/flashcards.py) add to each step's loss.

A card weighs as much as a record. It only adds a gradient, and is in no reported loss or count.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from random import Random
from typing import Any

import torch
from torch.nn.utils.rnn import pad_sequence
from transformers import TrainerCallback, TrainerState, TrainingArguments

from raflora.common.reports.preprocessing import Preprocessing
from raflora.worker.adapter_files.prompting import PromptFormat
from raflora.worker.data.flashcards import Flashcard, Flashcards
from raflora.worker.data.records.conversations import Conversation, Instruction
from raflora.worker.data.records.turns import ASSISTANT, THINKING, Message
from raflora.worker.trainer.distributed.group import Group
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.tasks.language.logit_tiles import summed_loss
from raflora.worker.trainer.tasks.language.tokens import Labeled, Tokens
from raflora.worker.trainer.tasks.task import IGNORE_INDEX
from raflora.worker.trainer.tasks.withheld import TokenTexts

_DRAWS = 3  # of each fact in a pass, and at most for each record


@dataclass(frozen=True)
class Deck:
    """A site's flashcards, with the format in which its model is asked."""

    cards: Flashcards
    tokenizer: Any
    tokens: Tokens
    asked: PromptFormat
    max_length: int

    def draw(self, count: int, random: Random) -> list[Labeled]:
        """Return so many examples in new wordings, evenly from all facts. A card that is too long is left out."""
        rounds, rest = divmod(count, len(self.cards.facts))
        facts = [*self.cards.facts] * rounds + random.sample(self.cards.facts, rest)
        drawn = (self._example(random.choice(cards), random) for cards in facts)
        return [(ids, labels) for ids, labels in drawn if len(ids) <= self.max_length]

    def _example(self, card: Flashcard, random: Random) -> Labeled:
        wording = self.cards.asked(card, self._rarity, random)
        ids, labels = self._labeled(wording.question, card.answer)
        if not wording.untrained:
            return ids, labels
        texts = TokenTexts(self.tokenizer, ids)
        end = texts.text.rfind(card.answer) + card.answer.index(wording.untrained) + len(wording.untrained)
        given = texts.tokens_between(end, end + 1).start
        return ids, [IGNORE_INDEX] * given + list(labels[given:])

    def _labeled(self, question: str, answer: str) -> Labeled:
        if not self.asked.chat:
            prompt = self.asked.full_template.replace("{prompt}", question)
            return self.tokens.of_record(Instruction(prompt, answer), "a flashcard")
        turns = [Message(each["role"], each["content"]) for each in self.asked.messages(question)]
        chat = Conversation((*turns, Message(ASSISTANT, answer)), self.asked.defaults.tools, options={THINKING: False})
        return self.tokens.of_record(chat, "a flashcard")

    def _rarity(self, word: str) -> int:
        """A tokenizer's frequent pieces come first in its vocabulary, in whatever language."""
        return max(self.tokens.of_answer(f" {word.lower()}"), default=0)


def deck_of(
    cards: Flashcards,
    model: AdaptedModel,
    tokenizer: Any,
    used: Preprocessing | None,
    asked: PromptFormat | None,
) -> Deck | None:
    """Return the deck of a site that has cards."""
    if not (cards.facts and used and asked):
        return None
    return Deck(cards, tokenizer, Tokens(tokenizer, model.folder), asked, used.max_length)


class FlashcardStep(TrainerCallback):
    """Begins each optimizer step with the gradient of some cards."""

    def __init__(self, trainer: Any, deck: Deck, num_examples: int, group: Group) -> None:
        self._trainer = trainer
        self._deck = deck
        self._per_example = _DRAWS * min(1.0, len(deck.cards.facts) / num_examples)
        self._group = group

    def on_step_begin(self, args: TrainingArguments, state: TrainerState, *_: Any, **__: Any) -> None:
        """Add the gradient. The step's number selects the cards, so a resumed training gets the same."""
        trainer = self._trainer
        random = Random(f"{args.seed} {state.global_step}")  # noqa: S311
        batch_size = args.per_device_train_batch_size * args.gradient_accumulation_steps
        examples = self._deck.draw(int(self._per_example * batch_size + random.random()), random)
        num_targets = sum(len(labels) - labels.count(IGNORE_INDEX) for _, labels in examples)
        at_once = args.per_device_train_batch_size // self._group.size
        trainer.model.train()
        for start in range(0, len(examples), at_once):
            with trainer.accelerator.autocast():
                loss = summed_loss(trainer.model, _padded(examples[start : start + at_once], args.device))
            # The processes' gradients are added up.
            trainer.accelerator.backward(len(examples) / batch_size / num_targets / self._group.size * loss)


def _padded(examples: Sequence[Labeled], device: torch.device) -> dict[str, torch.Tensor]:
    tokens = [torch.tensor(ids) for ids, _ in examples]
    labels = [torch.tensor(own) for _, own in examples]
    return {
        "input_ids": pad_sequence(tokens, batch_first=True).to(device),
        "attention_mask": pad_sequence(list(map(torch.ones_like, tokens)), batch_first=True).to(device),
        "labels": pad_sequence(labels, batch_first=True, padding_value=IGNORE_INDEX).to(device),
    }
