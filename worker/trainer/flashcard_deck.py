"""The term that flashcards (data/flashcards.py) add to each step's loss.

A card weighs as much as a record. It only adds a gradient, and is in no reported loss or count.
"""

from dataclasses import dataclass
from random import Random
from typing import Any

import numpy as np

from raflora.common.reports.preprocessing import Preprocessing
from raflora.worker.adapter_files.prompting import PromptFormat
from raflora.worker.data.flashcards import Flashcard, Flashcards
from raflora.worker.data.records.conversations import Conversation, Instruction
from raflora.worker.data.records.turns import ASSISTANT, THINKING, Message
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.tasks.language.targets import Text, labeled_targets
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

    def texts_for(self, seed: int, step: int, *, batch_size: int, num_examples: int) -> list[Text]:
        """Return the term of the step after so many, at a site with so many examples."""
        random = Random(f"{seed} {step}")  # noqa: S311
        per_example = _DRAWS * min(1.0, len(self.cards.facts) / num_examples)
        cards = self.draw(int(per_example * batch_size + random.random()), random)
        num_targets = sum(len(labels) - labels.count(IGNORE_INDEX) for _, labels in cards)
        weight = len(cards) / batch_size / max(1, num_targets)
        return [Text(np.array(ids), labeled_targets(labels, weight, is_reported=False)) for ids, labels in cards]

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
