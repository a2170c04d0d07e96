"""The three answers: the score beside round 0 and chance, the protection, and the next command."""

from dataclasses import replace
from math import nan
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from plans import config_of
from rounds import EVERYBODY, after, claims, evaluates, one_round, started

from raflora.cli.results.privacy_section import findings_sentences
from raflora.cli.watching.summary import with_identity
from raflora.common.privacy.scores import metric_name, noised_metrics, num_rows
from raflora.common.reports.leakage import ATTACKS, counts_by_score, findings_of, leakage_vector
from raflora.common.tasks import TASKS, Target
from raflora.coordinator.federation.claims import PrivacyClaim
from raflora.coordinator.federation.gains import Gain
from raflora.coordinator.federation.requests import ReportGain, RequestAudit
from raflora.coordinator.federation.rounds import Audit, Evaluation, Pooled
from raflora.coordinator.federation.rules import Planning, StoppingRules
from raflora.coordinator.federation.state import Membership, Phase, State
from raflora.coordinator.watching.main_score import main_score
from raflora.coordinator.watching.summary import Summary, summary_of
from raflora.coordinator.watching.verdict import Trend, Verdict, verdict_of
from raflora.v1 import status_pb2

PLAIN = config_of()
CLASSIFIER = config_of(model__task="sequence-classification", model__labels=["no", "yes"])
PRIVATE = PLAIN.model_copy(
    update={"aggregation": PLAIN.aggregation.model_copy(update={"masked": True, "secure_reports": True, "epsilon": 8})}
)
PER_PERSON = PrivacyClaim(8, 1e-5, unit="person", group_by="patient_id")


def finished(metric: str, *values: float, is_larger_better: bool = True, records: int = 100, **others: float) -> State:
    """A warm start whose rounds, from round 0 on, have these values on the records at each of three sites."""
    rules = StoppingRules(metric, is_larger_better)
    state = started(num_rounds=len(values) - 1, evaluate_every=1, stopping=rules, is_warm=True)
    for number, value in enumerate(values):
        state = after(*one_round(), start=state) if number else state
        for name in EVERYBODY:
            result = Evaluation(records, {metric: value, **others})
            state = after(claims(name), evaluates(name, evaluation=result), start=state)
    return state


def noised(task: str, labels: tuple[str, ...], *rights: int) -> State:
    """A federation whose rounds 0 and 1 have so many right answers of 100 in each row of noised counts."""
    state = finished("", nan, nan)
    records = []
    for record, right in zip((state.initial, *state.history), rights, strict=True):
        assert record is not None
        metrics = noised_metrics([right, 100 - right] * num_rows(task, labels) + [4.0], task, labels)
        records.append(replace(record, pooled=(Pooled(False, 1, metrics),)))
    return replace(state, initial=records[0], history=(records[1],))


def after_leaving(*made: PrivacyClaim | None) -> State:
    """A finished federation whose sites trained under these claims, now claim a strong budget, and have left."""
    state = finished("accuracy", 0.5, 0.9)
    for client in state.clients.values():
        profile = replace(client.profile, privacy=replace(PER_PERSON, epsilon=1))
        state = state.with_client(replace(client, profile=profile, membership=Membership.LEFT))
    by_name = {name: claim for name, claim in zip(EVERYBODY, made, strict=True) if claim}
    return replace(state, history=(replace(state.history[0], claims=by_name),))


def summary(state: State, config: Any = PLAIN) -> Summary:
    return summary_of(state, config, verdict_of(state, 0.1))


def test_a_halved_loss_is_an_improvement_after_one_round() -> None:
    state = finished("eval_loss", 3.0, 1.5, is_larger_better=False)
    found = summary(state)
    assert found.quality.headline == "Test loss 1.5"
    assert "Training has improved on round 0." in found.quality.more
    assert verdict_of(state, 0.1).trend is Trend.IMPROVING
    assert found.next_step.command == "raflora set rounds.num_rounds=3"


def test_every_suggested_command_of_the_operator_gets_the_identity() -> None:
    found = summary(finished("eval_loss", 3.0, 1.5, is_larger_better=False), CLASSIFIER)
    answers = {
        name: status_pb2.Answer(details=answer.details, command=answer.command)
        for name, answer in (("protection", found.protection), ("next_step", found.next_step))
    }
    status = status_pb2.FederationStatus(summary=answers)
    shown = with_identity(status, Path("my fed/operator")).summary
    option = " --identity 'my fed/operator'"
    assert shown.next_step.command == f"raflora set rounds.num_rounds=3{option}"
    assert shown.next_step.details[-1].endswith(f" FOLDER{option}`.")
    assert f"`raflora audit --all-sites{option}`" in " ".join(shown.protection.details)


def test_a_high_token_accuracy_does_not_hide_that_no_answer_matches() -> None:
    state = finished("eval_loss", 6.0, 0.6, is_larger_better=False, token_accuracy=0.8, whole_answers=0.0)
    tokens, answers, *_ = summary(state).quality.more
    assert tokens.startswith("Token accuracy 80.0 %.")
    assert answers.startswith("Answers identical to the reference 0.0 %.")


def test_a_gain_in_only_the_first_of_two_rounds_is_no_reason_for_more_rounds() -> None:
    assert summary(finished("accuracy", 0.5, 0.9, 0.89)).next_step.command == "raflora export --best FOLDER"
    assert summary(finished("accuracy", 0.5, 0.8, 0.9)).next_step.headline == "Train for more rounds"


def test_without_scores_the_advice_names_a_command_that_takes_every_task() -> None:
    state = finished("accuracy", 0.5, 0.9)
    silent = replace(state.history[0], evaluations=(), pooled=())
    assert verdict_of(replace(state, history=(silent,)), 0.1).command == "raflora predict"


@pytest.mark.parametrize("last", [0.6, nan])
def test_the_score_is_that_of_the_best_round_which_the_command_exports(last: float) -> None:
    found = summary(finished("accuracy", 0.5, 0.9, 0.8, last))
    assert found.quality.headline == "Accuracy 90.0 %"
    assert "86.1 % to 92.9 %" in found.quality.details[1]  # Wilson's interval for 270 of 300
    assert found.next_step.command == "raflora export --best FOLDER"


def test_a_private_score_below_round_0_says_so_and_exports_round_0() -> None:
    found = summary(noised("sequence-classification", ("no", "yes"), 78, 66), PRIVATE)
    assert found.quality.headline == "Balanced accuracy 66.0 %"
    assert found.quality.details[::2] == (
        "Chance: 50.0 %. Round 0, before training: 78.0 %.",
        "Training has not improved on round 0.",
    )
    assert found.next_step.command == "raflora export --initial FOLDER"


def test_no_export_is_proposed_if_no_round_beats_chance() -> None:
    found = summary(noised("sequence-classification", ("no", "yes"), 53, 52), PRIVATE)
    assert found.quality.needs_attention
    assert "export" not in found.next_step.command


@pytest.mark.parametrize("task", [name for name, spec in TASKS.items() if spec.target is not Target.UNKNOWN])
def test_more_right_answers_are_a_gain_in_every_task(task: str) -> None:
    labels = ("age=0..100",) if TASKS[task].target is Target.NUMBER else ("no", "yes")
    score = main_score(noised(task, labels, 60, 90), task)
    assert score is not None
    assert (score.rules.metric, score.is_noised) == (metric_name(task, labels), True)
    assert score.initial
    assert not score.has_not_improved
    assert not score.is_gain_uncertain


def test_a_tie_with_round_0_is_no_reason_to_export_that_round() -> None:
    found = summary(finished("accuracy", 0.9, 0.9))
    assert "Training has not improved on round 0." in found.quality.details[2]
    assert found.next_step.command == "raflora export --best FOLDER"


def test_a_score_that_falls_during_training_gets_the_command_for_a_lower_rate() -> None:
    running = replace(finished("accuracy", 0.5, 0.9, 0.6), phase=Phase.TRAINING)
    assert summary(running).next_step.command == "raflora set training.learning_rate=0.05"
    assert summary(replace(running, is_paused=True)).next_step.command == "raflora resume"


def test_a_small_gain_is_not_called_an_improvement() -> None:
    assert "within the uncertainty" in summary(finished("accuracy", 0.80, 0.81)).quality.details[2]


def test_a_regression_is_compared_with_predicting_the_mean() -> None:
    found = summary(finished("rmse", 30, 9.9, is_larger_better=False, target_mean=50, target_sd=10))
    assert "Chance: 10." in found.quality.details[0]
    assert found.next_step.command == "raflora data"


@pytest.mark.parametrize(
    ("metric", "value", "headline"),
    [
        ("accuracy", 0.0, "Accuracy 0.0 %"),
        ("accuracy", 87.5, "Accuracy 87.5"),
        ("wer", 1.3, "Word error rate 130.0 %"),
        ("own_loss", 2e-7, "Own loss 2e-07"),
    ],
)
def test_unusual_values_keep_their_size_and_a_missing_one_is_not_0(metric: str, value: float, headline: str) -> None:
    quality = summary(finished(metric, nan, value)).quality
    assert quality.headline == headline
    assert "Round 0, before training: not measured." in quality.details[0]


@pytest.mark.parametrize(
    ("third", "budget"),
    [
        (PER_PERSON, "epsilon 8 per person (patient_id)"),
        (PrivacyClaim(12, 1e-5, unit="record"), "epsilon 12 per record"),
        (PrivacyClaim(8, 1e-5), "epsilon 8 (unit not disclosed)"),
        (None, "epsilon 8 per person (patient_id) at only 2 of 3 sites"),
    ],
)
def test_the_weakest_budget_in_the_adapter_stays_after_the_sites_have_left(
    third: PrivacyClaim | None, budget: str
) -> None:
    protection = summary(after_leaving(PER_PERSON, PER_PERSON, third), PRIVATE).protection
    assert protection.headline == f"Secure aggregation, {budget}"
    assert protection.needs_attention == (third is None)


def test_a_proposed_budget_is_not_shown_as_a_protection() -> None:
    assert summary_of(State(), PRIVATE, Verdict(Trend.UNKNOWN, "")).protection.headline.endswith("proposed")
    assert summary(after_leaving(None, None, None), PRIVATE).protection.headline.endswith("no differential privacy")


def test_shared_noise_names_its_assumption() -> None:
    state = after_leaving(PER_PERSON, PER_PERSON, replace(PER_PERSON, shares_noise=True))
    assert any("collude" in sentence for sentence in summary(state, PRIVATE).protection.details)


@pytest.mark.parametrize(
    ("shift", "verdict", "command"), [(0, "no leakage found", "export"), (500, "leakage found", "audit")]
)
def test_a_leakage_test_counts_only_for_its_own_round_and_sites(shift: int, verdict: str, command: str) -> None:
    scores = np.arange(1000.0)
    values = leakage_vector(dict.fromkeys(ATTACKS, counts_by_score(scores + shift, scores)), None)
    state = replace(finished("accuracy", 0.5, 0.9, 0.8), audits=(Audit(2, tuple(EVERYBODY)[:2], values),))
    found = summary(state)
    expected = (f"Leakage test of round 2 at 2 of 3 sites: {verdict}.", "Round 1 has not been tested.")
    assert found.protection.details[3:5] == expected
    assert found.protection.details[5].endswith("`raflora audit STATE_DIR --adapter FOLDER`.")
    assert found.next_step.command.split()[1] == command


def test_an_adapter_with_a_withdrawn_site_s_data_is_not_recommended_for_export() -> None:
    state = finished("accuracy", 0.5, 0.9, 0.9)
    withdrawn = state.with_client(replace(state.clients[EVERYBODY[0]], membership=Membership.WITHDRAWN))
    assert summary(state).next_step.command.startswith("raflora export")
    assert summary(withdrawn).next_step.command.endswith("--retrain")
    assert summary(withdrawn, PRIVATE).next_step.headline.startswith("Ask the withdrawn site")


def test_a_last_round_below_the_best_is_no_reason_for_more_rounds():
    losses = finished("eval_loss", 3.0, 2.5, 2.3, 2.15, 2.22, is_larger_better=False)
    for state in (losses, finished("accuracy", 0.5, 0.7, 0.8, 0.9, 0.87)):
        assert summary(state).next_step.command == "raflora export --best FOLDER"


def test_a_tiny_fall_of_the_loss_is_not_called_an_improvement():
    details = summary(finished("eval_loss", 3.0, 2.999, is_larger_better=False)).quality.details
    assert "The gain over round 0 is within the uncertainty." in details[2]


@pytest.mark.parametrize("earlier", [None, replace(PER_PERSON, epsilon=20), PER_PERSON])
def test_a_discarded_round_with_less_noise_is_named(earlier):
    state = after_leaving(*[PER_PERSON] * 3)
    made = dict.fromkeys(EVERYBODY, earlier) if earlier else {}
    discarded = replace(state.history[0], number=2, claims=made, is_discarded=True)
    protection = summary(replace(state, history=(*state.history, discarded))).protection
    assert "epsilon 8 per person" in protection.headline
    assert any("discarded rounds" in each for each in protection.details) == (earlier != PER_PERSON)


def test_a_joint_leakage_test_is_not_proposed_if_every_site_would_refuse_it():
    assert "--all-sites" in str(summary(after_leaving(PER_PERSON, None, None), CLASSIFIER).protection)
    assert "--all-sites" not in str(summary(after_leaving(*[PER_PERSON] * 3), CLASSIFIER).protection)


def test_the_sites_of_a_language_model_are_sent_to_the_test_that_asks_for_identifiers():
    details = summary(finished("eval_loss", 3.0, 1.5, 1.6, is_larger_better=False)).protection.details
    assert [each for each in details if "raflora audit" in each] == [
        "Leakage test: each site's worker shows its own result at the end, as does "
        "`raflora audit STATE_DIR --adapter FOLDER`."
    ]


@pytest.mark.parametrize(("records", "warns"), [(2, True), (100, False)])
def test_a_score_on_few_records_has_a_warning(records: int, warns: bool) -> None:
    found = summary(finished("eval_loss", 3.0, 1.5, is_larger_better=False, records=records))
    assert (found.quality.headline == "Too few test records for a score") == warns
    assert ("improv" in f"{found.quality} {found.next_step}") != warns


def test_a_leakage_test_after_the_end_changes_only_its_own_sentence() -> None:
    state = finished("accuracy", 0.5, 0.7, 0.8, 0.9, 0.89)
    testing = after(RequestAudit(), start=state)
    assert testing.phase is Phase.EVALUATING
    before, during = (summary(each, CLASSIFIER) for each in (state, testing))
    assert replace(during, protection=before.protection) == before
    *same, offer, remedy, warm_start = before.protection.details
    pending = "A leakage test of the last round is pending. `raflora audit --all-sites` shows its progress."
    assert offer.endswith("requests it.")
    assert during.protection.details == (*same, pending, remedy, warm_start)
    assert remedy.startswith("That tests round 4; for an export of round 3, sites run `raflora audit")
    assert summary(state).next_step.details == (
        "This is round 3. With `--round 0` instead, you get the last round, 4.",
    )


@pytest.mark.parametrize(("start", "trend"), [(0.5, Trend.IMPROVING), (0.8, Trend.PLATEAU)])
def test_planned_rounds_are_compared_with_round_0_and_not_with_the_short_round_1(start: float, trend: Trend) -> None:
    state = finished("accuracy", start, 0.6, 0.7, 0.8)
    verdict = verdict_of(replace(state, rules=replace(state.known_rules, planning=Planning(1, True))), 0.1)
    assert verdict.trend is trend
    assert f"from {start} in round 0 to 0.8 in round 3 at ada, bob, cem" in verdict.sentence


def test_the_summary_says_where_joining_paid_off_and_with_which_adapter():
    reports = ReportGain("ada", Gain(1, 0.93, 1, 0.17, "home")), ReportGain("bob", Gain(0.5, 0.9, 0.8, 0.1, "together"))
    state = after(*reports, start=finished("accuracy", 0.5, 0.9))
    assert summary(state).quality.more[-2:] == (
        "By the score, joining clearly paid off at 1 of 2 reporting sites.",
        "Compared with local-only training when each site last finished: better with the global adapter at bob; "
        "too close to tell with the personalized adapter at ada. No other site has reported a comparison.",
    )
    state = after(ReportGain("cem", Gain(0.9, 0.5, 0.6, 0.1, "alone")), start=state)
    assert summary(state).quality.more[-1].endswith("; worse with the personalized adapter at cem.")


def test_the_summary_counts_only_the_sites_whose_loss_is_clearly_lower():
    def report(name, loss):
        losses = {"alone_loss": 1.0, "together_loss": 2.0, "home_loss": loss, "loss_give_or_take": 0.1}
        return ReportGain(name, Gain(0.5, 0.5, 0.5, 0.1, "home", further=losses))

    state = after(report("ada", 0.8), report("bob", 0.95), report("cem", 1.2), start=finished("accuracy", 0.5, 0.9))
    assert (
        summary(state)
        .quality.more[-2]
        .endswith("paid off at 1 of 3 reporting sites. The loss is higher or too close to tell at bob, cem.")
    )


def test_a_language_models_last_advice_names_the_sites_own_models():
    def names_them(config, *losses):
        state = finished("eval_loss", *losses, is_larger_better=False)
        return "raflora personalize" in " ".join(summary(state, config).next_step.details)

    with_local_pass = config_of(training__optimizer="muon")
    assert names_them(with_local_pass, 3.0, 1.5)
    assert not names_them(with_local_pass, 3.0, 3.5)
    assert not names_them(PLAIN, 3.0, 1.5)


def test_the_findings_of_a_joint_leakage_test_do_not_propose_one():
    scores = np.arange(20.0)
    advice, *_ = findings_sentences(findings_of(dict.fromkeys(ATTACKS, counts_by_score(scores, scores)), None))
    assert advice.endswith("Assume that it is possible.")
