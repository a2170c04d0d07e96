"""Preference tuning by DPO (Rafailov et al., arXiv 2305.18290), with the loss and defaults of trl's DPOTrainer.

    loss = -log sigmoid(BETA (r(chosen) - r(rejected)))        r(y) = log p(y | x) - log p_ref(y | x)

The reference is the live model with its adapter switched off: the base model, plus the initial adapter after a warm
start (`add_reference`). trl's trainer is not used: it takes a copy of the current adapter as the reference, which would
move in every round, and it puts a record's two texts into rows that DP-SGD cannot tell from two records.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from os.path import commonprefix
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.nn import functional
from transformers import EvalPrediction
from trl.trainer.utils import disable_dropout_in_model

from raflora.common.reports.preprocessing import Preprocessing
from raflora.worker.adapter_files.prompting import PromptDefaults
from raflora.worker.config import DataConfig
from raflora.worker.data.data_warnings import warn_changed_records
from raflora.worker.data.hold_out import Fingerprint
from raflora.worker.data.loading import Example, ExampleStore, PreparedExamples
from raflora.worker.data.progress import with_progress
from raflora.worker.data.records.conversations import prompt_turns, response_in
from raflora.worker.data.records.side_columns import TOOLS, side_columns
from raflora.worker.data.records.turns import ASSISTANT, SYSTEM, parse_turns, turns_in
from raflora.worker.data.site.summary import TextLengths
from raflora.worker.readers.rows import DataError, Row, is_null, parse_literal
from raflora.worker.readers.spool import spooled
from raflora.worker.trainer.modes import adapters_off
from raflora.worker.trainer.tasks.classification import ScoredTask
from raflora.worker.trainer.tasks.language.causal import CausalLanguageModel, LanguagePreparation, Tally
from raflora.worker.trainer.tasks.language.logit_tiles import text_log_probs
from raflora.worker.trainer.tasks.language.objective import LanguageCollator
from raflora.worker.trainer.tasks.objectives import Batch, ExampleObjective
from raflora.worker.trainer.tasks.record_scores import RecordScores
from raflora.worker.trainer.tasks.task import ModelError, Preparation

BETA = 0.1
_TARGETS = "token_labels"  # of both texts; `labels` has one entry per record, by which they are counted
_SPEAKER = re.compile(r"(?:^|\n\n)(Human|Assistant):")  # the turns of hh-rlhf
_ANSWER_MARK = "\n\nAssistant:"
_LAST_WORD = re.compile(r"\S*\s*")  # in a reversed text, with the space before it
_LEFT_OUT = "the pair is left out, because a turn is empty or the responses do not differ within data.max_length tokens"
_LATER_ANSWERS = "answers after the first that differs are left out, because their prompts render it differently"


def chosen_in(example: Example) -> Example:
    """Return a pair's chosen text as a language model's example."""
    end = example["middle"]
    return {"input_ids": example["input_ids"][:end], "labels": example[_TARGETS][:end]}


class _PreferenceLoss(ExampleObjective):
    def __init__(self, *, separates_sides: bool) -> None:
        self._separates_sides = separates_sides  # for DP-SGD, which needs one row per record in each pass

    def losses(self, live: Any, batch: Batch) -> tuple[torch.Tensor, torch.Tensor]:
        """Return each record's loss and reward margin."""
        texts = {**batch, "labels": batch[_TARGETS]}

        def log_probs(rows: slice = slice(None)) -> torch.Tensor:
            return text_log_probs(live, {name: value[rows] for name, value in texts.items() if name != _TARGETS})

        with torch.no_grad(), adapters_off(live):
            reference = log_probs()
        if self._separates_sides:
            chosen = log_probs(slice(0, None, 2))
            rejected = log_probs(slice(1, None, 2))
        else:
            chosen, rejected = log_probs().view(-1, 2).unbind(dim=1)
        margins = BETA * (chosen - reference[0::2] - (rejected - reference[1::2]))
        return -functional.logsigmoid(margins), margins


class PreferenceTuning(ScoredTask):
    """The task of making a language model prefer the chosen response to the rejected one."""

    name = "dpo"
    objective = _PreferenceLoss(separates_sides=False)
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

    def example_losses(self, live: Any, inputs: Mapping[str, Any]) -> torch.Tensor:
        """See TaskType."""
        return _PreferenceLoss(separates_sides=True).losses(live, inputs)[0]

    def metrics(self, prediction: EvalPrediction) -> dict[str, float]:
        """Return the fraction of records whose chosen response has the higher reward, as trl's rewards/accuracies."""
        return {"preference_accuracy": float(np.mean(self.outcomes(prediction)))}

    def record_scores(self, prediction: EvalPrediction, metric: str) -> RecordScores:  # noqa: ARG002
        """See ScoredTask."""
        return RecordScores("preference_accuracy", (np.asarray(prediction.predictions) > 0).astype(np.float64))


class _Pairs:
    """The preparation. An example holds the chosen and the rejected text in one list, which the collator divides."""

    def __init__(self, texts: LanguagePreparation, config: DataConfig) -> None:
        self._texts = texts
        self._plain = texts.without_chat()
        self._config = config
        self._trained: LanguagePreparation | None = None  # the one that read the first records
        self.store: ExampleStore | None = None
        self._pad = LanguageCollator(texts.tokenizer)

    def collator(self, examples: list[Any]) -> dict[str, Any]:
        """Return a batch in which each record's chosen text is followed by its rejected one."""
        halves = [(one, part) for one in examples for part in (slice(one["middle"]), slice(one["middle"], None))]
        batch = self._pad(
            [{"input_ids": one["input_ids"][part], "labels": one[_TARGETS][part]} for one, part in halves]
        )
        return {**batch, _TARGETS: batch["labels"], "labels": torch.ones(len(examples))}

    def example(self, row: Row) -> Example:
        if not (sides := self._sides(row)):
            raise DataError(f"{row.where}: a turn or a response is empty, so there is nothing to compare")
        chosen, rejected = map(self._reader(row).examples_of, sides)
        place = _first_difference(chosen, rejected)
        return _joined(chosen[place], rejected[place])

    def examples(self, rows: Sequence[Row], *, is_training: bool) -> PreparedExamples:
        reader = self._reader(rows[0])
        usable, sides = self._usable(rows)
        self._trained = self._trained or reader
        if not usable:
            raise DataError(f"{rows[0].where} and all after it: a turn or a response is empty in every record")
        tallies = Tally(), Tally()
        chosen, rejected = (reader.fit_each(sides[n::2], tallies[n], is_training=is_training) for n in (0, 1))
        kept: list[int] = []
        first: list[Example] = []
        notes: list[tuple[str, ...]] = [(_LEFT_OUT,)] * len(rows)

        def pairs() -> Iterator[Example]:
            for number, one, other in zip(usable, chosen, rejected, strict=True):
                place = _first_difference(one, other)
                if one and other and one[place] != other[place]:
                    kept.append(number)
                    first[:] = first or [one[place]]
                    later = [_LATER_ANSWERS] if max(len(one), len(other)) > place + 1 else []
                    notes[number] = (*tallies[0].notes[-1], *tallies[1].notes[-1], *later)
                    yield _joined(one[place], other[place])

        examples = self.store.keep(pairs(), is_training=is_training) if self.store else list(pairs())
        if not kept:
            raise DataError(
                f"{rows[0].where} and all after it: the two responses never differ within data.max_length tokens; "
                "raise it, or check data.chosen_column and data.rejected_column"
            )
        longer = list(map(max, tallies[0].tokens, tallies[1].tokens, strict=True))
        num_cut = sum(length > reader.max_length for length in longer)
        return PreparedExamples(
            examples,
            len(kept),
            lengths=TextLengths(longer, reader.max_length, num_cut),
            sources=kept,
            notes=warn_changed_records(rows, notes, is_training=is_training),
            shown=reader.shown(first[0]),
        )

    def given(self, rows: Sequence[Row]) -> Sequence[Fingerprint]:
        empty = {self._config.prompt_column: None, self._config.response_column: None}  # which has no fingerprint
        sides = ((self._sides(row) or [replace(row, values=empty)])[0] for row in rows)
        return self._texts.given(self._spooled(map(self._with_system_in_prompt, sides)))

    def _with_system_in_prompt(self, side: Row) -> Row:
        """The legacy split tells equal questions apart by their system prompts."""
        column = self._config.prompt_column
        if not (side.values.get(SYSTEM) and side.values.get(column)):
            return side
        return replace(side, values={**side.values, column: f"{side[SYSTEM]} {side.text(column)}"})

    def preprocessing(self) -> Preprocessing:
        return (self._trained or self._texts).preprocessing()

    def prompt_defaults(self) -> PromptDefaults:
        return (self._trained or self._texts).prompt_defaults()

    def longest_example(self, tokens: list[int]) -> Example:
        return _joined(*({"input_ids": ids, "labels": ids} for ids in (tokens, tokens[::-1])))

    def _usable(self, rows: Sequence[Row]) -> tuple[list[int], list[Row]]:
        """Return the indices of the records that have two sides, and these sides in turn. Raises DataError."""
        usable: list[int] = []

        def each_side() -> Iterator[Row]:
            for number, row in enumerate(with_progress(rows, "pairing")):
                if sides := self._sides(row):
                    usable.append(number)
                    yield from sides

        return usable, self._spooled(each_side())

    def _spooled(self, rows: Iterable[Row]) -> list[Row]:
        return spooled(rows, self.store.folder if self.store else None)

    def _reader(self, row: Row) -> LanguagePreparation:
        """Return the preparation for the record. As in trl, a whole text already has the format to train on."""
        is_plain = _is_whole_text(row, self._config) and not self._is_dialogue(row)
        return self._plain if is_plain else self._texts

    def _is_dialogue(self, row: Row) -> bool:
        """Return whether a whole text is read as chat messages."""
        return bool(self._config.chat and _SPEAKER.match(row.text(self._config.chosen_column).lstrip(" ")))

    def _sides(self, row: Row) -> list[Row]:
        """Return the record as two records of a language model, or as none if it has nothing to compare.

        Raises DataError.
        """
        config = self._config
        is_whole = _is_whole_text(row, config)
        sides = self._split(row) if is_whole else self._from_columns(row)
        if sides and all(config.messages_column in side for side in sides):
            masked = _with_shared_turns_masked([side[config.messages_column] for side in sides], row.where)
            sides = [{**side, config.messages_column: turns} for side, turns in zip(sides, masked, strict=True)]
        # In capitals, these are read only as side columns, so they never change what identifies a record.
        beside = {
            name.upper(): row.values[column]
            for name, column in side_columns(row, config).items()
            if is_whole or column != SYSTEM
        }
        asked = row.values.get(config.prompt_column)
        if turns_in(asked) and isinstance(request := parse_literal(asked), Mapping):  # OpenAI's `input`
            beside |= {name: request[name] for name in TOOLS if request.get(name)}
        return [replace(row, values=side | beside) for side in sides]

    def _from_columns(self, row: Row) -> list[dict[str, Any]]:
        """Put the prompt before each of the two responses. Raises DataError."""
        config = self._config
        sides = []
        asked = row.values.get(config.prompt_column)
        system = None if config.context_column == SYSTEM or is_null(row.values.get(SYSTEM)) else row.text(SYSTEM)
        for column in (config.chosen_column, config.rejected_column):
            before = turns_in(asked)
            after = turns_in(row[column])
            if not (before or after):
                read = filter(None, (config.context_column, *config.option_columns))
                values = {name: row.values.get(name) for name in read}
                values[config.prompt_column] = row[config.prompt_column]
                values[config.response_column] = response_in(row, column, config.answer_form)
            else:
                after = after or [{"role": ASSISTANT, "content": response_in(row, column, config.answer_form)}]
                if len(after) == 1 or (before and after[0] != before[0]):  # else the response repeats the conversation
                    after = [*prompt_turns(row, config), *after]
                values = {config.messages_column: after}
            sides.append({SYSTEM: system, **values})
        return sides

    def _split(self, row: Row) -> list[dict[str, Any]]:
        """Divide two whole texts into the prompt that they share and the responses. Raises DataError."""
        config = self._config
        texts = [row.text(column) for column in (config.chosen_column, config.rejected_column)]
        shared = commonprefix(texts)  # noqa: RUF071 - texts, not paths
        # The prompt ends with the last "Assistant:", as in the DPO paper, or else with the last whole word.
        before, mark, _ = shared.rpartition(_ANSWER_MARK)
        prompt = before + mark or _LAST_WORD.sub("", shared[::-1], count=1)[::-1] or shared
        if not prompt.strip():
            raise DataError(
                f"{row.where}: there is no column {config.prompt_column!r}, and the two texts do not begin with the "
                "same prompt; name the prompts' column with data.prompt_column"
            )
        turns = [_SPEAKER.split(text.lstrip(" "))[1:] for text in texts] if self._is_dialogue(row) else []
        if not all(text.strip() for text in (*(each[len(prompt) :] for each in texts), *chain(*turns))):
            return []
        if turns:
            pairs = [zip(each[::2], each[1::2], strict=True) for each in turns]
            return [{config.messages_column: [{"role": r, "content": c.strip()} for r, c in each]} for each in pairs]
        return [{config.prompt_column: prompt, config.response_column: text[len(prompt) :]} for text in texts]


def _is_whole_text(row: Row, config: DataConfig) -> bool:
    """Return whether the record has no prompt, because each of its two texts begins with it, as in hh-rlhf."""
    return config.prompt_column not in row.values and not turns_in(row[config.chosen_column])


def _with_shared_turns_masked(sides: Sequence[list[Any]], where: str) -> list[list[Any]]:
    """Make the turns before the first difference context. The last answer of each side stays a target."""
    shared = 0
    for number, (one, other) in enumerate(zip(*sides, strict=False), start=1):
        if one != other:
            break
        shared = number
    for turns in sides:
        roles = [message.role for message in parse_turns(turns, where)]
        shared = min(shared, len(turns) - 1 - roles[::-1].index(ASSISTANT) if ASSISTANT in roles else 0)
    return [[*({**turn, "masked": True} for turn in turns[:shared]), *turns[shared:]] for turns in sides]


def _first_difference(chosen: Sequence[Example], rejected: Sequence[Example]) -> int:
    """Return the index of the first examples that differ, or else 0."""
    return next((n for n, (one, other) in enumerate(zip(chosen, rejected, strict=False)) if one != other), 0)


def _joined(chosen: Example, rejected: Example) -> Example:
    ids, targets = ([*chosen[key], *rejected[key]] for key in ("input_ids", "labels"))
    return {"input_ids": ids, _TARGETS: targets, "middle": len(chosen["input_ids"])}
