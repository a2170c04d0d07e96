"""Every 95 % interval covers the true value about that often, in seeded simulations."""

from collections import Counter

import numpy as np
import pytest

from raflora.common.reports.counting import count_label_sets, count_predictions
from raflora.common.reports.counts import ClassCounts, CountLimits
from raflora.common.reports.report import report_of
from raflora.worker.agent.personalization.selection import difference, difference_of_counts
from raflora.worker.trainer.tasks.record_scores import class_scores

pytestmark = pytest.mark.nightly

TRIALS = 300
LEAST = 0.92  # 95 % minus 2.4 standard errors of so many trials
LIMITS = CountLimits()


def classifier(generator, shares, signal, size):
    labels = generator.choice(len(shares), size, p=shares)
    odds = np.exp(generator.standard_normal((size, len(shares))) + signal * np.eye(len(shares))[labels])
    return odds / odds.sum(axis=1, keepdims=True), labels


def label_sets(generator, shares, signal, size):
    labels = (generator.random((size, len(shares))) < shares).astype(np.int64)
    return 1 / (1 + np.exp(-generator.standard_normal(labels.shape) - signal * (labels - 0.5))), labels


def estimates(counts):
    report = report_of(counts)
    found = {**report.metrics, **{f"class {name}": each for name, each in report.classes[0].metrics.items()}}
    return {name: each for name, each in found.items() if each.low is not None}


@pytest.mark.parametrize(
    ("draw", "count", "shares", "signal", "size"),
    [
        (classifier, count_predictions, [0.5, 0.5], 1.8, 100),
        (classifier, count_predictions, [0.1, 0.9], 1.8, 300),
        pytest.param(classifier, count_predictions, [0.1, 0.3, 0.6], 2.0, 1000, marks=pytest.mark.nightly),
        pytest.param(classifier, count_predictions, [1 / 16] * 16, 3.0, 160, marks=pytest.mark.nightly),
        pytest.param(label_sets, count_label_sets, [0.1, 0.2, 0.3, 0.5], 2.5, 300, marks=pytest.mark.nightly),
    ],
)
def test_the_intervals_of_a_report_cover_the_true_values(draw, count, shares, signal, size):
    generator = np.random.default_rng(0)
    true = estimates(count(*draw(generator, shares, signal, 100_000), LIMITS))
    covered = Counter()
    tried = Counter()
    for _ in range(TRIALS):
        for name, each in estimates(count(*draw(generator, shares, signal, size), LIMITS)).items():
            tried[name] += 1
            covered[name] += each.low <= true[name].value <= each.high
    assert {"macro_f1", "auroc", "pr_auc", "class f1"} <= tried.keys()
    assert {name: covered[name] / trials for name, trials in tried.items() if covered[name] < LEAST * trials} == {}


@pytest.mark.parametrize(
    ("num_classes", "accuracy"), [(3, 0.7), *(pytest.param(77, each, marks=pytest.mark.nightly) for each in (0.6, 0.9))]
)
def test_macro_averages_cover_the_true_value_with_ten_records_per_class(num_classes, accuracy):
    generator = np.random.default_rng(0)
    covered = Counter()
    for _ in range(TRIALS):
        labels = generator.integers(num_classes, size=10 * num_classes)
        shifts = generator.integers(1, num_classes, len(labels)) * (generator.random(len(labels)) > accuracy)
        confusion = Counter(zip(labels.tolist(), ((labels + shifts) % num_classes).tolist(), strict=True))
        metrics = report_of(ClassCounts(num_classes, confusion=confusion)).metrics
        covered.update(name for name, each in metrics.items() if each.low <= accuracy <= each.high)
    assert LEAST * TRIALS <= min(covered["macro_f1"], covered["balanced_accuracy"]) < TRIALS


@pytest.mark.parametrize("metric", ["accuracy", "balanced_accuracy", "macro_f1", "unpaired"])
@pytest.mark.parametrize("size", [40, 400])
def test_the_interval_of_a_site_s_gain_covers_the_true_gain(metric, size):
    generator = np.random.default_rng(0)

    def gain(size):
        odds, labels = classifier(generator, [0.2, 0.3, 0.5], 2.0, size)
        worse = odds * np.exp(generator.standard_normal(odds.shape))
        one, other = (class_scores(each.argmax(axis=1), labels, metric) for each in (odds, worse))
        if metric == "unpaired":
            return difference_of_counts(one.scores.tolist(), other.scores.tolist())
        return difference(one.scores.tolist(), other.scores.tolist(), one.record_weight)

    true = gain(100_000).mean
    found = [gain(size) for _ in range(TRIALS)]
    assert np.mean([abs(each.mean - true) <= each.give_or_take for each in found]) >= LEAST
