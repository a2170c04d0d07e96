"""A site's comparison uses the federation's metric, a fair baseline, and the content of its data."""

from pathlib import Path

import numpy as np
import pytest
from sklearn.metrics import accuracy_score, balanced_accuracy_score, f1_score

from raflora.common.lora.adapter import AdapterSpec, ModuleShape, initial_adapter
from raflora.common.lora.head_statistics import HeadStatistics, OutputLayer
from raflora.worker.agent.personalization.data_digest import digests_of, discard_stale_runs
from raflora.worker.agent.personalization.history import held_out
from raflora.worker.agent.personalization.local_only.baseline import with_own_head
from raflora.worker.agent.personalization.messages import gain_sentence, rare_classes_note
from raflora.worker.agent.personalization.pipeline import Gain, gain_for_data
from raflora.worker.agent.personalization.selection import Adapter as Kept
from raflora.worker.agent.personalization.selection import Outcomes, difference
from raflora.worker.config import DataConfig
from raflora.worker.trainer.tasks.record_scores import class_scores, entities_in, entity_scores, token_scores
from raflora.worker.trainer_protocol import Evaluated


def guesses(generator: np.random.Generator, labels: np.ndarray, right: float) -> np.ndarray:
    return np.where(generator.random(len(labels)) < right, labels, generator.integers(0, 3, len(labels)))


def test_record_scores_average_to_scikit_learns_metrics() -> None:
    generator = np.random.default_rng(0)
    labels = generator.choice(3, 300, p=[0.8, 0.15, 0.05])
    found = guesses(generator, labels, 0.6)
    for asked, name, wanted in (
        ("", "accuracy", accuracy_score(labels, found)),
        ("auroc", "balanced_accuracy", balanced_accuracy_score(labels, found)),
        ("macro_f1", "macro_f1", f1_score(labels, found, average="macro")),
    ):
        scored = class_scores(found, labels, asked)
        assert (scored.metric, scored.scores.mean()) == (name, pytest.approx(wanted))


@pytest.mark.parametrize("metric", ["balanced_accuracy", "macro_f1"])
def test_the_interval_covers_the_true_difference_with_a_rare_class(metric: str) -> None:
    generator = np.random.default_rng(0)
    covered = 0
    for _ in range(300):
        labels = generator.choice(3, 300, p=[0.8, 0.15, 0.05])
        one, other = (class_scores(guesses(generator, labels, 0.6), labels, metric).scores.tolist() for _ in range(2))
        covered += not difference(one, other).is_clear
    assert 0.92 <= covered / 300 < 1


def test_texts_with_nothing_to_find_earn_no_marks() -> None:
    drug = entities_in([0, 1, 2, 0], ("O", "B-DRUG", "I-DRUG"))
    assert drug == [(1, 3, 0)]
    nothing_found = entity_scores([([], [])] * 90 + [(drug, [])] * 10, 1, "")
    assert (nothing_found.scores.mean(), nothing_found.missed_classes) == (0.0, (0,))
    half_found = entity_scores([([], [])] * 90 + [(drug, drug), (drug, [])] * 5, 1, "")
    assert half_found.scores.mean() == pytest.approx(2 / 3)


def test_token_accuracy_counts_all_tokens_as_the_federation_does() -> None:
    assert token_scores(np.array([1.0, 0.0]), np.array([1.0, 9.0]), "").scores.mean() == pytest.approx(0.1)


def test_a_model_that_finds_no_rare_case_is_not_reported_as_a_success() -> None:
    found = class_scores(np.zeros(500, np.int64), np.array([1] * 10 + [0] * 490), "")
    scores = found.scores.tolist()
    assert "personalized 98.0 % accuracy (" in gain_sentence(Outcomes(scores, scores, scores, metric=found.metric))
    result = Evaluated(500, found.others, metric=found.metric, missed_classes=found.missed_classes)
    assert rare_classes_note(result, ("no", "yes")) == (
        " The kept adapter's balanced accuracy is 50.0 %. The kept adapter is no more accurate than always giving the "
        "most common class (98.0 %). The kept adapter finds none of the test records of: yes."
    )


@pytest.mark.parametrize("has_bias", [True, False])
@pytest.mark.parametrize("per_class", [1, 2])
def test_the_own_head_learns_from_one_or_two_records_per_class(per_class: int, has_bias: bool) -> None:
    generator = np.random.default_rng(0)
    means = generator.normal(3, 1, (77, 32))
    labels = np.repeat(np.arange(70), per_class)
    train, test = (means[labels] + generator.normal(0, 0.3, (len(labels), 32)) for _ in range(2))
    marks = np.eye(77)[labels]
    statistics = HeadStatistics(marks.sum(axis=0), marks.T @ train, train.T @ train)
    adapter = with_own_head(
        initial_adapter(AdapterSpec((ModuleShape("q", 2, 2),), ()), 1, 0),
        OutputLayer("head", 77, 32, has_bias),
        statistics,
    )
    assert adapter is not None
    found = (test @ adapter.tensors["head.weight"].T + adapter.tensors.get("head.bias", 0)).argmax(axis=1)
    assert np.mean(found == labels) > 0.9


def test_a_stored_result_follows_the_content_of_the_files(tmp_path: Path) -> None:
    train = tmp_path / "train.csv"
    test = tmp_path / "test.csv"
    run = tmp_path / "work" / "alone-4"
    data = DataConfig(train=str(train), test=str(test))
    for path in (train, test):
        path.write_text("a,0")
    before = digests_of(data)
    gain = Gain("", Kept.HOME, records=held_out(data), train_digest=before.train, test_digest=before.test)
    run.mkdir(parents=True)
    test.write_text("a,0")
    assert gain_for_data(gain, data, "", digests_of(data)) == gain
    test.write_text("a,1")  # of the same size
    assert gain_for_data(gain, data, "", digests_of(data)) is None
    for text, is_kept in (("a,0", True), ("a,0", True), ("a,1", False)):
        train.write_text(text)
        discard_stale_runs(run.parent, digests_of(data).train)
        assert run.exists() is is_kept
