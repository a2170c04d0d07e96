"""The metrics report and the data report of a federation of real models, from the join preview to the model card."""

import asyncio
import json
import random
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import numpy as np
import pytest
import torch
from browser import DRIVER, browsing
from coordinators import config_of, observing, serving
from identities import Identities
from identities import serving as serving_with_tls
from joining_sites import federation, token_at
from peft import PeftModel
from sklearn import metrics as reference
from tiny_models import LLAMA_ORDER, save_bert, tiny_llama, word_problems
from transformers import AutoModelForSequenceClassification, AutoTokenizer
from web_page import web

from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.main import main
from raflora.v1 import status_pb2 as pb
from raflora.worker.agent.run import work
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.config import WorkerConfig
from raflora.worker.site_state import egress
from raflora.worker.trainer_protocol import Preview

pytestmark = pytest.mark.search
LABELS = ("healthy", "[red]<b>cardiac</b>", "tumor", "unseen")
Records = Sequence[Mapping[str, Any]]


def notes(seed: int, counts: Sequence[int], words: int = 6) -> Records:
    """Return texts in which each class prefers its own word."""
    drawn = random.Random(seed)  # noqa: S311
    vocabulary = ("good", "bad", "film", "book", "very", "not", "a", "the")
    return [
        {"text": " ".join(drawn.choices([*vocabulary, *[vocabulary[index]] * 5], k=words)), "label": LABELS[index]}
        for index, count in enumerate(counts)
        for _ in range(count)
    ]


def site(folder: Path, address: str, train: Records, test: Records, **policy: Any) -> WorkerConfig:
    (folder / "state").mkdir(parents=True)
    for split, records in (("train", train), ("test", test)):
        (folder / f"{split}.jsonl").write_text("\n".join(map(json.dumps, records)))
    settings = {
        "name": folder.name,
        "rank": 4,
        "state_dir": folder / "state",
        "coordinator": {"address": address},
        "model": {"path": str(folder.parent / "model"), "device": "cpu"},
        "data": {"train": str(folder / "train.jsonl"), "test": str(folder / "test.jsonl")},
        "policy": policy,
    }
    return WorkerConfig.model_validate(settings)


def check_against_scikit_learn(report: pb.MetricsReport, folder: Path, records: Records) -> None:
    base = AutoModelForSequenceClassification.from_pretrained(
        folder / "model", num_labels=len(LABELS), ignore_mismatched_sizes=True
    )
    inputs = AutoTokenizer.from_pretrained(folder / "model")([one["text"] for one in records], return_tensors="pt")
    with torch.no_grad():
        logits = PeftModel.from_pretrained(base, folder / "adapter").eval()(**inputs).logits
    # The sites evaluate without the export's temperature, which reorders the scores of more than two classes.
    temperature = json.loads((folder / "adapter" / "raflora.json").read_text()).get("temperature") or 1.0
    scores = (logits * temperature).softmax(-1).numpy()
    true = [LABELS.index(one["label"]) for one in records]
    matrix = reference.confusion_matrix(true, scores.argmax(axis=1), labels=range(len(LABELS)))
    assert {(c.actual, c.predicted): c.count for c in report.confusion} == {
        (row, column): matrix[row, column] for row, column in zip(*matrix.nonzero(), strict=True)
    }
    for index, one in enumerate(report.classes[:3]):
        is_own = np.equal(true, index)
        for name, area in (("auroc", reference.roc_auc_score), ("pr_auc", reference.average_precision_score)):
            # Sites evaluate a quantized download, which may order nearly equal scores differently from the export.
            low, high = (area(is_own, scores[:, index] + shift * is_own) for shift in (-0.001, 0.001))
            assert low - 0.005 <= one.metrics[name].value <= high + 0.005
    assert not report.classes[3].metrics


def check_page(address: str, folder: Path) -> None:
    with web(address) as page, browsing(folder) as browser:
        browser.look_as(1200, 900)
        for place, selector, words in (
            ("", "#results-0", f'"{LABELS[1]}"'),
            ("data", "#findings", f"bob has no training examples of {LABELS[1]}"),
            ("record", "#sent", "(classifier)"),
        ):
            browser.open(f"{page.url}#/{place}")
            browser.wait_for(f"document.querySelector('{selector}')")
            assert words in browser.text(selector)
            browser.picture(folder / f"page-{place}.png")
        assert "core matrix" in browser.text("#sent")
        assert browser.run("return document.querySelectorAll('#results-0 svg .line').length") == 6
        assert not browser.complaints()


async def test_the_reports_match_scikit_learn_and_reach_every_output(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    save_bert(tmp_path / "model")
    changes: dict[str, Any] = {
        "model__labels": LABELS,
        "adapter__target_modules": ["query", "value"],
        "adapter__download": "whole",
        "adapter__core": True,
        "adapter__head": "closed-form",
        "rounds__num_rounds": 4,
        "rounds__evaluate_every": 1,
        "training__learning_rate": 0.01,
        "evaluation__metric": "balanced_accuracy",
    }
    tests = [notes(3, (120, 9, 30)), notes(4, (80, 0, 50))]
    async with serving(config_of(tmp_path / "coordinator", **changes)) as address, observing(address) as observer:
        sites = [
            site(tmp_path / "ada", address, notes(0, (200, 20, 60), words=7), tests[0]),
            site(tmp_path / "bob", address, notes(1, (100, 0, 100), words=40), tests[1]),
            site(tmp_path / "cyd", address, notes(2, (90, 9, 9)), notes(5, (30, 5, 5)), may_send_class_counts=False),
        ]
        await asyncio.gather(*(work(one) for one in sites))
        status = (await observer.status.GetStatus(pb.GetStatusRequest())).status
        capsys.readouterr()
        for command in (["data"], ["status"], ["export", str(tmp_path / "adapter")]):
            assert await asyncio.to_thread(main, [*command, "--coordinator", address]) == 0
        said = capsys.readouterr().out
        (tmp_path / "said.txt").write_text(said)
        if DRIVER is not None:
            await asyncio.to_thread(check_page, address, tmp_path)
    report = status.reports[0]
    check_against_scikit_learn(report, tmp_path, [*tests[0], *tests[1]])
    assert status.last_round.federated_metrics["balanced_accuracy"] == report.metrics["balanced_accuracy"].value
    assert "bob: 100% of the texts are truncated at 16 tokens" in said
    assert "cyd: class counts: withheld by the site's policy" in said
    assert said.index("Confusion matrix") < said.index("Energy per rank partition") < said.index("core matrix only")
    card = (tmp_path / "adapter/README.md").read_text()
    assert ("Confusion matrix" in card, r"\<b\>cardiac" in card, "cyd" in card) == (True, True, False)
    assert LABELS[1] in "".join(ElementTree.parse(tmp_path / "adapter/curves-federated.svg").getroot().itertext())  # noqa: S314
    ada, _, cyd = ([e.get("report", {}) for e in egress.read_entries(one.state_dir)[0]] for one in sites)
    assert ada[0]["class_counts"] == [200, 20, 60, 0]
    assert sum(count for _, _, count in ada[-1]["confusion"]) == len(tests[0])
    assert not any(report.get("confusion") or report.get("class_counts") for report in cyd)


async def test_entities_are_reported_by_type_and_identical_test_records_count_once(tmp_path: Path) -> None:
    save_bert(tmp_path / "model")
    tags = {"film": "B-FILM", "book": "B-BOOK"}
    train, test = (
        [
            {"tokens": (words := one["text"].split()), "tags": [tags.get(w, "O") for w in words]}
            for one in notes(n, [60], words=7 - n)
        ]
        for n in (0, 1)
    )
    changes: dict[str, Any] = {
        "model__task": "token-classification",
        "model__labels": ["O", "B-FILM", "I-FILM", "B-BOOK", "I-BOOK"],
        "rounds__min_clients": 2,
        "rounds__evaluate_every": 2,
        "training__learning_rate": 0.03,
        "training__local_steps": 20,
    }
    async with serving(config_of(tmp_path / "coordinator", **changes)) as address, observing(address) as observer:
        await asyncio.gather(*(work(site(tmp_path / name, address, train, test)) for name in ("ada", "bob")))
        status = (await observer.status.GetStatus(pb.GetStatusRequest())).status
        data = (await observer.status.GetDataReport(pb.GetDataReportRequest())).report
    report = status.reports[0]
    expected = [sum(one["tokens"].count(w) for one in test) for w in ("book", "film")]
    assert [(one.name, one.support) for one in report.classes] == list(zip(("BOOK", "FILM"), expected, strict=True))
    assert report.metrics["f1"].value == pytest.approx(status.last_round.evaluations[0].metrics["f1"])
    assert all(one.metrics["auroc"].value > 0.9 and "specificity" in one.metrics for one in report.classes)
    assert (status.best.num_examples, list(data.total.test_class_counts)) == (60, expected)
    assert "ada, bob have the same test records; pooled metrics count them once" in data.findings


async def test_the_join_preview_counts_the_data_before_consent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    identities = Identities(tmp_path / "authority")
    model = save_bert(tmp_path / "model")
    monkeypatch.chdir(tmp_path)
    data = tmp_path / "notes.jsonl"
    data.write_text("\n".join(map(json.dumps, notes(0, (100,), words=40))))
    async with serving_with_tls(federation(tmp_path, identities, model__labels=LABELS)) as address:
        options = JoinOptions(token_at(identities, address), data, str(model), rank=4, yes=True)
        file = await ensure_settings(options, ())
    said = capsys.readouterr().out
    (tmp_path / "said.txt").write_text(said)
    for words in ("healthy 89 (100 %)", "truncated at 16 tokens: 89", "confusion matrix", "trained modules (head)"):
        assert words in said
    assert "may_send_class_counts = true" in file.read_text()


async def test_the_data_of_a_language_model_can_be_previewed(tmp_path: Path) -> None:
    tiny_llama(tmp_path / "model")
    records = [{"prompt": one["question"], "response": one["answer"]} for one in word_problems(25)]
    config = site(tmp_path / "ada", "127.0.0.1:1", records[:20], records[20:])
    config = config.model_copy(update={"data": config.data.model_copy(update={"identifier_classifiers": ()})})
    found = await TrainerProcess(60).preview(Preview(config.model_dump_json(), LLAMA_ORDER))
    assert (found.summary.num_records, sum(found.summary.lengths), found.summary.class_counts) == (20, 20, ())
