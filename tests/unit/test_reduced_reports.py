"""Figures that rest on rounded, withheld or very small counts."""

import json
from base64 import b64encode
from dataclasses import asdict, replace
from pathlib import Path

import numpy as np
import pytest
from rounds import ADA, BOB, opened, started

from raflora.cli.prediction.writing import writer_to
from raflora.cli.reports.metrics_text import text_of
from raflora.common.errors import InvalidRequest
from raflora.common.reports.counting import count_entities, count_predictions
from raflora.common.reports.counts import ClassCounts, CountLimits, CountsStatus, add_counts, encode_counts
from raflora.common.reports.data_findings import SiteData, findings_of
from raflora.common.reports.data_summary import DataSummary, check_summary, disclosed
from raflora.common.reports.report import report_of
from raflora.coordinator.federation.pooling import pooled_in
from raflora.coordinator.federation.rounds import Evaluation, RoundRecord
from raflora.coordinator.federation.rules import StoppingRules
from raflora.coordinator.federation.scores import best_after
from raflora.coordinator.servicers.reports_view import report_message
from raflora.coordinator.watching.warnings import baseline_warning
from raflora.worker.agent.personalization.selection import Outcomes, is_better_baseline
from raflora.worker.trainer.tasks.record_scores import class_scores

RECORD = RoundRecord(1, 1, "adapter", 0.0, 0.0, 0.0, ())


def two_classes_withheld() -> ClassCounts:
    labels = [0] * 100 + [1] * 100 + [2] * 3 + [3] * 2
    return count_predictions(np.eye(4)[labels[:200] + [0] * 5], labels, CountLimits(min_class_records=3))


def test_rounding_keeps_the_misses() -> None:
    site = count_predictions(np.eye(2)[[0] * 52 + [1] * 5], [0] * 50 + [1] * 7, CountLimits(min_cell_size=5))
    assert report_of(add_counts([site] * 5)).classes[1].metrics["sensitivity"].value == 0.5


def test_rounding_at_most_doubles_the_total() -> None:
    labels = np.repeat(np.arange(6), 6)
    guesses = np.tile(np.arange(6), 6)
    counts = count_predictions(np.eye(6)[guesses], labels, CountLimits(min_cell_size=5))
    assert counts.total == 30, "all 30 errors remain"


def test_a_withheld_entity_type_has_no_false_positives() -> None:
    texts = [({0: 0}, {0: 0})] * 5 + [({0: 1}, {0: 1}), ({}, {0: 1}), ({0: 0}, {0: 1}), ({0: 1}, {0: 0})]
    assert count_entities(texts, 2, CountLimits(min_class_records=3)).confusion == {(0, 0): 5, (0, 2): 1, (2, 0): 1}


def test_an_average_without_withheld_classes_is_labeled() -> None:
    report = report_message(json.dumps(asdict(report_of(two_classes_withheld()))), tuple("abcd"))
    overall = text_of(report, max_classes=4).overall
    assert overall is not None
    assert overall.rows[0][0] == "Balanced accuracy over 2 of 4 classes"
    assert overall.columns[1] == "Model (approximate interval)"


def test_the_loss_selects_if_classes_are_withheld() -> None:
    result = Evaluation(205, {"eval_loss": 0.3}, counts=b64encode(encode_counts(two_classes_withheld())).decode())
    state = started()
    state = replace(state, open=opened(state).with_assignment(replace(opened(state).assignments[0], evaluation=result)))
    record = replace(RECORD, evaluations=((ADA, 4, result),), pooled=pooled_in(state, ()))
    best = best_after(None, record, StoppingRules("balanced_accuracy", fallback_metric="eval_loss"))
    assert best is not None
    assert (best.metric, best.value) == ("eval_loss", pytest.approx(0.3))


def test_a_site_without_a_summary_does_not_suppress_the_baseline_warning() -> None:
    state = started()
    result = Evaluation(100, {"accuracy": 0.9})
    ada = state.clients[ADA]
    ada = replace(ada, profile=replace(ada.profile, data=DataSummary(100, (90, 10))))
    state = replace(state, clients={**state.clients, ADA: ada})
    record = replace(RECORD, evaluations=((ADA, 4, result), (BOB, 4, result)))
    assert "its accuracy is 90.0 %" in baseline_warning(state, record)


@pytest.mark.parametrize(
    ("train", "test", "split"), [((4998, 2), (250, 250), "training"), ((2500, 2500), (498, 2), "test")]
)
def test_a_withheld_class_is_a_finding(train: tuple[int, int], test: tuple[int, int], split: str) -> None:
    summary = disclosed(DataSummary(5000, train, test), CountLimits(min_class_records=3), CountsStatus.SENT)
    (finding,) = findings_of([SiteData(ADA, summary)], ["a", "b"])
    assert finding.startswith(f"the {split} counts of a, b are withheld")


def test_a_task_with_too_many_classes_has_no_class_counts() -> None:
    summary = DataSummary(2048, (1,) * 2048)
    with pytest.raises(InvalidRequest, match="expected 0"):
        check_summary(summary, 2049)
    assert findings_of([SiteData(ADA, summary)], [str(index) for index in range(2049)]) == []


def test_one_positive_record_gives_no_clear_gain() -> None:
    labels = np.array([1] + [0] * 199)
    found, missed = (class_scores(guesses, labels, "balanced_accuracy") for guesses in (labels, 0 * labels))
    outcomes = Outcomes(missed.scores.tolist(), (), found.scores.tolist(), record_weight=found.record_weight)
    gain = outcomes.difference(outcomes.home, than=outcomes.alone)
    assert (found.record_weight, gain.mean, gain.is_clear) == (100, 0.5, False)


@pytest.mark.parametrize(("right", "replaces"), [(51, False), (60, True)])
def test_a_local_only_attempt_needs_a_clear_lead(right: int, replaces: bool) -> None:
    outcomes = Outcomes([1.0] * 50 + [0.0] * 50, (), ())
    assert is_better_baseline(outcomes, [1.0] * right + [0.0] * (100 - right)) is replaces


def test_the_header_of_predictions_is_quoted(tmp_path: Path) -> None:
    with writer_to(tmp_path / "out.csv", ["row", "a;=1+1"]):
        pass
    assert (tmp_path / "out.csv").read_text("utf-8-sig") == '"row","a;=1+1"\n'
