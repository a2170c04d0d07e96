"""Unknown labels of multi-label data: how they are read, and that loss, head and metrics leave them out."""

from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from sklearn.metrics import f1_score, roc_auc_score
from structlog.testing import capture_logs
from transformers import EvalPrediction

from raflora.common.lora.adapter import Adapter, Factors
from raflora.common.lora.head_statistics import HeadStatistics, OutputLayer
from raflora.common.lora.ridge_head import with_ridge_head, without_small_groups
from raflora.common.lora.statistics_file import check_statistics
from raflora.common.reports.counts import CountLimits
from raflora.common.reports.report import report_of
from raflora.worker.config import DataConfig
from raflora.worker.data.columns.detection import detect_columns
from raflora.worker.data.loading import PreparedExamples, load_data
from raflora.worker.data.records.targets import target_reader
from raflora.worker.readers.reading import read_rows
from raflora.worker.readers.rows import DataError
from raflora.worker.trainer.tasks.multi_label import TextMultiLabel

TASK = "multi-label-classification"
LABELS = ("lung", "skin")
FEATURES = np.random.default_rng(0).standard_normal((2000, 4)) + 1
TRUE = (FEATURES[:, :2] > 1.5).astype(float)
MASKED = np.where((np.arange(2000) >= 600)[:, None] & [False, True], -1.0, TRUE)
LAYER = OutputLayer("head", 1, 6, True, 2)


def read(folder: Path, table: str, **settings):
    """Return the labels of a table as a site reads them after joining, and its warnings."""
    header, *lines = table.split("/")
    (path := folder / "a.csv").write_text(f"text,{header}\n" + "".join(f"note {n},{x}\n" for n, x in enumerate(lines)))
    config = DataConfig(test=str(path), **settings)
    config = detect_columns(TASK, LABELS, list(read_rows(path)), config=config).applied_to(config)
    reader = target_reader(TASK, LABELS, config)
    preparation = SimpleNamespace(examples=lambda rows, **_: PreparedExamples(list(map(reader.value, rows)), len(rows)))
    with capture_logs() as logs:
        data = load_data(config, preparation, seed=0, offline=True, task=TASK, labels=LABELS)
    return data.test, " ".join(log["why"] for log in logs)


@pytest.mark.parametrize(
    ("table", "label_map", "labels", "said"),
    [
        ("lung,skin/1,NA/0,1/NA,NA", (), [[1, -1], [0, 1]], "skin is masked in 1, all are unknown in 1"),
        ("lung,skin/1.0,/0.0,1.0/0,0", (), [[1, -1], [0, 1], [0, 0]], "skin is masked in 1"),  # pandas
        ("lung,skin/1,/0,", (), [[1, -1], [0, -1]], "skin is masked in 2"),
        ("lung,skin/1,/0,x/,x", (), [[1, 0], [0, 1], [-1, 1]], "empty cells are read as 0 (1 in skin)"),
        ("lung,skin/0,1" + "/1,/,1" * 10, (), [[0, 1], *[[1, 0], [0, 1]] * 10], "read as 0 (10 in skin, 10 in lung)"),
        ("lung,skin/pos,/neg,neg", ("pos=1", "neg=0"), [[1, -1], [0, 0]], "skin is masked in 1"),
        ("lung,skin/-1,-1/1,0", ("lung:-1=1", "skin:-1=0"), [[1, 0], [1, 0]], ""),
        ("labels/lung/[]/", (), [[1, 0], [0, 0]], "all are unknown in 1"),
        ("lung,skin/1.0,/0.0,1.0", ("=0",), [[1, 0], [0, 1]], ""),
        ("lung,skin/x,/,x", (), [[1, 0], [0, 1]], ""),
        (
            "lung,skin/1.0,-1.0/,0.0",
            (),
            [[1, -1], [0, 0]],
            "(-1.0) among the labels of 2 records: skin is masked in 1",
        ),  # CheXpert
        ("lung,skin/1.0,-1.0/,0.0", ("-1=1", "=NA"), [[1, 1], [-1, 0]], "lung is masked in 1"),
        ("lung,skin/1,-1/-1,1", (), [[1, 0], [0, 1]], ""),  # CelebA
        ("lung,skin/pos,neg/neg,9", ("pos=1", "neg=0", "9=NA"), [[1, 0], [0, -1]], "skin is masked in 1"),
        ("Finding Labels/lung|skin/No Finding", (), [[1, 1], [0, 0]], ""),  # NIH ChestX-ray14
        ("dx/Rash|Hernia/lung", ("rash=skin", "Hernia="), [[0, 1], [1, 0]], ""),
        ("labels/lung/#REF!/NA/", (), [[1, 0], [0, 0]], "all are unknown in 2, which are left out"),
    ],
)
def test_unknown_labels_are_masked_and_counted_unless_they_are_mapped(tmp_path, table, label_map, labels, said):
    found, warnings = read(tmp_path, table, label_map=label_map)
    assert found == labels
    assert said in warnings if said else not warnings


def test_a_table_without_any_known_label_is_refused(tmp_path):
    (path := tmp_path / "a.csv").write_text("text,label\none,NA\n")
    with pytest.raises(DataError, match=r"every label is a missing value \(NA\)"):
        load_data(DataConfig(test=str(path)), None, seed=0, offline=True, task=TASK, labels=LABELS)


def test_an_unknown_label_has_no_loss_and_no_gradient():
    logits = torch.zeros(2, 2, requires_grad=True)
    inputs = {"labels": torch.tensor([[1.0, -1.0], [0.0, 0.0]])}
    losses = TextMultiLabel().example_losses(lambda: SimpleNamespace(logits=logits), inputs)  # as DP-SGD calls it
    losses.sum().backward()
    assert losses.tolist() == pytest.approx([np.log(2), 2 * np.log(2)])
    assert logits.grad.tolist() == [[-0.5, 0], [0.5, 0.5]]


def test_the_metrics_are_those_of_the_known_labels():
    logits = FEATURES[:, :2] + FEATURES[:, 2:] - 2.5
    known = MASKED >= 0
    task = TextMultiLabel()
    prediction = EvalPrediction(logits, MASKED)
    report = report_of(task.counts(prediction, CountLimits()))
    expected = pytest.approx(f1_score(TRUE[known], logits[known] > 0))
    assert task.metrics(prediction)["f1"] == expected
    assert report.metrics["micro_f1"].value == expected
    auroc = roc_auc_score(TRUE[:600, 1], logits[:600, 1])
    assert report.classes[1].metrics["auroc"].value == pytest.approx(auroc, abs=0.005)


def sent(features, labels):
    joint = np.column_stack([features, labels.clip(min=0)])
    sums = HeadStatistics(np.array([len(joint)], float), joint.sum(axis=0)[None], joint.T @ joint)
    found = without_small_groups(sums, LAYER, 3, (labels < 0).T @ np.column_stack([features, np.ones(len(joint))]))
    check_statistics(found, len(joint), "the site")
    return found


@pytest.mark.parametrize("sites", [[slice(None)], [slice(600), slice(600, None)]], ids=["one site", "never assessed"])
def test_the_closed_form_head_does_not_take_unknown_labels_for_negatives(sites):
    assert head_f1(sites, MASKED) > 0.85
    assert head_f1(sites, MASKED.clip(min=0)) < 0.6


def head_f1(sites, labels):
    first, *others = (sent(FEATURES[site], labels[site]) for site in sites)
    adapter = Adapter({"layer": Factors(np.ones((1, 2), np.float32), np.ones((2, 1), np.float32))}, {})
    head = with_ridge_head(adapter, LAYER, sum(others, first), of_labels=True).tensors
    found = FEATURES @ head["head.weight"].T + head["head.bias"] > 0
    return min(f1_score(TRUE, found, average=None))
