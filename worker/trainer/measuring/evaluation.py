"""Evaluation of the live adapter by loss, generation or multiple choice, as set in the coordinator's plan.

Only numbers leave the site. Its prompts, answers and choices are never logged or reported.
"""

import math
from base64 import b64encode
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, Protocol, cast, runtime_checkable

import numpy as np
import structlog
from transformers import EvalPrediction

from raflora.common.errors import InvalidRequest, RafloraError
from raflora.common.reports.answer_scores import EXACT_MATCH, ROUGE_L
from raflora.common.reports.counts import ClassCounts, CountLimits, encode_counts, entity_types
from raflora.common.reports.quantities import CALIBRATION, LOSS_SPREAD, QUANTITIES
from raflora.common.reports.sums import Sums
from raflora.common.tasks import task_spec
from raflora.common.telemetry.metric_names import BASELINES, FREE_TEXTS, WHOLE_ANSWERS
from raflora.worker.config import DataConfig
from raflora.worker.data.data_warnings import warn_truncated
from raflora.worker.data.loading import Example, LocalData
from raflora.worker.data.records.accepted_answers import other_answers
from raflora.worker.data.records.answers import choices_of, normalize_answer
from raflora.worker.data.references import earlier_answers_in
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.scoring.baseline import SEQ2SEQ_MEASURES, Measure, baseline_metrics
from raflora.worker.scoring.grading import Accepted, closest, matches, site_metric
from raflora.worker.scoring.totals import AnsweredRecord, as_records, constant_total
from raflora.worker.trainer.distributed.group import SINGLE_PROCESS, Group
from raflora.worker.trainer.distributed.group_training import share_of
from raflora.worker.trainer.measuring.example_values import EXAMPLE_VALUES
from raflora.worker.trainer.measuring.generation import (
    CutTexts,
    DecodingOptions,
    PromptedAnswer,
    generate_answers,
    log_likelihoods,
    write_texts,
)
from raflora.worker.trainer.measuring.losses import evaluate
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.modes import evaluation_mode
from raflora.worker.trainer.progress import Report
from raflora.worker.trainer.tasks.classification import ScoredTask
from raflora.worker.trainer.tasks.record_scores import (
    Numbers,
    RecordScores,
    class_scores,
    entities_in,
    entity_scores,
    linearized,
    token_scores,
)
from raflora.worker.trainer.tasks.seq2seq import accepted_in
from raflora.worker.trainer.tasks.task import Collator, Preparation, first_output, longest_input, subset_of
from raflora.worker.trainer.training_options import WorkOutcome
from raflora.worker.trainer_protocol import CHOICE, GENERATION, LOSS, Diverged, Evaluated, EvaluationPlan

log = structlog.get_logger()

_BATCH = 16  # texts per batch if the site sets no batch_size
_DIGITS = 6  # decimal places of a per-example score

_Answers = tuple[dict[str, float], list[float]]  # the metrics, and each record's share of right answers


class WrongMethod(RafloraError):
    """An evaluation method that does not fit the task, the model or the answers. The message contains no site data."""

    code = "FAILED_PRECONDITION"
    reason = "wrong_method"


@runtime_checkable
class SupportsAnswers(Protocol):
    """The additional interface of a language model's preparation, which splits a record into prompt and answer."""

    tokenizer: Any

    @property
    def ends(self) -> Sequence[int]:
        """The stop tokens that end an answer in training."""

    def prompt(self, row: Row) -> Sequence[int]:
        """Return the tokens before the answer, as in training. Raises DataError."""

    def answer_header(self, row: Row) -> Sequence[int]:
        """Return the tokens that the model writes before an answer's text."""

    def response(self, row: Row) -> str:
        """Return the record's reference answer. Raises DataError."""

    def answer(self, row: Row, text: str) -> Sequence[int]:
        """Tokenize `text` as the answer to the record's prompt, without an end-of-sequence token."""


@runtime_checkable
class SupportsCounts(Protocol):
    """The additional interface of a task type that has classes."""

    def counts(self, prediction: EvalPrediction, limits: CountLimits) -> ClassCounts:
        """Return the class counts of these predictions."""


@dataclass(frozen=True)
class TestData:
    """This site's test data, both raw and prepared."""

    data: LocalData
    preparation: Preparation
    config: DataConfig
    seed: int  # determines which examples `max_examples` selects

    __test__ = False  # keeps pytest from collecting this class

    def digest_under(self, plan: EvaluationPlan) -> str:
        """Return a text that is the same for two evaluations if they score the same records in the same way."""
        references = self.data.references
        is_sample = 0 < plan.max_examples < len(self.data.test)
        records = f"{references.ordered_test_digest}/{plan.max_examples}" if is_sample else references.test_digest
        decoding = f"{plan.match}/{plan.max_new_tokens}" if plan.method == GENERATION else ""
        return f"{records}/{self.data.summary.max_length}/{decoding}"


@dataclass(frozen=True)
class EvaluationOptions:
    """The batch size, progress callback and process group of an evaluation."""

    memory_batch: int | None
    report: Report  # can abort the evaluation by raising
    group: Group = SINGLE_PROCESS  # each process evaluates a shard, and all get the metrics of the full data
    max_answers: int | None = None  # generated at once; None: `batch`

    @property
    def batch(self) -> int:
        """The number of texts per batch."""
        return self.memory_batch or _BATCH

    @property
    def answer_batch(self) -> int:
        """The number of answers that are generated at once."""
        return self.max_answers or self.batch


def evaluate_by(
    plan: EvaluationPlan, model: AdaptedModel, tests: TestData, pace: EvaluationOptions
) -> tuple[int, dict[str, float]]:
    """Return the number of evaluated examples and the metrics. The model is left unchanged.

    Raises WrongMethod, Diverged or DataError. Exceptions from `pace.report` propagate.
    """
    work = _Evaluation(plan, model, tests, pace)
    if plan.method == LOSS:
        return len(work.items()), work.losses()[0]
    if _writes_texts(work):
        found = _by_texts(work)
        return len(found.scores), found.others
    metrics, right = _answers(work)
    return len(right), metrics


def counts_by(
    plan: EvaluationPlan, model: AdaptedModel, tests: TestData, pace: EvaluationOptions, limits: CountLimits | None
) -> Evaluated:
    """Evaluate like `evaluate_by`. Add the task's sums, and its class counts if there are classes and limits."""
    task = model.task
    if plan.method == LOSS and task_spec(task.name).writes_answers:
        return _with_loss_spread(_Evaluation(plan, model, tests, pace))
    if plan.method != LOSS or not isinstance(task, SupportsCounts):
        return Evaluated(*evaluate_by(plan, model, tests, pace))
    found, prediction = predict(model, _Evaluation(plan, model, tests, pace).examples(), tests, pace)
    # Counts that cannot fit are cut, so that the answer fits on a line. The agent does not send them.
    content = b"" if limits is None else encode_counts(task.counts(prediction, limits))[: limits.max_bytes + 1]
    labels = float(found.num_labels)
    sums = {CALIBRATION.name: (labels, *(labels * loss for loss in found.tempered_losses))} if labels else {}
    return Evaluated(len(prediction.label_ids), dict(found.metrics), counts=b64encode(content).decode(), sums=sums)


def example_sums(
    plan: EvaluationPlan, model: AdaptedModel, tests: TestData, pace: EvaluationOptions, names: Sequence[str]
) -> Sums:
    """Return the exact sums over the evaluated examples, for those of these quantities that are in `EXAMPLE_VALUES`."""
    examples = _Evaluation(plan, model, tests, pace).examples()
    starts = range(0, len(examples), pace.batch)
    sums = {}
    for name in sorted(EXAMPLE_VALUES.keys() & names):
        total = np.zeros(QUANTITIES[name].size)
        with evaluation_mode(model.live):
            for step, start in enumerate(starts, start=1):
                batch = [examples[number] for number in range(start, min(start + pace.batch, len(examples)))]
                total += EXAMPLE_VALUES[name](model, tests.preparation.collator(batch)).sum(axis=0)
                pace.report(step, len(starts), 0.0)
        sums[name] = tuple(total.tolist())
    return sums


def outcomes_by(plan: EvaluationPlan, model: AdaptedModel, tests: TestData, pace: EvaluationOptions) -> Evaluated:
    """Return a score for each record. Their mean is the plan's metric, or the closest one that is not a loss.

    Raises like `evaluate_by`.
    """
    work = _Evaluation(plan, model, tests, pace)
    if _writes_texts(work):
        found = _by_texts(work)
        return Evaluated(len(found.scores), found.others, tuple(found.scores.tolist()), metric=found.metric)
    if plan.method != LOSS:
        metrics, right = _answers(work)
        name = "exact_match" if plan.method == GENERATION else _choice_metric(plan)
        return Evaluated(len(right), metrics, tuple(map(float, right)), metric=name)
    metrics, prediction = work.losses()
    found = _record_scores(work, prediction)
    return Evaluated(
        num_examples=len(found.scores),
        metrics=metrics | found.others,
        outcomes=tuple(found.scores.round(_DIGITS).tolist()),
        num_classes=model.task.num_classes(prediction),
        metric=found.metric,
        missed_classes=found.missed_classes,
        record_weight=found.record_weight,
        range_counts=found.range_counts,
    )


def losses_by_record(
    model: AdaptedModel, tests: TestData, records: Sequence[Sequence[int]], pace: EvaluationOptions
) -> Evaluated:
    """Return a language model's loss and token accuracy for each of these records, which list their test examples."""
    examples = subset_of(tests.data.test, [number for record in records for number in record])
    _, prediction = predict(model, examples, tests, pace)
    losses, right = (tuple(_per_token(prediction, column, records).tolist()) for column in (0, 1))
    wrong = np.asarray(prediction.label_ids) - np.asarray(prediction.predictions)[:, 1]
    whole = tuple(float(count == 0) for count in _by_record(wrong, records).tolist())
    return Evaluated(len(records), outcomes=right, metric="token_accuracy", losses=losses, right_answers=whole)


def predict(
    model: AdaptedModel, examples: Sequence[Example], tests: TestData, pace: EvaluationOptions
) -> tuple[WorkOutcome, EvalPrediction]:
    """Return the metrics of these examples, and the predictions behind them. Raises Diverged."""
    seen: list[EvalPrediction] = []
    run = partial(evaluate, memory_batch=pace.memory_batch, report=pace.report, group=pace.group)
    return run(model, examples, collator=tests.preparation.collator, look=seen.append), seen[0]


def _per_token(prediction: EvalPrediction, column: int, items: Sequence[Sequence[int]]) -> Numbers:
    """Return a value for each record, whose mean is that of a column of the predictions over all tokens."""
    by_example = np.asarray(prediction.predictions)[:, [column]], np.asarray(prediction.label_ids)[:, None]
    return linearized(*(_by_record(each, items) for each in by_example))


def _record_scores(work: _Evaluation, prediction: EvalPrediction) -> RecordScores:
    model = work.model
    metric = work.plan.metric
    items = work.items()
    if isinstance(model.task, ScoredTask):
        return model.task.record_scores(prediction, metric)
    labels = np.asarray(prediction.label_ids)
    found = first_output(prediction)
    if not isinstance(model.task, SupportsCounts):
        right, tokens = (_by_record(each, items) for each in (found[:, 1], labels))
        if metric == WHOLE_ANSWERS:
            right = _by_record(labels * work.whole_answers(prediction), items)
        return token_scores(right, tokens, metric)
    if labels.ndim == 1:
        return class_scores(found.argmax(axis=-1), labels, metric)
    texts = [
        (entities_in(true[true >= 0].tolist(), model.labels), entities_in(tags[true >= 0].tolist(), model.labels))
        for true, tags in zip(labels, found, strict=True)
    ]
    return entity_scores(texts, len(entity_types(model.labels)), metric)


def _choice_metric(plan: EvaluationPlan) -> str:
    return "accuracy_norm" if plan.metric == "accuracy_norm" else "accuracy"


@dataclass(frozen=True)
class _Evaluation:
    """The inputs of one evaluation."""

    plan: EvaluationPlan
    model: AdaptedModel
    tests: TestData
    pace: EvaluationOptions

    def chosen[Item](self, items: Sequence[Item]) -> Sequence[Item]:
        """Select up to `max_examples` items. The selection depends only on the seed, so rounds are comparable."""
        if not 0 < self.plan.max_examples < len(items):
            return items
        order = np.random.Generator(np.random.PCG64(self.tests.seed)).permutation(len(items))
        return [items[number] for number in sorted(order[: self.plan.max_examples].tolist())]

    def items(self) -> list[list[int]]:
        """Return the indices of the examples of each selected record."""
        return list(self.chosen(self.tests.data.scored_items(self.model.task.name)))

    def examples(self) -> Sequence[Example]:
        """Return the examples of the selected records."""
        test = self.tests.data.test
        numbers = [number for item in self.items() for number in item]
        return test if len(numbers) == len(test) else subset_of(test, numbers)

    def losses(self) -> tuple[dict[str, float], EvalPrediction]:
        """Return the loss on the selected examples with the task's other metrics, and the predictions."""
        outcome, prediction = predict(self.model, self.examples(), self.tests, self.pace)
        metrics = dict(outcome.metrics)
        if WHOLE_ANSWERS in metrics:
            metrics[WHOLE_ANSWERS] = float(np.mean(self.whole_answers(prediction)))
        return metrics, prediction

    def whole_answers(self, prediction: EvalPrediction) -> list[bool]:
        """Return for each example whether all of its tokens are right, and truncation has hidden none."""
        examples = self.examples()
        ends = getattr(self.tests.preparation, "ends", ())
        longest = self.tests.data.summary.max_length or self.tests.config.max_length

        def is_cut(labels: Sequence[int]) -> bool:
            return len(labels) >= longest and labels[-1] >= 0 and labels[-1] not in ends

        are_right = np.asarray(prediction.predictions)[:, 1] == prediction.label_ids
        return [is_right and not is_cut(examples[n]["labels"]) for n, is_right in enumerate(are_right.tolist())]


def text_terms(
    model: AdaptedModel, examples: Sequence[Example], collator: Collator, max_new_tokens: int, pace: EvaluationOptions
) -> Numbers:
    """Let an encoder-decoder model write its texts, and return the terms of their metrics, [examples, terms]."""
    return _written(model, examples, collator, max_new_tokens, pace)[0]


def _written(
    model: AdaptedModel, examples: Sequence[Example], collator: Collator, max_new_tokens: int, pace: EvaluationOptions
) -> tuple[Numbers, Sequence[str]]:
    task: Any = model.task
    batch = pace.answer_batch
    cuts = CutTexts(is_deferred=True)
    texts = write_texts(model, examples, collator, max_new_tokens, batch=batch, report=pace.report, cuts=cuts)
    references = [closest(accepted_in(examples[number]), text) for number, text in enumerate(texts)]
    terms: Numbers = task.compare(references, texts, cuts.were_cut)
    cuts.warn()
    return terms, texts


def _with_loss_spread(work: _Evaluation) -> Evaluated:
    metrics, prediction = work.losses()
    items = work.items()
    losses = _per_token(prediction, 0, items)
    return Evaluated(len(items), metrics, sums={LOSS_SPREAD.name: (len(items), len(items) * float(losses.var()))})


def _by_record(values: Any, items: Sequence[Sequence[int]]) -> Numbers:
    """Add up the values of each record's examples."""
    return cast(Numbers, np.add.reduceat(values.astype(np.float64), list(accumulate(map(len, items[:-1]), initial=0))))


def _writes_texts(work: _Evaluation) -> bool:
    return work.plan.method == GENERATION and task_spec(work.model.task.name).is_encoder_decoder


def _by_texts(work: _Evaluation) -> RecordScores:
    """Return the scores of the generated texts, with their metrics and the losses as `others`."""
    task: Any = work.model.task
    losses, _ = work.losses()
    (mine, share) = share_of(work.examples(), work.pace.group)
    terms, texts = _written(work.model, mine, work.tests.preparation.collator, work.plan.max_new_tokens, work.pace)
    found: RecordScores = task.text_scores(share.of_all(terms.tolist()))
    metrics = losses | found.others
    if found.metric == ROUGE_L:
        tests = list(map(accepted_in, work.examples()))
        metrics |= _baselines(work, SEQ2SEQ_MEASURES, tests, texts)
        references = [*work.tests.data.references.train, *(accepted[0] for accepted in tests)]
        metrics[FREE_TEXTS] = float(site_metric(references, work.plan.answer_metric) == ROUGE_L)
    return replace(found, others=metrics)


def _baselines(
    work: _Evaluation, measures: Mapping[str, Measure], tests: Sequence[Accepted], answers: Sequence[str]
) -> dict[str, float]:
    """Return the metrics of a constant answer. The processes of a group must agree, so none uses its own answers."""
    known = answers if len(answers) == len(tests) else ()
    return baseline_metrics(measures, work.tests.data.references.train, tests, known)


def _answers(work: _Evaluation) -> _Answers:
    """Evaluate by generation or multiple choice."""
    plan = work.plan
    model = work.model
    tests = work.tests
    if plan.method not in (GENERATION, CHOICE):
        raise InvalidRequest(f"evaluation method {plan.method!r}: {LOSS}, {GENERATION} or {CHOICE} is expected")
    answering = tests.preparation
    if not isinstance(answering, SupportsAnswers):
        raise WrongMethod(
            f"evaluation method {plan.method!r} does not fit the task {model.task.name!r}: it needs a language model "
            f"(task causal-lm); set evaluation.method = {LOSS!r}"
        )
    rows = work.chosen(tests.data.test_rows)
    if task_spec(model.task.name).is_vision_language:
        rows = _with_room(work, answering, rows)
    measure = _by_choice if plan.method == CHOICE else _by_generation
    return measure(work, answering, rows)


def _with_room(work: _Evaluation, answering: SupportsAnswers, rows: Sequence[Row]) -> list[Row]:
    """Leave out the records whose prompt is too long, since images cannot be truncated. Raises WrongMethod."""
    room = min(work.tests.config.max_length - 1, longest_input(work.model.base) - work.plan.max_new_tokens)
    kept = [row for row in rows if len(answering.prompt(row)) <= room]
    if not kept:
        raise WrongMethod("no test prompt leaves room for an answer; lower evaluation.max_new_tokens")
    warn_truncated(num_cut=0, num_left_out=len(rows) - len(kept), num_records=len(rows), max_length=room)
    return kept


def _by_generation(work: _Evaluation, answering: SupportsAnswers, rows: Sequence[Row]) -> _Answers:
    """Return `exact_match` and the losses, which are cheap and reveal a diverged model before it generates text."""
    plan = work.plan
    longest = longest_input(work.model.base)
    if plan.max_new_tokens >= longest:
        raise WrongMethod(
            f"evaluation of {plan.max_new_tokens} new tokens: this model handles at most {longest} tokens in total; "
            "lower evaluation.max_new_tokens"
        )
    local_rows, share = share_of(rows, work.pace.group)
    expected = [normalize_answer(plan.match, answering.response(row)) for row in local_rows]
    for row, number in zip(local_rows, expected, strict=True):
        if number is None:
            # The operator's setting is the cause, so the operator gets the error. The record is only logged locally.
            log.warning("a response without a number", where=row.where, match=plan.match)
            raise WrongMethod(
                f"evaluation.match = {plan.match!r} compares numbers, but a response in this site's test data contains "
                'no number; set evaluation.match = "exact" to compare texts'
            )
    metrics, _ = work.losses()
    prompts = []
    for row in local_rows:
        prompts += [*(each.prompt for each in earlier_answers_in(row, answering)), answering.prompt(row)]
    unanswered = [_unanswered(work, answering, row) for row in local_rows]
    accepted = [each.accepted for record in unanswered for each in record.answers]
    outputs = generate_answers(
        work.model,
        prompts,
        writer=DecodingOptions(answering.tokenizer, plan.max_new_tokens, answering.ends),
        batch=work.pace.answer_batch,
        report=work.pace.report,
        references=[each[0] for each in accepted],
    )
    texts = [None if answer.is_cut else answer.text for answer in outputs]
    records = as_records(
        list(map(AnsweredRecord, accepted, texts, strict=True)), [len(each.answers) for each in unanswered]
    )
    is_right = partial(matches, plan.match)
    of_all = np.asarray(share.of_all([record.mean_score(is_right) for record in records]), float)
    if len(local_rows) != len(rows):  # as in `_baselines`
        records = [_unanswered(work, answering, row) for row in rows]
    constant = constant_total(is_right, work.tests.data.references.train, records) / len(rows)
    return metrics | {BASELINES[EXACT_MATCH]: constant, EXACT_MATCH: float(of_all.mean())}, of_all.tolist()


def _unanswered(work: _Evaluation, answering: SupportsAnswers, row: Row) -> AnsweredRecord:
    earlier = tuple(AnsweredRecord((each.reference,), None) for each in earlier_answers_in(row, answering))
    return AnsweredRecord((answering.response(row), *other_answers(row, work.tests.config)), None, earlier=earlier)


def _by_choice(work: _Evaluation, answering: SupportsAnswers, rows: Sequence[Row]) -> _Answers:
    """Return `accuracy` (by answer log-likelihood) and `accuracy_norm` (per character), as lm-eval's acc, acc_norm."""
    local_rows, share = share_of(rows, work.pace.group)
    all_choices = [choices_of(row, work.tests.config) for row in local_rows]
    given = [
        _prompted(answering, row, text)
        for row, choices in zip(local_rows, all_choices, strict=True)
        for text in choices.texts
    ]
    likelihoods = log_likelihoods(work.model, given, batch=work.pace.batch, report=work.pace.report)
    if not all(map(math.isfinite, likelihoods)):
        raise Diverged("the likelihood of an answer is not finite")
    offsets = accumulate((len(choices.texts) for choices in all_choices), initial=0)
    right = []
    for choices, (start, end) in zip(all_choices, pairwise(offsets), strict=True):
        totals = np.array(likelihoods[start:end])
        by_character = totals / [len(text) for text in choices.texts]
        right.append([np.argmax(found) == choices.right for found in (totals, by_character)])
    of_all = dict(zip(("accuracy", "accuracy_norm"), np.asarray(share.of_all(right), bool).T, strict=True))
    return {name: float(each.mean()) for name, each in of_all.items()}, of_all[_choice_metric(work.plan)].tolist()


def _prompted(answering: SupportsAnswers, row: Row, text: str) -> PromptedAnswer:
    answer = answering.answer(row, text)
    if not answer:
        raise DataError(f"{row.where}: the choice {text!r:.60} holds nothing that the tokenizer knows")
    prompt: Any = answering.prompt(row)
    prompt += answering.answer_header(row)  # in place, so that the prompt keeps its images
    return PromptedAnswer(prompt, answer)
