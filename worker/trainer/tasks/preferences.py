"""Preference tuning by DPO (Rafailov et al., arXiv 2305.18290), with the loss and defaults of trl's DPOTrainer.

    loss = -log sigmoid(BETA (r(chosen) - r(rejected)))        r(y) = log p(y | x) - log p_base(y | x)

The reference is the base model, which is the live model with its adapter switched off. trl's trainer is not used:
it takes a copy of the current adapter as the reference, which would move in every round, and it puts a record's two
texts into rows that DP-SGD cannot tell from two records.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.nn import functional
from transformers import EvalPrediction
from trl.trainer.utils import disable_dropout_in_model

from raflora.common.reports.preprocessing import Preprocessing
from raflora.worker.config import DataConfig
from raflora.worker.readers.rows import DataError, Row, parse_literal
from raflora.worker.trainer.measuring.record_scores import RecordScores
from raflora.worker.trainer.modes import adapters_off
from raflora.worker.trainer.tasks.data import Example, PreparedExamples
from raflora.worker.trainer.tasks.hold_out import Fingerprint
from raflora.worker.trainer.tasks.kinds import ScoredTask
from raflora.worker.trainer.tasks.language.causal import CausalLanguageModel, LanguagePreparation
from raflora.worker.trainer.tasks.language.language_trainer import LanguageCollator, text_log_probs
from raflora.worker.trainer.tasks.language.turns import ASSISTANT
from raflora.worker.trainer.tasks.task import ModelError, Preparation
from raflora.worker.trainer.tasks.trainers import ExampleLossTrainer

BETA = 0.1
_TARGETS = "token_labels"  # of both texts; `labels` has one entry per record, by which the Trainer counts them


class _PreferenceTrainer(ExampleLossTrainer):
    @staticmethod
    def losses(live: Any, inputs: Any) -> tuple[torch.Tensor, torch.Tensor]:
        """Return each record's loss and reward margin."""
        texts, whole = {**inputs, "labels": inputs[_TARGETS]}, getattr(live, "whole", live)

        def log_probs(rows: slice = slice(None)) -> torch.Tensor:
            given = {name: value[rows] for name, value in texts.items() if name != _TARGETS}
            return text_log_probs(live, whole.get_base_model(), given)

        with torch.no_grad(), adapters_off(whole):
            reference = log_probs()
        if whole is live:  # DP-SGD, which needs one row per record in each pass
            chosen, rejected = log_probs(slice(0, None, 2)), log_probs(slice(1, None, 2))
        else:
            chosen, rejected = log_probs().view(-1, 2).unbind(dim=1)
        margins = BETA * (chosen - reference[0::2] - (rejected - reference[1::2]))
        return -functional.logsigmoid(margins), margins


class PreferenceTuning(ScoredTask):
    """The task of making a language model prefer the chosen response to the rejected one."""

    name = "dpo"
    auto_class = CausalLanguageModel.auto_class
    trainer_class = _PreferenceTrainer
    evaluation_batch = 8

    def prepare(self, folder: Path, model: Any, labels: Sequence[str], config: DataConfig) -> Preparation:
        """Load the tokenizer and check the model as for causal language modeling."""
        if any(hasattr(module, "modules_to_save") for module in model.modules()):
            raise ModelError("modules_to_save: DPO needs the unchanged base model as its reference; leave it empty")
        if config.packing:
            raise DataError("data.packing: DPO compares two whole texts per record; set it to false")
        disable_dropout_in_model(model)  # as trl does: dropout would add noise to the difference of two passes
        texts: Any = CausalLanguageModel().prepare(folder, model, labels, config.model_copy(update={"format": "auto"}))
        return _Pairs(texts, config)

    def metrics(self, prediction: EvalPrediction) -> dict[str, float]:
        """Return the fraction of records whose chosen response has the higher reward, as trl's rewards/accuracies."""
        return {"preference_accuracy": float(np.mean(self.outcomes(prediction)))}

    def record_scores(self, prediction: EvalPrediction, metric: str) -> RecordScores:  # noqa: ARG002
        """See ScoredTask."""
        return RecordScores("preference_accuracy", (np.asarray(prediction.predictions) > 0).astype(np.float64))


class _Pairs:
    """The preparation. An example holds the chosen and the rejected text in one list, which the collator divides."""

    def __init__(self, texts: LanguagePreparation, config: DataConfig) -> None:
        self._texts, self._config = texts, config
        self._pad = LanguageCollator(texts.tokenizer)

    def collator(self, examples: list[Any]) -> dict[str, Any]:
        """Return a batch in which each record's chosen text is followed by its rejected one."""
        halves = [(one, part) for one in examples for part in (slice(one["middle"]), slice(one["middle"], None))]
        batch = self._pad(
            [{"input_ids": one["input_ids"][part], "labels": one[_TARGETS][part]} for one, part in halves]
        )
        return {**batch, _TARGETS: batch["labels"], "labels": torch.ones(len(examples))}

    def example(self, row: Row) -> Example:
        return _joined(*map(self._texts.example, self._sides(row)))

    def examples(self, rows: Sequence[Row], *, is_training: bool) -> PreparedExamples:
        sides = list(zip(*map(self._sides, rows), strict=True))
        chosen, rejected = (self._texts.fitting(each, is_training=is_training) for each in sides)
        pairs = zip(chosen[0], rejected[0], strict=True)
        kept = [_joined(one, other) for one, other in pairs if one and other and one != other]
        if not kept:
            raise DataError(
                f"{rows[0].where} and all after it: the two responses never differ within data.max_length tokens; "
                "raise it, or check data.chosen_column and data.rejected_column"
            )
        left_out = len(rows) - len(kept)
        lengths = replace(chosen[1], num_truncated=max(chosen[1].num_truncated, rejected[1].num_truncated, left_out))
        return PreparedExamples(kept, len(kept), lengths=lengths)

    def given(self, rows: Sequence[Row]) -> Sequence[Fingerprint]:
        return self._texts.given([self._sides(row)[0] for row in rows])

    def preprocessing(self) -> Preprocessing:
        return self._texts.preprocessing()

    def longest_example(self, tokens: list[int]) -> Example:
        return _joined(*({"input_ids": ids, "labels": ids} for ids in (tokens, tokens[::-1])))

    def _sides(self, row: Row) -> list[Row]:
        """Return the record as two records of a language model. Raises DataError."""
        config, sides = self._config, []
        for column in (config.chosen_column, config.rejected_column):
            before, after = _messages(row.values.get(config.prompt_column)), _messages(row[column])
            if not (before or after):
                values = {config.prompt_column: row[config.prompt_column], config.response_column: row[column]}
                values |= {name: row.values.get(name) for name in (config.context_column,) if name}
            else:
                after = after or [{"role": ASSISTANT, "content": row.text(column)}]
                if len(after) == 1 or (before and after[0] != before[0]):  # else the response repeats the conversation
                    after = [*(before or [{"role": "user", "content": row.text(config.prompt_column)}]), *after]
                values = {config.messages_column: after}
            sides.append(replace(row, values=values))
        return sides


def _messages(cell: Any) -> list[Any]:
    """Return the chat messages in a cell, or an empty list if it holds something else."""
    found = parse_literal(cell) if isinstance(cell, str) and cell.lstrip()[:1] in ("[", "{") else cell
    turns = found if isinstance(found, list) else [found]
    return turns if all(isinstance(turn, Mapping) and turn.keys() & {"role", "from"} for turn in turns) else []


def _joined(chosen: Example, rejected: Example) -> Example:
    ids, targets = ([*chosen[key], *rejected[key]] for key in ("input_ids", "labels"))
    return {"input_ids": ids, _TARGETS: targets, "middle": len(chosen["input_ids"])}
