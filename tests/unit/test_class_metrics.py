"""Metrics from summed class counts, against scikit-learn on the pooled predictions."""

from collections.abc import Callable

import numpy as np
import pytest
from numpy.typing import NDArray
from scipy.stats import binomtest
from sklearn import metrics as reference

from raflora.common.errors import InvalidRequest
from raflora.common.reports.counting import count_entities, count_predictions, softmax
from raflora.common.reports.counts import MAX_COUNT_BYTES, CountLimits, add_counts, decode_counts, encode_counts
from raflora.common.reports.report import MetricsReport, report_of, wilson

Array = NDArray[np.float64]
MODELS: dict[str, Callable[[Array], Array]] = {
    "ordinary": softmax,
    "confident": lambda logits: softmax(25 * logits),
    "saturated in float32": lambda logits: softmax(25 * logits).astype(np.float32),
    "nearly constant": lambda logits: softmax(1e-3 * logits + 4 * np.eye(logits.shape[1])[0]),
    "many ties": lambda logits: softmax(np.round(logits)),
}


def predictions(model: str, num_classes: int, num_records: int) -> tuple[Array, NDArray[np.int64]]:
    drawn = np.random.default_rng(num_classes)
    shares = np.geomspace(1, 0.02, num_classes)
    labels = np.sort(drawn.choice(num_classes, num_records, p=shares / shares.sum()))
    labels[::2] = drawn.permutation(labels[::2])  # consecutive parts have different class shares
    logits = drawn.normal(size=(num_records, num_classes)) + 2 * np.eye(num_classes)[labels]
    return MODELS[model](logits), labels


def pooled(probabilities: Array, labels: NDArray[np.int64]) -> MetricsReport:
    cuts = [len(labels) // 10, len(labels) // 2]
    parts = zip(np.split(probabilities, cuts), np.split(labels, cuts), strict=True)
    sent = [encode_counts(count_predictions(*part)) for part in parts]
    assert max(map(len, sent)) <= MAX_COUNT_BYTES
    return report_of(add_counts([decode_counts(content) for content in sent]))


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize(
    ("num_classes", "num_records"),
    [(2, 500), (5, 3000), *(pytest.param(*size, marks=pytest.mark.nightly) for size in ((2, 50_000), (150, 30_000)))],
)
def test_summed_counts_give_the_metrics_of_the_pooled_predictions(
    model: str, num_classes: int, num_records: int
) -> None:
    probabilities, labels = predictions(model, num_classes, num_records)
    report = pooled(probabilities, labels)
    guesses = probabilities.argmax(axis=1)
    matrix = reference.confusion_matrix(labels, guesses)
    assert all(matrix[true, guess] == count for true, guess, count in report.confusion)
    assert [one.support for one in report.classes] == matrix.sum(axis=1).tolist()
    overall = {name: estimate.value for name, estimate in report.metrics.items()}
    assert overall["balanced_accuracy"] == pytest.approx(reference.balanced_accuracy_score(labels, guesses))
    assert overall["macro_f1"] == pytest.approx(reference.f1_score(labels, guesses, average="macro"))
    for name, score in (("auroc", reference.roc_auc_score), ("pr_auc", reference.average_precision_score)):
        expected = [score(labels == index, probabilities[:, index]) for index in range(num_classes)]
        assert [one.metrics[name].value for one in report.classes] == pytest.approx(expected, abs=0.005)
        assert overall[name] == pytest.approx(expected[1] if num_classes == 2 else np.mean(expected), abs=0.005)
    confidence = probabilities.max(axis=1).astype(float)
    gaps = np.histogram(confidence, bins=15, range=(0, 1), weights=confidence - (guesses == labels))[0]
    assert overall["calibration_error"] == pytest.approx(np.abs(gaps).sum() / num_records, abs=1e-4)


def test_a_model_that_finds_no_case_equals_the_baseline() -> None:
    report = report_of(count_predictions([[0.98, 0.02]] * 100, [0] * 98 + [1] * 2))
    assert {name: report.metrics[name].value for name in report.baseline} == pytest.approx(report.baseline)
    assert (report.baseline["accuracy"], report.baseline["pr_auc"]) == (0.98, 0.02)
    rare = report.classes[1].metrics
    assert (rare["sensitivity"].value, rare["specificity"].value, "precision" in rare) == (0, 1, False)


def test_a_class_without_examples_is_not_measured() -> None:
    report = report_of(count_predictions(np.eye(3)[[0, 1, 2]], [0, 1, 1]))
    assert (report.classes[2].metrics, report.classes[2].predicted) == ({}, 1)
    assert report.metrics["balanced_accuracy"].value == 0.75
    assert set(report_of(count_predictions(np.eye(2)[[0, 0]], [0, 0])).metrics) == {"accuracy", "calibration_error"}


@pytest.mark.parametrize(("right", "total"), [(0, 10), (3, 11), (490, 490)])
def test_intervals_are_wilson_intervals(right: int, total: int) -> None:
    found = wilson(right, total)
    assert (found.low, found.high) == pytest.approx(tuple(binomtest(right, total).proportion_ci(method="wilson")))


def test_a_small_class_cannot_be_derived_from_the_total() -> None:
    labels = [0] * 20 + [1] * 6 + [2] * 2
    counts = count_predictions(np.eye(3)[labels], labels, CountLimits(min_class_records=3))
    assert (counts.confusion, counts.is_reduced, set(counts.positives)) == ({(0, 0): 20}, True, {0})


def test_no_cell_or_bin_is_smaller_than_the_minimum() -> None:
    counts = count_predictions(*predictions("ordinary", 5, 900), CountLimits(min_cell_size=5))
    bins = [one for side in (counts.positives, counts.negatives) for histogram in side.values() for one in histogram]
    assert min(*counts.confusion.values(), *(count for _, _, count in bins)) == 5
    assert counts.is_reduced


def test_histograms_are_coarsened_to_the_size_limit() -> None:
    counts = count_predictions(*predictions("ordinary", 20, 2000), CountLimits(max_bytes=4096))
    assert len(encode_counts(counts)) <= 4096
    assert len(counts.negatives) == 20


def test_an_entity_needs_the_right_type_and_boundaries() -> None:
    texts = [({(0, 1): 0, (3, 5): 1}, {(0, 1): 0, (3, 4): 1}), ({(2, 3): 0}, {(2, 3): 1}), ({}, {})]
    counts = decode_counts(encode_counts(count_entities(texts, 2)))
    assert counts.confusion == {(0, 0): 1, (0, 1): 1, (1, 2): 1, (2, 1): 1}
    assert report_of(counts).metrics["f1"].value == pytest.approx(1 / 3)


def test_truncated_counts_are_refused() -> None:
    content = encode_counts(count_predictions(*predictions("ordinary", 3, 20)))
    for damaged in (*(content[:end] for end in range(len(content))), content + b"\0", b"\xff" * 20):
        with pytest.raises(InvalidRequest, match="class counts"):
            decode_counts(damaged)


def test_logits_are_not_taken_for_probabilities() -> None:
    with pytest.raises(ValueError, match="apply softmax"):
        count_predictions([[2.0, -1.0]], [0])
