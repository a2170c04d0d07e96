"""The short form of the joining summary says who can read what, and loses no upload and no warning."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raflora.cli.joining.consent import read_consent, record_consent
from raflora.cli.joining.lines import Line, section, shortened
from raflora.cli.joining.preview import privacy_lines, upload_lines
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.epoch_parts import plan_for_site
from raflora.common.recipe.round_plan import MAX_EPOCH_PARTS
from raflora.common.reports.quantities import QUANTITIES
from raflora.worker.agent.messages import HandshakeResult, ModelRequest
from raflora.worker.config import WorkerConfig

BATCH_SIZE = 16
SECURE = {"min_organisations": 3, "sums_reports": True}
MODES = {"plain": {}, "secure": SECURE, "private": {**SECURE, "epsilon": 8}}
BUDGET = {"privacy": {"epsilon": 8, "metrics": "noised"}}


def terms(folder: Path, mode: str, task: str = "causal-lm", **policy: Any) -> tuple[list[str], list[str]]:
    """Return the lines on uploads and on privacy, in a federation that asks for everything."""
    settings = {"state_dir": folder, "model": {"path": "tiny"}, "data": {"train": "a.jsonl"}, "policy": policy}
    config = WorkerConfig.model_validate(settings)
    handshake = HandshakeResult(
        1, "fed", ModelRequest("tiny", "", task, (), ("q",), (), 8, 0), BATCH_SIZE, **MODES[mode]
    )
    handshake = replace(handshake, wants_reports=True, wants_sums=tuple(QUANTITIES), wants_retention=True)
    handshake = replace(handshake, wants_statistics=task != "causal-lm", plans_rounds=True, max_passes=3)
    return [*upload_lines(config, handshake)], [*privacy_lines(config, handshake)]


@pytest.mark.parametrize("policy", [{}, BUDGET], ids=["no budget", "budget"])
@pytest.mark.parametrize("task", ["causal-lm", "sequence-classification"])
@pytest.mark.parametrize("mode", MODES)
def test_every_warning_stays_and_each_upload_has_the_reader_of_its_full_text(mode, task, policy, tmp_path) -> None:
    uploads, privacy = terms(tmp_path, mode, task, **policy)
    short = shortened(uploads), shortened(privacy)
    assert sum(line.startswith("!") for line in short[1]) == sum(line.startswith("!") for line in privacy)
    for line in uploads:
        if isinstance(line, Line) and line.reader:
            assert ("summed over 3" in line.reader) == ("at least 3 organizations" in line), line
        else:
            assert "to decline" not in line
    assert len([text for lines in short for text in section("", lines, 100)]) <= 15


def test_a_secure_site_that_sends_its_own_results_is_told_that_they_are_readable(tmp_path) -> None:
    summed, readable, _ = shortened(terms(tmp_path, "secure", may_send_own_results=True)[0])
    assert "model updates" in summed
    assert readable.startswith("the coordinator can read: ")
    assert ("test scores" in summed, "test scores" in readable) == (False, True)


def test_a_site_without_a_budget_is_not_promised_noise(tmp_path) -> None:
    assert "without noise and summed" in shortened(terms(tmp_path, "private")[0])[0]
    assert "with noise and summed" in shortened(terms(tmp_path, "private", **BUDGET)[0])[0]


@pytest.mark.parametrize("min_examples", [1, 64, 100])
def test_a_site_repeats_its_records_no_more_than_the_consent_says(min_examples, tmp_path) -> None:
    uploads, _ = terms(tmp_path, "plain", min_examples=min_examples)
    stated = re.search(r"fewer than (\d+) records, a pass can train each one up to (\d+) times", " ".join(uploads))
    threshold, most = map(int, stated.groups())
    for parts in range(2, MAX_EPOCH_PARTS + 1):
        plan = TrainingPlan(1e-3, 0, 1.0, BATCH_SIZE, 0.0, 1.0, 0, 0, epoch_parts=parts)
        for records in range(min_examples, threshold + 16):
            repeats = parts / plan_for_site(plan, records, min_examples).epoch_parts
            assert repeats <= (most if records < threshold else 1), (parts, records)


@pytest.mark.parametrize(("mode", "rank", "is_told"), [("secure", 4, True), ("secure", 8, False), ("plain", 4, False)])
def test_a_site_is_told_before_its_rank_limits_the_others(mode, rank, is_told, tmp_path) -> None:
    settings = {"state_dir": tmp_path, "model": {"path": "tiny"}, "data": {"train": "a.jsonl"}, "rank": rank}
    model = ModelRequest("tiny", "", "causal-lm", (), ("q",), (), 8, 0)
    handshake = HandshakeResult(1, "fed", model, BATCH_SIZE, has_extra_core=True, **MODES[mode])
    lines = shortened(privacy_lines(WorkerConfig.model_validate(settings), handshake))
    assert any("can limit all sites" in line and "offloading" in line for line in lines) == is_told


def test_a_declined_upload_is_not_named(tmp_path) -> None:
    assert "data summary" in shortened(terms(tmp_path, "plain")[0])[0]
    assert "data summary" not in " ".join(shortened(terms(tmp_path, "plain", may_send_data_summary=False)[0]))


def test_a_later_consent_is_recorded_after_the_earlier_one(tmp_path) -> None:
    for upload in ("updates", "scores"):
        record_consent(tmp_path, ["federation  fed"], {"uploads": [Line(f"all {upload}", "some")]})
    first, second = read_consent(tmp_path).split("\n\n")
    assert first.endswith("uploads     all updates")
    assert second.endswith("uploads     all scores\n")
