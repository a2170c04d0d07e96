"""A language model's scores on each held-out record, by which a site chooses its adapter and reports on it."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from math import ceil
from random import Random

from raflora.common.telemetry.metric_names import CHANCE
from raflora.worker.data.loading import LocalData
from raflora.worker.scoring.grading import score
from raflora.worker.scoring.totals import constant_total, metric_for
from raflora.worker.trainer.measuring.answer_scoring import Questionnaire
from raflora.worker.trainer.measuring.evaluation import EvaluationOptions, TestData, losses_by_record, predict
from raflora.worker.trainer.measuring.fact_check import check_facts
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.tasks.task import subset_of
from raflora.worker.trainer_protocol import FACTS, TEST, TRAINED, UNDIVIDED, UNFINISHED, VALIDATION, Evaluate, Evaluated

_VALIDATION_SHARE = 1 / 3
_Record = list[int]  # the indices of its examples


def held_out_scores(request: Evaluate, model: AdaptedModel, tests: TestData, pace: EvaluationOptions) -> Evaluated:
    """Return the losses of the request's part. Test records are also answered, unless they are plain text."""
    data = tests.data
    facts = data.references.facts
    if request.part == FACTS or (request.part == TRAINED and facts):
        return Evaluated(len(facts), sums=check_facts(model, facts, tests.preparation.collator, pace).knowledge.sums)
    if request.part == TRAINED:
        sample = subset_of(data.train, range(0, len(data.train), ceil(len(data.train) / request.plan.max_examples)))
        return Evaluated(len(sample), predict(model, sample, tests, pace)[0].metrics)
    validation, test = divided(data, tests.seed)
    parts = {VALIDATION: validation, TEST: test, UNDIVIDED: [*validation, *test]}
    records = parts[request.part][: request.plan.max_examples]
    found = losses_by_record(model, tests, records, pace)
    if request.part != TEST:
        return found
    sources = data.test_units.records or range(len(data.test))
    rows = [data.test_rows[sources[record[0]]] for record in records]
    asked = Questionnaire(model, tests, rows, request.plan.max_new_tokens)
    if not asked.questions:
        return found
    references = data.references.train
    answered = asked.records(asked.answers(pace.answer_batch, pace.report))
    metric = metric_for(answered, references, request.plan.answer_metric)
    scores = [record.mean_score(partial(score, metric)) for record in answered]
    constant = constant_total(partial(score, metric), references, answered) / len(answered)
    unfinished = sum(any(each.after is None for each in record.answers) for record in answered)
    figures = {CHANCE: constant, UNFINISHED: float(unfinished)}
    return replace(found, outcomes=tuple(scores), metric=metric, metrics=figures)


def divided(data: LocalData, seed: int) -> tuple[Sequence[_Record], Sequence[_Record]]:
    """Return the validation and the test records, shuffled. A person's records stay together if there are several."""
    random = Random(seed)  # noqa: S311
    records = data.test_units.of(len(data.test), per_person=False)
    persons = data.test_units.of(len(data.test), per_person=True)
    units = persons if len(persons) > 1 else records
    chosen = {index for unit in random.sample(units, ceil(_VALIDATION_SHARE * len(units))) for index in unit}
    random.shuffle(records)
    return [each for each in records if each[0] in chosen], [each for each in records if each[0] not in chosen]
