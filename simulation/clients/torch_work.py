"""Local training with PyTorch: one frozen model with swappable adapters, and the same loop that a worker runs.

The model stays loaded across rounds and runs. This module does not sample clients, aggregate or write files.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from math import inf, nan
from typing import Any

import numpy as np
import torch
from transformers import EvalPrediction

from raflora.common.lora.adapter import Adapter
from raflora.common.lora.head_statistics import HeadStatistics, Numbers
from raflora.common.lora.remainder import NO_REMAINDER, Remainder
from raflora.common.reports.knowledge import Knowledge
from raflora.common.reports.preprocessing import Preprocessing
from raflora.common.system.memory import freeze_imports
from raflora.common.tasks import CAUSAL_LM, task_spec
from raflora.simulation.clients.local_work import (
    BaseChange,
    EvaluationSet,
    ExampleScores,
    LocalEvaluation,
    LocalTask,
    LocalUpdate,
    StatisticsTask,
    SumTask,
)
from raflora.simulation.data.partition import Indices
from raflora.simulation.data.population import SimulatedClient
from raflora.simulation.data.prepare import PreparedExperiment
from raflora.worker.adapter_files.prompting import prompt_format_of
from raflora.worker.data.facts import Dialogue
from raflora.worker.data.flashcards import MAX_RECORDS, flashcards_of
from raflora.worker.data.loading import Example
from raflora.worker.data.references import MAX_REFERENCES, AskedFact
from raflora.worker.data.teaching import look_facts_up
from raflora.worker.trainer.dp.sums import SUM_BATCH, Summed, clipped_sum
from raflora.worker.trainer.dp.training import train_with_dp_sgd
from raflora.worker.trainer.flashcard_deck import Deck, deck_of
from raflora.worker.trainer.general_chat import general_chat
from raflora.worker.trainer.measuring.evaluation import EvaluationOptions, text_terms
from raflora.worker.trainer.measuring.fact_check import check_facts
from raflora.worker.trainer.measuring.head_statistics import collect_statistics
from raflora.worker.trainer.measuring.losses import evaluate
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model, read_update, write_adapter
from raflora.worker.trainer.replay.source import ReplaySource
from raflora.worker.trainer.replay_term import Conversations
from raflora.worker.trainer.slice_training import SliceTask, train_slice
from raflora.worker.trainer.tasks.language.asked_facts import asked_facts
from raflora.worker.trainer.tasks.language.causal import pieces_of
from raflora.worker.trainer.tasks.record_scores import linearized
from raflora.worker.trainer.tasks.task import Collator
from raflora.worker.trainer.training import train
from raflora.worker.trainer.training_options import Pruning, TrainingOptions, WorkOutcome


@dataclass(frozen=True)
class Examples:
    """All data of a simulation, prepared for the model."""

    train: Sequence[Example]
    test: Sequence[Example]
    collator: Collator
    preprocessing: Preprocessing | None = None  # None: there are no flashcards
    dialogues: Sequence[Dialogue] = ()  # of `train`, with their persons; if missing, the examples are decoded


class TorchWork:
    """A LocalWork that trains in this process, with the worker's training code."""

    def __init__(self, model: AdaptedModel, examples: Examples) -> None:
        self.model = model
        self.spec = model.spec
        self.base_model_digest = model.base_model_digest
        self.collator = examples.collator
        self._tokenizer: Any = getattr(examples.collator, "tokenizer", None)
        self._examples = examples
        self._has_trained = False
        self._conversations: dict[tuple[str, bytes], Conversations] = {}  # by client and its examples
        self._facts: dict[bytes, Sequence[AskedFact]] = {}  # by the examples that state them
        self._decks: dict[bytes, Deck | None] = {}  # likewise
        self._original: dict[str, torch.Tensor] = {}  # the original values of weights that a method has changed

    def train(self, task: LocalTask) -> LocalUpdate:
        """See LocalWork."""
        own = SliceTask(
            adapter=task.adapter,
            scaling=task.scaling,
            remainder=task.remainder,
            drift=task.drift,
            plan=task.plan,
            examples=self.records(task.client.train),
            collator=self.collator,
            extra_core_rank=task.extra_core_rank,
            uses_dp_sgd=task.privacy is not None,
        )
        checkpoints: dict[int, Adapter] = {}

        def keep(step: int, *_: object) -> None:
            if step in task.checkpoint_steps and step not in checkpoints:
                checkpoints[step] = read_update(self.model, extra_core_rank=task.extra_core_rank)

        replay = self.conversations_of(task.client) if task.plan.uses_replay and task.privacy is None else None
        deck = self._deck_of(task.client.train) if task.uses_flashcards else None
        method = task.method
        options = TrainingOptions(
            blocks=task.blocks,
            decays=task.decays,
            pruning=Pruning(method.prune_share, method.prune_penalty) if method.prune_penalty > 0.0 else None,
            replay=replay,
            flashcards=deck,
        )
        update, outcome = train_slice(self.model, own, _training_of(task), report=keep, options=options)
        train_loss = outcome.metrics["train_loss"]
        if not self._has_trained:
            self._has_trained = True
            freeze_imports()  # what the first training has imported is long-lived too
        return LocalUpdate(update, train_loss, outcome.metrics, outcome.seconds, tuple(checkpoints.values()))

    def records(self, indices: Indices) -> Sequence[Example]:
        """Return these examples of the training data."""
        return _Selection(self._examples.train, indices.tolist())

    def conversations_of(self, client: SimulatedClient) -> Conversations | None:
        """Return a client's conversations for replay, if there are any. A time limit would not be reproducible."""
        key = client.client_id, client.train.tobytes()
        if key not in self._conversations and (chat := general_chat(self.model, self._tokenizer)):
            source = ReplaySource(self.model, chat, client.client_id, self.records(client.train), max_seconds=inf)
            self._conversations[key] = source.write()
        return self._conversations.get(key)

    def collect(self, task: StatisticsTask) -> HeadStatistics:
        """See StatisticsWork."""
        write_adapter(self.model, task.adapter, scaling=1.0)
        return collect_statistics(
            self.model,
            self.records(task.client.train),
            task.layer,
            collator=self.collator,
            batch_size=EvaluationOptions(None, _ignore_progress).batch,
            min_records=task.min_records,
            report=_ignore_progress,
        )

    def clipped_sum(self, task: SumTask) -> Numbers:
        """See SumWork."""
        write_adapter(self.model, task.adapter, scaling=task.scaling)
        summed = Summed(self._examples.train, [[number] for number in task.client.train.tolist()], self.collator)
        return clipped_sum(self.model, summed, task.request, SUM_BATCH, _ignore_progress)

    def evaluate(
        self, adapter: Adapter, examples: EvaluationSet, *, scaling: float, remainder: Remainder = NO_REMAINDER
    ) -> LocalEvaluation:
        """See LocalWork."""
        chosen = self._examples.test if examples.split == "test" else self._examples.train
        if examples.indices is not None:
            chosen = _Selection(chosen, examples.indices.tolist())
        write_adapter(self.model, adapter, scaling=scaling, remainder=remainder)
        if examples.split == "facts":
            return LocalEvaluation(nan, nan, len(chosen), knowledge=self._knowledge_of(examples))
        outcome = self._evaluate(chosen)
        spec = task_spec(self.model.task.name)
        score = (
            float(self._text_scores(chosen).mean()) if spec.is_encoder_decoder else outcome.metrics.get(spec.score, 0.0)
        )
        metrics = outcome.metrics
        return LocalEvaluation(score, metrics["eval_loss"], len(chosen), outcome.tempered_losses, metrics=metrics)

    def judge(
        self, adapter: Adapter, examples: Indices, *, scaling: float, remainder: Remainder = NO_REMAINDER
    ) -> ExampleScores:
        """See LocalWork."""
        if not examples.size:
            return ExampleScores(np.empty(0), 0)
        seen: list[EvalPrediction] = []
        write_adapter(self.model, adapter, scaling=scaling, remainder=remainder)
        chosen = self.records(examples)
        if task_spec(self.model.task.name).is_encoder_decoder:
            return ExampleScores(self._text_scores(chosen), None)
        self._evaluate(chosen, look=seen.append)
        task = self.model.task
        if task_spec(task.name).writes_answers:
            found = np.asarray(seen[0].predictions, np.float64)
            tokens = np.asarray(seen[0].label_ids, np.float64)
            losses = linearized(found[:, :1], tokens[:, None])
            return ExampleScores((found[:, 1] == tokens).astype(np.float64), None, tuple(losses.tolist()))
        return ExampleScores(np.asarray(task.outcomes(seen[0]), np.float64), task.num_classes(seen[0]))

    def put_base(self, change: BaseChange) -> None:
        """See LocalWork."""
        for name in {*self._original, *change}:
            weight = self._weight_of(name)
            original = self._original.setdefault(name, weight.detach().clone())
            with torch.no_grad():
                if name in change:
                    # Round the whole sum once, so that rounding errors do not accumulate over the rounds.
                    added = torch.from_numpy(change[name]).to(weight.device)
                    weight.copy_(original.to(torch.float64) + added)
                else:
                    weight.copy_(original)

    def _evaluate(
        self, examples: Sequence[Example], look: Callable[[EvalPrediction], None] = lambda _: None
    ) -> WorkOutcome:
        """Evaluate the loaded adapter on these examples and pass the predictions to `look`."""
        return evaluate(
            self.model, examples, collator=self.collator, memory_batch=None, report=_ignore_progress, look=look
        )

    def _knowledge_of(self, examples: EvaluationSet) -> Knowledge:
        """Ask the loaded adapter for the facts of these training examples."""
        if self.model.task.name != CAUSAL_LM or examples.indices is None:
            return Knowledge()
        if (key := examples.indices.tobytes()) not in self._facts:
            sample = [self._examples.train[number] for number in examples.indices[:MAX_REFERENCES].tolist()]
            records = self._with_facts(examples.indices[:MAX_REFERENCES])
            self._facts[key] = asked_facts(records, lambda number: [sample[number]], self._tokenizer)
        pace = EvaluationOptions(None, _ignore_progress)
        return check_facts(self.model, self._facts[key], self.collator, pace).knowledge

    def _deck_of(self, examples: Indices) -> Deck | None:
        if (key := examples.tobytes()) not in self._decks:
            cards = flashcards_of(self._with_facts(examples) if len(examples) <= MAX_RECORDS else [])
            used = self._examples.preprocessing
            self._decks[key] = deck_of(cards, self.model, self._tokenizer, used, prompt_format_of(used))
        return self._decks[key]

    def _with_facts(self, examples: Indices) -> list[Dialogue]:
        """Return the records if a worker would take them for facts, and otherwise none."""
        records = self._dialogues_of(examples)
        return records if look_facts_up(records[:MAX_REFERENCES]) else []

    def _dialogues_of(self, examples: Indices) -> list[Dialogue]:
        if given := self._examples.dialogues:
            return [given[number] for number in examples.tolist()]
        chosen = self.records(examples)
        return [Dialogue(pieces_of(each, self._tokenizer, skip_special_tokens=True)) for each in chosen]

    def _text_scores(self, examples: Sequence[Example]) -> Numbers:
        """Score the texts that an encoder-decoder model writes, up to twice as long as the longest target."""
        task: Any = self.model.task
        most = 2 * max(len(example["labels"]) for example in examples)
        terms = text_terms(self.model, examples, self.collator, most, EvaluationOptions(None, _ignore_progress))
        scores: Numbers = task.text_scores(terms).scores
        return scores

    def _weight_of(self, module: str) -> torch.nn.Parameter:
        layer: Any = self.model.base.get_submodule(module)
        weight: torch.nn.Parameter = layer.get_base_layer().weight
        return weight


class _Selection(Sequence[Example]):
    """A view of a subset of the examples."""

    def __init__(self, examples: Sequence[Example], indices: Sequence[int]) -> None:
        self._examples = examples
        self._indices = indices

    def __len__(self) -> int:
        return len(self._indices)

    def __getitem__(self, position: Any) -> Any:
        return self._examples[self._indices[position]]


def load_work(prepared: PreparedExperiment, *, lora_rank: int, is_private: bool = False) -> TorchWork:
    """Load the base model in the state in which every run starts.

    `is_private` says that it will be trained with DP-SGD. Raises ModelError or InvalidRequest.
    """
    # The seed affects only PEFT's initial factors, which every slice replaces.
    model = load_model(prepared.model_config, prepared.order(lora_rank=lora_rank, seed=0), is_private=is_private)
    examples = Examples(
        prepared.train_examples, prepared.test_examples, prepared.collator_for(model), prepared.preprocessing
    )
    work = TorchWork(model, examples)
    freeze_imports()  # the model is long-lived, so the garbage collector need not scan it
    return work


def _training_of(task: LocalTask) -> Callable[..., WorkOutcome]:
    if task.privacy is None:
        return train
    # The noise is seeded so that a run is reproducible. A real site's noise never is.
    return partial(train_with_dp_sgd, privacy=task.privacy, random_bytes=np.random.default_rng(task.plan.seed).bytes)


def _ignore_progress(*_: object) -> None:
    """Discard a simulated client's progress report."""
