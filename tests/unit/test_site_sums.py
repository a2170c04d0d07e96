"""Sums over sites: their declarations, the temperature, their vectors, and who is in each part of a secure sum."""

import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from raflora.cli.joining.preview import consent_settings, upload_lines
from raflora.common.errors import InvalidRequest
from raflora.common.lora.target_range import TargetRange
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.reports.calibration import fitted_temperature, tempered_losses
from raflora.common.reports.combined_metrics import combined_metrics
from raflora.common.reports.counting import count_entities, softmax
from raflora.common.reports.data_summary import WITHHELD, DataSummary
from raflora.common.reports.quantities import QUANTITIES, SWITCHED, checked_sums
from raflora.common.reports.sums import add_sums
from raflora.common.reports.vectors import (
    counts_from,
    counts_vector,
    metric_vectors,
    metrics_from,
    summary_from_sums,
    summary_vectors,
)
from raflora.common.secure_aggregation.messages import read_revealed_shares, read_shares
from raflora.common.secure_aggregation.report_roster import ReportRoster, report_roster, tag_of
from raflora.common.secure_aggregation.roster import Attempt, MaskedStep, Member
from raflora.common.secure_aggregation.wide_sum import from_wide_words
from raflora.coordinator.aggregation.secure_aggregation import MaskedInputs, wide_totals
from raflora.worker.agent.guard.policy import PolicyRefused, stricter
from raflora.worker.agent.guard.report_offer import offered_reports
from raflora.worker.agent.messages import Blob, HandshakeResult, MaskedMember, MaskedTask, ModelRequest, Task, TaskKind
from raflora.worker.agent.secure_aggregation.report_participant import ReportParticipant, check_is_in_no_group
from raflora.worker.config import WorkerConfig
from raflora.worker.policy_config import SitePolicy
from raflora.worker.site_state import egress
from raflora.worker.trainer_protocol import EvaluationPlan

MODEL = ModelRequest("tiny", "", "sequence-classification", ("a", "b", "c"), ("query",), ("classifier",), 8, 0)
HANDSHAKE = HandshakeResult(
    1,
    "notes",
    MODEL,
    wants_statistics=True,
    wants_reports=True,
    wants_sums=("calibration", "leakage"),
)
OF_CHATS = replace(
    HANDSHAKE,
    model=replace(MODEL, task="causal-lm"),
    wants_sums=("answer_scores", "chrf_scores", "loss_spread", "fact_counts", "question_counts", "unlearned_sites"),
)
SECURE_CHATS = replace(OF_CHATS, min_organisations=3, sums_reports=True)
SWITCHED_NAMES = tuple(one.name for one in SWITCHED)


def site(folder: Path, **policy: Any) -> WorkerConfig:
    settings = {"state_dir": folder, "model": {"path": "tiny"}, "data": {"train": "notes.csv"}, "policy": policy}
    return WorkerConfig.model_validate(settings)


@pytest.mark.parametrize("name", SWITCHED_NAMES)
def test_a_declaration_yields_the_switch_the_consent_and_the_egress_mark(tmp_path: Path, name: str) -> None:
    handshake = next(each for each in (HANDSHAKE, OF_CHATS, SECURE_CHATS) if name in each.asked_sums)
    key = f"may_send_{name}"
    assert name in offered_reports(site(tmp_path), handshake).sent
    assert f"policy.{key}=false" in " ".join(upload_lines(site(tmp_path), handshake))
    assert f"policy.{key}=true" in consent_settings(site(tmp_path), handshake)
    assert getattr(stricter(SitePolicy(**{key: True}), SitePolicy(**{key: False})), key) is False
    assert name not in offered_reports(site(tmp_path, **{key: False}), handshake).sent
    assert name not in offered_reports(site(tmp_path, **{key: True}, privacy={"epsilon": 8}), handshake).sent
    others = "".join(one.mark for one in QUANTITIES.values() if one.name != name)
    egress.record(tmp_path, egress.EgressEntry(kind="join", words=others), time="2026-01-01T00:00:00+00:00")
    assert set(offered_reports(site(tmp_path), handshake).sent) == set(handshake.asked_sums) - {name}
    assert name in offered_reports(site(tmp_path, **{key: True}), handshake).sent


@pytest.mark.parametrize("own_results", [None, True])
def test_a_private_federation_gets_no_exact_quantity_whatever_it_asks_for(tmp_path: Path, own_results: bool) -> None:
    private = replace(HANDSHAKE, min_organisations=3, sums_reports=True, trains_core=True, epsilon=8.0)
    config = site(tmp_path, privacy={"epsilon": 8, "metrics": "exact"}, may_send_own_results=own_results)
    noised = ("head_statistics",) if own_results else ("head_statistics", "noised_counts")
    assert offered_reports(config, private).sent == noised
    assert "may_send_leakage" not in " ".join(consent_settings(config, private))


def test_a_site_that_consented_to_sums_sends_nothing_if_the_coordinator_stops_summing(tmp_path: Path) -> None:
    secure = replace(HANDSHAKE, min_organisations=3, sums_reports=True)
    config = site(tmp_path, may_send_own_results=False)
    assert "policy.may_send_own_results=false" in consent_settings(site(tmp_path), secure)
    assert "with each evaluation, a data summary" in " ".join(upload_lines(config, secure))
    assert offered_reports(config, secure).sent == HANDSHAKE.asked_sums
    assert offered_reports(config, replace(secure, sums_reports=False)).sent == ("head_statistics",)


@pytest.mark.parametrize(
    "sums", [{"calibration": [1.0]}, {"calibration": [np.nan] * 26}, {"calibration": [-1.0] * 26}, {"other": []}]
)
def test_sums_that_do_not_fit_their_declaration_are_refused(sums: Mapping[str, list[float]]) -> None:
    with pytest.raises(InvalidRequest):
        checked_sums(sums, 10, ["calibration"])


def test_few_or_perfectly_separated_labels_give_no_temperature() -> None:
    random = np.random.default_rng(0)
    logits = 2 * random.normal(size=(5000, 3))
    labels = (softmax(logits).cumsum(axis=1) < random.random((5000, 1))).sum(axis=1)
    assert fitted_temperature([5000, *tempered_losses(2 * logits, labels)]) == 2.0
    assert fitted_temperature([29, *tempered_losses(2 * logits[:29], labels[:29])]) is None
    for margin in (0.1, 500.0):
        assert fitted_temperature([5000, *tempered_losses(margin * np.eye(3)[labels], labels)]) is None


@pytest.mark.parametrize("unit", [1e-9, 1e15])
def test_a_regressions_metrics_add_up_at_any_scale(unit: float) -> None:
    scale = TargetRange("y", 0.0, 8 * unit)
    names = ("rmse", "target_mean", "target_sd")
    sites = [
        (n, {k: unit * v for k, v in zip(names, own, strict=True)}) for n, own in ((10, (1, 2, 1)), (30, (0.5, 5, 2)))
    ]
    total = add_sums([metric_vectors(own, n, scale) for n, own in sites])
    found = metrics_from({name: tuple(np.round(values, 6)) for name, values in total.items()}, scale)
    assert combined_metrics([found]) == pytest.approx(combined_metrics(sites), rel=1e-6, abs=0)


def test_ratios_entities_and_withheld_counts_survive_their_vectors() -> None:
    sites = [(10, {"wer": 0.5, "words_per_record": 2.0}), (30, {"wer": 0.1, "words_per_record": 6.0})]
    assert metrics_from(add_sums([metric_vectors(own, n, None) for n, own in sites]), None)[1]["wer"] == pytest.approx(
        0.14
    )
    counts = count_entities([({(0, 1): 0, (2, 3): 1}, {(0, 1): 0, (4, 5): 1})], 2)
    assert counts_from(counts_vector(counts, 1), 2, "token-classification") == (1, counts)
    parts = [summary_vectors(DataSummary(9, own, max_length=64)) for own in ((5, WITHHELD, 0), (9, 0, 0))]
    assert summary_from_sums(add_sums(parts), 3) == DataSummary(18, (14, WITHHELD, 0), max_length=64)


def roster(**holdings: Mapping[str, str | None]) -> ReportRoster:
    members = [Member(name, name, 1, 1, 1.0, b"", b"") for name in holdings]
    plans = ["0" * 64 + json.dumps({part: (2, tag) for part, tag in own.items()}) for own in holdings.values()]
    return report_roster(Attempt("", 1, 1), members, plans, 3)


def covered(found: ReportRoster) -> dict[str, str]:
    return {part.name: "".join(sorted(part.members)) for part in found.parts}


def test_a_newcomer_is_in_no_part_until_there_are_three() -> None:
    old = {"class_counts": tag_of("abc"), "metrics/loss": None}
    new = {"class_counts": "", "metrics/loss": None}
    assert covered(roster(a=old, b=old, c=old, d=new)) == {"class_counts": "abc", "metrics/loss": "abc"}
    assert set(covered(roster(a=old, b=old, c=old, d=new, e=new, f=new)).values()) == {"abcdef"}
    assert covered(roster(a=old, b=old, d=new)) == {"metrics/loss": "abd"}
    assert set(covered(roster(a=old, b=old, c=new)).values()) == {"abc"}, "c dropped out before it stored the tag"
    moments = [{"metrics/target_sd": tag, "metrics/rmse": None} for tag in (tag_of("abc"), "")]
    assert set(covered(roster(a=moments[0], b=moments[0], c=moments[0], d=moments[1])).values()) == {"abc"}


def test_a_group_finds_the_member_without_its_tag_among_newcomers() -> None:
    old = {"class_counts": tag_of("abcd")}
    new = {"class_counts": ""}
    assert covered(roster(a=old, b=old, c=old, d=new, e=new)) == {"class_counts": "abcd"}
    assert covered(roster(a=old, b=old, c=old, e=new)) == {}


def test_two_parts_never_differ_in_fewer_than_three_organizations() -> None:
    both = {"metrics/loss": None, "calibration": None}
    one = {"metrics/loss": None}
    found = roster(a=both, b=both, c=both, d=one)
    assert covered(found) == {"metrics/loss": "abcd"}
    assert found.withheld("abcd").startswith("calibration withheld because fewer than 3")
    found = roster(a=both, b=both, c=both, d=one, e=one, f=one)
    assert covered(found) == {"metrics/loss": "abcdef", "calibration": "abc"}
    assert [found.opens(part, "abcde") for part in (0, 1)] == [False, True]


def secure_sum(
    folder: Path, number: int, names: str, arrived: str, adapter: str = "", **max_examples: int
) -> dict[str, list[float] | str]:
    """Run a sum with real keys. Every step starts from the sites' files, as after a restart."""
    plan = TrainingPlan(0.1, 4, 1.0, 1, 0.0, 1.0, 0, 0)
    task = Task(TaskKind.EVALUATE, number, 1, 1, 1, 1.0, Blob(adapter or str(number), 1), plan, "manifest")
    keys = dict[str, bytes]()
    shares = dict[str, Any]()

    def at(name: str) -> ReportParticipant:
        (folder / name).mkdir(exist_ok=True)
        members = (MaskedMember(n, 1, keys[n], shares[n].sealed[name] if shares else b"", n in arrived) for n in keys)
        own = replace(task, evaluation=EvaluationPlan(max_examples=max_examples.get(name, 0)))
        return ReportParticipant(
            folder / name, name, None, SitePolicy(), own, MaskedTask(MaskedStep.WORK, 3, tuple(members))
        )

    keys |= {name: at(name).offer_report({"class_counts": (1.0,) * 500, "metrics/loss": (2.0, 1.0)}) for name in names}
    found = at(names[0]).roster
    shares |= {name: read_shares(at(name).share(), found, found.member(name)) for name in names}
    for name in arrived:
        content = at(name).report_vector()
        assert len(content) < 100 or 120 < np.frombuffer(content, np.uint8).mean() < 135, "it looks uniform"
    openings = {name: read_revealed_shares(at(name).opening(), found, names, arrived, name) for name in arrived}
    vectors = {name: folder / name / "masked-report" for name in arrived}
    inputs = MaskedInputs(found, {name: one.seed_digests for name, one in shares.items()}, vectors, openings)
    assert all(len(one.shares[arrived[0]]) == sum(found.opens(n, arrived) for n in (0, 1)) for one in openings.values())
    totals = wide_totals(inputs, [part.size for part in found.parts])
    sums = {found.parts[place].name: from_wide_words(words)[:2].tolist() for place, words in totals.items()}
    return {**sums, "why": found.withheld(arrived)} if max_examples else sums


def test_sites_unmask_class_counts_only_for_their_whole_group_and_an_adapter_only_once(tmp_path: Path) -> None:
    whole = {"class_counts": [5, 5], "metrics/loss": [10, 5]}
    assert secure_sum(tmp_path, 1, "abcde", "abcde") == whole
    assert secure_sum(tmp_path, 2, "abcde", "abcd") == {"metrics/loss": [8, 4]}
    assert secure_sum(tmp_path, 3, "abcd", "abcd") == {"metrics/loss": [8, 4]}
    assert secure_sum(tmp_path, 4, "abcde", "abcde") == whole
    with pytest.raises(PolicyRefused, match="already taken part"):
        secure_sum(tmp_path, 5, "abcd", "abcd", adapter="4")


def test_a_group_sums_its_class_counts_only_over_the_records_of_its_first_sum(tmp_path: Path) -> None:
    assert "class_counts" in secure_sum(tmp_path, 1, "abc", "abc", a=100, b=100, c=100)
    found = secure_sum(tmp_path, 2, "abc", "abc", a=0)
    assert found.keys() == {"metrics/loss", "why"}
    assert "class counts withheld because evaluation.max_examples differs" in found["why"]
    assert "class_counts" in secure_sum(tmp_path, 3, "abc", "abc", a=100, b=100, c=100)


def test_sites_refuse_a_sum_in_which_others_evaluate_fewer_records(tmp_path: Path) -> None:
    with pytest.raises(PolicyRefused, match="'b' received a different evaluation plan"):
        secure_sum(tmp_path, 1, "abc", "abc", b=1, c=1)


def test_a_member_of_a_group_may_not_turn_to_results_in_the_clear(tmp_path: Path) -> None:
    check_is_in_no_group(tmp_path / "a")
    secure_sum(tmp_path, 1, "abc", "abc")
    with pytest.raises(PolicyRefused, match="in the clear"):
        check_is_in_no_group(tmp_path / "a")
