"""After an opt-out, nothing that is the same for every adapter differs between two of a site's secure reports."""

import json
from dataclasses import replace

import numpy as np
import pytest

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.reports.counting import count_label_sets, count_predictions, softmax
from raflora.common.reports.counts import CountLimits, decode_counts, encode_counts
from raflora.common.reports.report import report_of
from raflora.common.reports.vectors import counts_from, counts_vector
from raflora.worker.agent.messages import Blob, MaskedTask, Task, TaskKind
from raflora.worker.agent.secure_aggregation.fixed_parts import with_earlier_totals
from raflora.worker.agent.secure_aggregation.report_participant import GROUPS, ReportParticipant
from raflora.worker.policy_config import SitePolicy
from raflora.worker.trainer_protocol import EvaluationPlan

COUNTS = "class_counts"
TASKS = ("sequence-classification", "multi-label-classification")


def vector(task, num_classes, number, left_out=(), limits=CountLimits()):
    """Return the class counts of 200 records after a round. Record 0 is the only one of class 0."""
    labels = np.array([0, *(1 + np.arange(199) % (num_classes - 1))])
    marks = np.eye(num_classes)[labels]
    scores = softmax(np.random.default_rng(number).normal(size=marks.shape) + 2 * marks)
    scores, labels, marks = (np.delete(each, list(left_out), axis=0) for each in (scores, labels, marks))
    counts = count_predictions(scores, labels, limits) if task == TASKS[0] else count_label_sets(scores, marks, limits)
    return {COUNTS: counts_vector(counts, len(labels))}


def read(values, task, num_classes):
    records, counts = counts_from(values[COUNTS], num_classes, task)
    totals = [{k: sum(n for *_, n in own) for k, own in side.items()} for side in (counts.positives, counts.negatives)]
    report = report_of(decode_counts(encode_counts(counts)))
    return (records, counts.num_scored, totals, [one.support for one in report.classes]), report


@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize("num_classes", [2, 3, 77])
@pytest.mark.parametrize("left_out", [[0], [5], [5, 6, 7]])
def test_class_counts_keep_their_totals_and_describe_the_new_adapter(task, num_classes, left_out):
    earlier = vector(task, num_classes, 1)
    exact = vector(task, num_classes, 2, left_out)
    before, _ = read(earlier, task, num_classes)
    revealing, expected = read(exact, task, num_classes)
    totals, report = read(with_earlier_totals(exact, earlier), task, num_classes)
    assert totals == before != revealing
    assert report.classes[-1].metrics["sensitivity"].value == pytest.approx(
        expected.classes[-1].metrics["sensitivity"].value, abs=0.02
    )


@pytest.mark.parametrize("limits", [CountLimits(), CountLimits(min_cell_size=9)])
def test_the_counts_of_the_same_records_stay_exact(limits):
    exact = vector(TASKS[0], 4, 2, limits=limits)
    assert with_earlier_totals(exact, vector(TASKS[0], 4, 1, limits=limits)) == exact


def test_the_summed_fixed_parts_outlast_other_sums(tmp_path):
    def site(number, max_examples=0):
        plan = TrainingPlan(0.1, 4, 1.0, 1, 0.0, 1.0, 0, 0)
        task = Task(TaskKind.EVALUATE, number, 1, 1, 1, 1.0, Blob(str(number), 1), plan, "m")
        task = replace(task, evaluation=EvaluationPlan(max_examples=max_examples))
        return ReportParticipant(tmp_path, "a", None, SitePolicy(), task, MaskedTask("work", 3, ()))

    mean = "metrics/target_mean"
    site(1).offer_report({mean: (9.0, 10.0), "metrics/mae": (3.0, 10.0)})
    assert site(2).summed_fixed_parts() == {}, "they are in no sum yet"
    (tmp_path / GROUPS).write_text(json.dumps({"m": {mean: "tag", "evaluation.max_examples": 0}}))
    site(2).offer_report({"leakage": (1.0,)})
    site(3, max_examples=5).offer_report({mean: (4.0, 5.0)})
    now = {mean: (7.0, 9.0), "metrics/mae": (2.0, 9.0)}
    assert with_earlier_totals(now, site(4).summed_fixed_parts()) == now | {mean: (9.0, 10.0)}
