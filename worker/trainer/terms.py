"""The terms of a step's loss, as passes through the model: the batch's answers, replay, flashcards and a regularizer.

The gradient is that of the whole batch, however it is divided among passes and processes. A language model's terms
share their passes, so that a step needs only one if it fits into the device's memory.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import batched

import numpy as np
import torch

from raflora.common.lora.adapter import shrunk_rank
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.cursor import GAP
from raflora.worker.data.loading import Example
from raflora.worker.trainer.batches import MAX_SEED, to_device
from raflora.worker.trainer.distributed.group_training import part_of, per_process_batch
from raflora.worker.trainer.model.adapter import AdaptedModel, live_factors
from raflora.worker.trainer.out_of_memory import largest_divisor
from raflora.worker.trainer.packing import has_dropout
from raflora.worker.trainer.tasks.language.objective import NextToken
from raflora.worker.trainer.tasks.language.passes import Room, batches_of, costs_on
from raflora.worker.trainer.tasks.language.targets import Text, labeled_targets, loss_on_targets, trimmed
from raflora.worker.trainer.tasks.objectives import Batch
from raflora.worker.trainer.tasks.task import Collator
from raflora.worker.trainer.training_options import TrainingOptions

type Losses = tuple[torch.Tensor, torch.Tensor]  # what is differentiated, and the part of it that the site reports
type Pass = Callable[[], Losses]

_PLAIN_TEXTS = {"input_ids", "labels", "attention_mask"}  # unlike a batch that has images or is packed already


class Terms:
    """The terms of all steps of one round."""

    def __init__(
        self,
        model: AdaptedModel,
        examples: Sequence[Example],
        plan: TrainingPlan,
        collator: Collator,
        options: TrainingOptions,
    ) -> None:
        """Raises UnevenBatch."""
        self._model = model
        self._objective = model.task.objective
        self._examples = examples
        self._plan = plan
        self._collator = collator
        self._options = options
        self._group = options.group
        per_process = per_process_batch(plan.batch_size, self._group.size)
        self._at_once = largest_divisor(per_process, at_most=options.memory_batch or per_process)
        # One example at a time is the last resort when memory runs out.
        self._has_room = self._at_once == per_process > 1
        self._shares_tokens = options.shares_tokens and not has_dropout(model.base)

    def own_examples(self, numbers: Sequence[int]) -> list[int]:
        """Return the examples of a batch that this process trains on."""
        return [numbers[place] for place in part_of(len(numbers), self._group) if numbers[place] != GAP]

    def passes(self, step: int, numbers: Sequence[int]) -> list[Pass]:
        """Return this process's passes for a step with these examples."""
        parts = batched(self.own_examples(numbers), self._at_once, strict=False)
        batches = [self._collator([self._examples[number] for number in part]) for part in parts]
        weight = 1 / max(1, self._group.agree(sum(map(self._objective.counted, batches))))
        if isinstance(self._objective, NextToken):
            passes = self._language_passes(step, batches, weight)
        else:
            passes = [partial(self._batch_loss, batch, weight) for batch in batches]
        if self._group.size > 1:  # a sharded model's passes are made together, and all optimizers need gradients
            needed = int(self._group.gather_rows(np.array([len(passes)])).max()) if self._group.is_sharded else 1
            while len(passes) < needed:
                passes.append(partial(self._batch_loss, self._collator([self._examples[0]]), 0.0))
        pruning = self._options.pruning
        if pruning and self._group.is_first and (kept := shrunk_rank(self._model.rank, pruning.share)):
            passes.append(partial(self._pruning_loss, kept, pruning.penalty))
        return passes

    def _language_passes(self, step: int, batches: Sequence[Batch], weight: float) -> list[Pass]:
        model = self._model
        texts = [text for batch in batches if batch.keys() == _PLAIN_TEXTS for text in _texts_in(batch, weight)]
        replayed, cards = self._further_texts(step)
        room = Room(self._at_once)
        if self._has_room:  # as much as the probe measures
            deck = self._options.flashcards
            room = Room(self._at_once + len(replayed), deck.max_length if deck else 0)
        # A pass skips the frozen layers only if all of its texts are stored, and a flashcard is new in every step.
        groups = [[*texts, *replayed], cards] if model.frozen_states else [[*texts, *replayed, *cards]]
        divide = partial(batches_of, base=model.base, costs=costs_on(model.device), room=room)
        divided = [each for group in groups for each in divide(trimmed(group), shares_tokens=self._shares_tokens)]
        others = [partial(self._batch_loss, batch, weight) for batch in batches if batch.keys() != _PLAIN_TEXTS]
        return [*others, *(partial(loss_on_targets, model.live, *each, model.device) for each in divided)]

    def _further_texts(self, step: int) -> tuple[list[Text], list[Text]]:
        """Return this process's texts for replay, and its flashcards. A resumed training gets the same."""
        options = self._options
        seed = self._plan.seed % MAX_SEED
        replayed = options.replay.texts_for(seed, step) if options.replay else []
        sizes = {"batch_size": self._plan.batch_size, "num_examples": len(self._examples)}
        cards = options.flashcards.texts_for(seed, step, **sizes) if options.flashcards else []
        own = slice(self._group.rank, None, self._group.size)
        return replayed[own], cards[own]

    def _batch_loss(self, batch: Batch, weight: float) -> Losses:
        model = self._model
        if isinstance(self._objective, NextToken):
            inputs = {name: batch[name] for name in batch if name != "labels"}
            targets = labeled_targets(batch["labels"], weight, is_reported=True)
            return loss_on_targets(model.live, inputs, targets, model.device)
        mean, _ = self._objective.mean_loss(model.live, to_device(batch, model.device))
        loss = mean * (self._objective.counted(batch) * weight)
        return loss, loss.detach()

    def _pruning_loss(self, kept: int, penalty: float) -> Losses:
        tails = [
            torch.linalg.matrix_norm(lora_B[:, kept:]) * torch.linalg.matrix_norm(lora_A[kept:])
            for lora_A, lora_B in live_factors(self._model)
        ]
        loss = penalty * torch.stack(tails).sum().to(self._model.device)
        return loss, loss.detach()


def _texts_in(batch: Batch, weight: float) -> list[Text]:
    rows = zip(batch["input_ids"].numpy(), batch["labels"].numpy(), strict=True)
    return [Text(tokens, labeled_targets(labels, weight, is_reported=True)) for tokens, labels in rows]
