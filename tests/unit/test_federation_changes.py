"""Changes to a running federation: new settings, rollbacks, automatic recovery, the verdict and the first round."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np
import pytest
from rounds import (
    ADA,
    BOB,
    CEM,
    EVERYBODY,
    RULES,
    Act,
    At,
    after,
    claims,
    does_step,
    evaluates,
    fails,
    founded,
    joins,
    one_round,
    opened,
    outcome,
    started,
    tick,
    trains,
    uploads,
)

from raflora.common.errors import InvalidRequest
from raflora.coordinator.aggregation.clipping import ChangeRule, Changes, clip
from raflora.coordinator.federation.explain import explain
from raflora.coordinator.federation.requests import (
    AbortRound,
    ChangeRules,
    ChangeTraining,
    Join,
    NoteInvited,
    Outcome,
    Publish,
    Resume,
    RollBack,
)
from raflora.coordinator.federation.rounds import Evaluation, Kind, Update
from raflora.coordinator.federation.rules import Recovery, StoppingRules
from raflora.coordinator.federation.schedule import Training
from raflora.coordinator.federation.state import Phase, PrivacyClaim, Profile, State
from raflora.coordinator.federation.transitions.due import next_deadline
from raflora.coordinator.watching.verdict import Trend, verdict_of

FALLING = Training(1.0, "linear", 0.1, local_steps=0, local_epochs=1.0, batch_size=16)
FLAT = replace(FALLING, decay="constant")
NOT_FINITE = "diverged: the loss is nan"


def rate(state: State) -> float:
    """The learning rate of the open round."""
    now = opened(state)
    return (now.training or FALLING).rate(now.number, now.num_rounds)


def sets(num_rounds: int = 0, **settings: object) -> ChangeTraining:
    return ChangeTraining(FALLING, settings, num_rounds)


def rounds(count: int) -> tuple[Act, ...]:
    return one_round() * count


def trained(*losses: float, change: float = 0.0) -> tuple[Act, ...]:
    """A round with these training losses, one for all clients or one each."""
    acts: list[Act] = []
    for name, loss in zip(EVERYBODY, losses * (3 // len(losses)), strict=True):
        acts += claims(name), uploads(name, update=Update(f"update of {name}", 100, 10, {"train_loss": loss}))
    report = json.dumps({"change": change})
    return *acts, lambda s: Publish(opened(s).number, opened(s).attempt, f"adapter-{opened(s).number}", report)


def scored(*losses: float, accuracy: float = 0.5, version: int | None = None) -> tuple[Act, ...]:
    """An evaluation with these losses, one for all clients or one each."""
    acts: list[Act] = []
    for name, loss in zip(EVERYBODY, losses * (3 // len(losses)), strict=True):
        result = Evaluation(10, {"eval_loss": loss, "accuracy": accuracy}, test_version=version)
        acts += claims(name), evaluates(name, evaluation=result)
    return tuple(acts)


def recovering(usual: float | None = None, *, clips: bool = True, **rules: object) -> State:
    """A federation with automatic recovery, in which round 0 has the loss 1 and round 1 is open."""
    rules = {"num_rounds": 20, "evaluate_every": 1, "max_failures": 1, "training": FLAT, **rules}
    state = started(recovery=Recovery(3, usual, clips), **rules)
    return after(*scored(1.0), start=state) if rules["evaluate_every"] else state


def with_losses(state: State, losses: Sequence[float]) -> State:
    return after(*(act for loss in losses for act in (*trained(1.0), *scored(loss))), start=state)


# ---------------------------------------------------------------- new settings


def test_a_new_rate_applies_from_the_next_round_and_decays_from_there() -> None:
    state = after(sets(learning_rate=0.5, batch_size=4), start=started(num_rounds=4))
    found = []
    for _ in range(4):
        found.append((rate(state), (opened(state).training or FALLING).batch_size))
        state = after(*rounds(1), start=state)
    assert found == [(1.0, 16), (0.5, 4), (pytest.approx(0.275), 4), (pytest.approx(0.05), 4)]


def test_a_repeated_change_records_nothing() -> None:
    state = after(sets(learning_rate=0.5), start=started(num_rounds=4))
    assert outcome(state, sets(learning_rate=0.5)) is Outcome.DUPLICATE
    assert outcome(state, sets(4, batch_size=16)) is Outcome.DUPLICATE


def test_a_restarted_attempt_takes_the_new_settings() -> None:
    assert rate(after(sets(learning_rate=0.5), AbortRound(1), start=started(num_rounds=4))) == 0.5


@pytest.mark.parametrize(
    "more", [sets(8), ChangeRules(replace(RULES, num_rounds=8, continues_schedule=True, training=FALLING))]
)
def test_added_rounds_never_raise_the_rate(more: Act) -> None:
    start = started(num_rounds=4, continues_schedule=True, training=FALLING)
    assert rate(after(*rounds(4), more, start=start)) == pytest.approx(0.1)
    halfway = after(*rounds(1), more, *rounds(1), start=start)
    assert rate(halfway) == pytest.approx(0.4), "as round 3 of 4 would have had"
    assert rate(after(*rounds(5), start=halfway)) == pytest.approx(0.1)


def test_a_set_number_of_rounds_survives_a_restart_until_the_file_is_edited() -> None:
    state = after(sets(8), start=started())
    assert outcome(state, ChangeRules(RULES)) is Outcome.DUPLICATE
    edited = after(ChangeRules(replace(RULES, num_rounds=5)), start=state)
    assert edited.known_rules.num_rounds == 5
    assert after(ChangeRules(RULES), start=edited).known_rules.num_rounds == 2


# ---------------------------------------------------------------- the operator's rollback


def test_a_rollback_keeps_the_history_and_repeats_the_schedule_under_new_numbers() -> None:
    state = after(*rounds(3), *trains(ADA), RollBack(FALLING, 1), start=started(num_rounds=4))
    assert (state.adapter_digest, state.adapter_round, state.round) == ("adapter-1", 1, 3)
    assert [record.is_discarded for record in state.history] == [False, True, True]
    assert (opened(state).number, opened(state).attempt, opened(state).contributions) == (4, 2, ())
    assert (state.known_rules.num_rounds, rate(state)) == (6, pytest.approx(0.7))
    assert outcome(state, RollBack(FALLING, 1)) is Outcome.DUPLICATE
    done = after(*rounds(3), start=state)
    assert (done.phase, done.lineage_of(6)) == (Phase.FINISHED, {1, 4, 5, 6})


def test_a_rollback_can_be_undone() -> None:
    state = after(*rounds(3), RollBack(FALLING, 1), *rounds(1), RollBack(FALLING, 3), start=started(num_rounds=9))
    assert (state.adapter_digest, [r.number for r in state.kept_history]) == ("adapter-3", [1, 2, 3])


def test_undoing_a_rollback_restores_the_number_of_rounds_and_the_rate() -> None:
    before = state = after(*rounds(10), start=started(num_rounds=12))
    for _ in range(2):
        state = after(RollBack(FALLING, 7), RollBack(FALLING, 10), start=state)
        assert (state.known_rules.num_rounds, rate(state)) == (12, pytest.approx(rate(before)))


def test_a_rollback_takes_the_rate_that_followed_its_target_unless_one_was_set_since() -> None:
    state = after(*rounds(4), sets(10), start=started(num_rounds=4))
    assert rate(after(RollBack(FALLING, 1), start=state)) == pytest.approx(0.7)
    assert rate(after(sets(learning_rate=0.5), *rounds(3), sets(12), RollBack(FALLING, 1), start=state)) == 0.5


@pytest.mark.parametrize("end", [RollBack(FALLING, 0), AbortRound(1, "too large", has_diverged=True)])
@pytest.mark.parametrize(("steps", "is_paused"), [(2, False), (3, True), (4, True)])
def test_a_rollback_pauses_once_unmasking_has_begun(end: Act, steps: int, is_paused: bool) -> None:
    state = recovering(masks_updates=True, evaluate_every=0, quorum=3)
    state = after(*does_step() * 4, Publish(1, 1, "adapter-1", "{}"), *does_step() * steps, start=state)
    state = after(replace(end, number=2) if isinstance(end, AbortRound) else end, start=state)
    assert (len(state.changes), state.is_paused, state.open is None) == (1, is_paused, is_paused)
    assert ("unmasking of round 2 had begun" in explain(state, 0.0)) == is_paused
    assert "keeps diverging" not in verdict_of(state, 1.0).sentence


def test_the_best_adapter_after_a_rollback_is_the_best_stored_one_of_the_lineage() -> None:
    state = started(num_rounds=9, evaluate_every=1, stopping=StoppingRules("accuracy"))
    for accuracy in (0.9, 0.5, 0.95):
        state = after(*trained(1.0), *scored(1.0, accuracy=accuracy), start=state)

    def best(*acts: Act) -> tuple[int, int] | None:
        found = after(*acts, start=state).best
        return found and (found.round, found.evaluations_since)

    assert best(RollBack(FALLING, 2, (1, 2))) == (1, 1)
    assert best(RollBack(FALLING, 2, (2,))) == (2, 0), "the adapter of round 1 is deleted"
    assert best(RollBack(FALLING, 2, (1, 2)), RollBack(FALLING, 3, (1, 2, 3))) == (3, 0)


def test_an_aggregate_that_was_under_way_is_not_published() -> None:
    closed = after(*rounds(2), *(act for c in EVERYBODY for act in trains(c)), start=started(num_rounds=9))
    assert outcome(after(RollBack(FALLING, 1), start=closed), Publish(3, 1, "late", "{}")) is Outcome.STALE


def test_no_rounds_are_added_when_a_site_has_a_privacy_budget() -> None:
    private = Join(ADA, f"key-of-{ADA}", Profile(2, 10, privacy=PrivacyClaim(3.0, 1e-5)))
    state = after(private, *rounds(2), RollBack(FALLING, 1), start=started())
    assert (state.phase, state.adapter_digest, state.known_rules.num_rounds) == (Phase.FINISHED, "adapter-1", 2)


@pytest.mark.parametrize("number", [0, 2])
def test_a_round_without_an_adapter_is_refused(number: int) -> None:
    with pytest.raises(InvalidRequest, match=f"round {number} has no adapter"):
        after(*rounds(1), RollBack(FALLING, number), start=started())


def test_momentum_restarts_after_a_rollback_and_never_reads_a_discarded_adapter() -> None:
    state = after(*rounds(3), RollBack(FALLING, 1), start=started(num_rounds=9, has_momentum=True))
    assert state.earlier_digest == ""
    assert after(*rounds(1), start=state).earlier_digest == "adapter-1"


def test_a_discarded_adapter_is_not_the_best_one() -> None:
    state = started(num_rounds=9, evaluate_every=1, stopping=StoppingRules("eval_loss", is_larger_better=False))
    state = after(RollBack(FALLING, 1), start=with_losses(state, [0.9, 0.5]))
    assert state.best is not None
    assert (state.best.round, state.best.value, opened(state).kind) == (1, 0.9, Kind.TRAIN)


# ---------------------------------------------------------------- automatic recovery


@pytest.mark.parametrize(
    ("losses", "good"), [([9.0], 0), ([0.5, 0.4, 9.0], 2), ([0.5, 0.4, 0.9, 1.8], 2), ([0.1, 0.05, 0.7], 2)]
)
def test_an_exploding_loss_returns_to_the_last_good_adapter_at_half_the_rate(losses: list[float], good: int) -> None:
    state = with_losses(recovering(), losses)
    assert (state.adapter_digest, opened(state).number, rate(state)) == (f"adapter-{good}", len(losses) + 1, 0.5)
    assert state.changes[0].sentence.endswith("it halved the learning rate from 1 to 0.5")


@pytest.mark.parametrize(
    "losses", [[1.36, 1.49, 1.74, 2.02, 2.6, 3.3, 4.1], [0.004, 0.03, 0.002, 0.2], [-3.0, -2.5, -3.5, -1.0]]
)
def test_overconfidence_noise_and_negative_losses_are_healthy(losses: list[float]) -> None:
    assert with_losses(recovering(usual=1.0), losses).changes == ()


def test_a_higher_loss_on_new_test_records_is_no_divergence() -> None:
    state = after(*trained(1.0), *scored(9.0, version=1), start=with_losses(recovering(), [0.5]))
    assert state.changes == ()
    assert after(*trained(1.0), *scored(99.0, version=1), start=state).adapter_digest == "adapter-2"


def test_the_fourth_divergence_pauses_at_the_good_adapter_and_resuming_starts_a_new_count() -> None:
    state = with_losses(recovering(), [0.5, 9.0, 9.0, 9.0])
    assert (state.is_paused, rate(state)) == (False, 0.125)
    state = with_losses(state, [9.0])
    assert (state.is_paused, state.adapter_digest, state.open) == (True, "adapter-1", None)
    assert "after 3 tries" in explain(state, 0.0)
    assert verdict_of(state, 0.125).next_step == "run `raflora set training.learning_rate=0.062`, then `raflora resume`"
    assert rate(with_losses(after(Resume(), start=state), [9.0])) == 0.0625


def test_one_site_cannot_cause_a_rollback_however_many_workers_it_has() -> None:
    liar = after(*trained(1.0), *scored(1.0), *trained(1e9, 1.0, 1.0), *scored(1e9, 1.0, 1.0), start=recovering())
    assert after(claims(ADA), fails(ADA, NOT_FINITE), *one_round(BOB, CEM), start=liar).changes == ()
    same_site = [Join(name, f"key-of-{name}", Profile(2, 10, organisation="one")) for name in (ADA, BOB)]
    lies = *trained(1.0), *scored(1e9, 1e9, 1.0)
    assert after(*same_site, *lies, start=recovering()).changes == ()
    assert after(*lies, start=recovering()).changes != ()


def test_the_only_site_that_reports_a_loss_cannot_either() -> None:
    silent = (act for name in (BOB, CEM) for act in (claims(name), evaluates(name)))
    assert after(*trained(1.0), *scored(1e9)[:2], *silent, start=recovering()).changes == ()


def test_without_evaluations_the_training_loss_decides() -> None:
    state = after(*trained(1.0), *trained(0.8), *trained(0.7), *trained(9.0), start=recovering(evaluate_every=0))
    assert state.adapter_digest == "adapter-2", "the loss of round 3 says nothing about the adapter that it produced"


def test_a_round_waits_for_the_slower_sites_before_values_that_are_not_finite_count() -> None:
    first = after(claims(ADA), fails(ADA, NOT_FINITE), start=with_losses(recovering(quorum=1.0), [0.5]))
    assert (opened(first).attempt, first.changes) == (1, ())
    state = after(claims(BOB), fails(BOB, NOT_FINITE), start=first)
    assert (state.adapter_digest, opened(state).number, opened(state).attempt, rate(state)) == ("adapter-1", 2, 2, 0.5)


def test_an_adapter_that_cannot_be_evaluated_is_discarded() -> None:
    failures = (act for name in (ADA, BOB) for act in (claims(name), fails(name, NOT_FINITE)))
    state = after(*trained(1.0), *failures, start=with_losses(recovering(), [0.5]))
    assert (state.adapter_digest, opened(state).kind, opened(state).number) == ("adapter-1", Kind.TRAIN, 3)


def test_an_aggregate_that_is_too_large_halves_the_rate() -> None:
    assert rate(after(*trained(1.0)[:-1], AbortRound(1, "too large", has_diverged=True), start=recovering())) == 0.5


@pytest.mark.parametrize("acts", [trained(1.0, change=0.6), (*trained(1.0), *scored(1.5))])
def test_far_above_the_usual_rate_milder_signs_count_and_the_rate_drops_to_the_usual_one(acts: Sequence[Act]) -> None:
    state = after(*acts, start=recovering(usual=1 / 30))
    assert (state.adapter_digest, rate(state)) == ("adapter-0", 1 / 32)
    assert after(*acts, start=recovering(usual=0.5)).changes == ()


def test_without_clipping_the_size_of_the_aggregate_causes_no_rollback() -> None:
    state = recovering(usual=1 / 30, clips=False)
    assert after(*trained(1.0, change=0.6), start=state).changes == ()
    aborted = after(*trained(1.0)[:-1], AbortRound(1, "too large", has_diverged=True), start=state)
    assert (aborted.changes, opened(aborted).attempt, rate(aborted)) == ((), 2, 1.0)


@pytest.mark.parametrize("sites", [1, 2, 3])
def test_clipping_keeps_one_site_from_moving_the_aggregate(sites: int) -> None:
    moved = np.array([1e6, 0.5, 0.5][:sites])  # in one step at the learning rate 1
    changes = Changes(EVERYBODY[:sites], (1,) * sites, (1,) * sites, moved[:, None] ** 2, np.zeros(sites), (1, 0))
    kept, _ = clip(ChangeRule(4.0, 1.0), changes)
    assert list(kept.factors) == [ADA]
    assert moved[0] * kept.factors[ADA][0] < 1.01


def test_an_evaluator_has_no_vote_on_training() -> None:
    state = founded(min_clients=1, quorum=1.0, max_failures=1, training=FLAT, recovery=Recovery(3), evaluate_every=0)
    evaluator = Join(BOB, f"key-of-{BOB}", Profile(2, 10, evaluates_only=True))
    assert rate(after(evaluator, joins(ADA), claims(ADA), fails(ADA, NOT_FINITE), start=state)) == 0.5


def test_a_training_loss_does_not_count_against_an_evaluated_round() -> None:
    rounds = ((0.05, 0.1), (0.04, 0.1), (0.7, 0.05))
    acts = (act for train, test in rounds for act in (*trained(train), *scored(test)))
    assert after(*acts, start=recovering()).changes == ()


def test_the_training_loss_decides_once_an_evaluation_has_given_no_loss() -> None:
    state = after(*trained(0.05), *scored(0.1), *trained(9.0), start=recovering())
    assert (opened(state).kind, state.changes) == (Kind.EVALUATE, ())
    assert after(*(act for c in EVERYBODY for act in (claims(c), evaluates(c))), start=state).adapter_round == 1


def test_round_0_is_never_rolled_back() -> None:
    state = started(evaluate_every=1, max_failures=1, training=FLAT, recovery=Recovery(3))
    state = after(*(act for c in EVERYBODY for act in (claims(c), fails(c, NOT_FINITE))), start=state)
    assert (state.changes, opened(state).number, rate(state)) == ((), 1, 1.0)


def test_a_divergence_in_the_last_round_adds_a_round() -> None:
    assert opened(with_losses(recovering(num_rounds=2), [0.5, 9.0])).number == 3


def test_recovery_that_is_enabled_later_returns_to_no_adapter_that_may_be_deleted() -> None:
    state = with_losses(started(num_rounds=9, evaluate_every=1), [0.5, 9.0])
    state = after(ChangeRules(replace(state.known_rules, recovery=Recovery(3), training=FLAT)), start=state)
    assert with_losses(state, [9.0]).changes == ()
    assert "adapter-1" not in state.required_blobs


# ---------------------------------------------------------------- the verdict


@pytest.mark.parametrize(
    ("accuracies", "train_losses", "trend", "advice"),
    [
        ([0.5, 0.6], [2, 1], Trend.UNKNOWN, ""),
        ([0.9, 0.5], [2, 1], Trend.UNSTABLE, "export --best"),
        ([0.5, 0.6, 0.7, 0.8], [4, 3, 2, 1], Trend.IMPROVING, "`raflora set rounds.num_rounds=6`"),
        ([0.5, 0.8, 0.79, 0.802], [4, 3, 2, 1], Trend.PLATEAU, "export --best"),
        ([0.5, 0.9, 0.7, 0.6], [4, 3, 2, 1], Trend.OVERFITTING, "export --best"),
        ([0.5, 0.9, 0.7, 0.6], [2, 1, 2, 2], Trend.UNSTABLE, "export --best"),
        ([0.5, 0.9, 0.9, 0.6], [4, 3, 2, 1], Trend.UNSTABLE, "export --best"),
    ],
)
def test_the_verdict(accuracies: list[float], train_losses: list[float], trend: Trend, advice: str) -> None:
    state = started(num_rounds=len(accuracies), evaluate_every=1, stopping=StoppingRules("accuracy"))
    for accuracy, loss in zip(accuracies, train_losses, strict=True):
        state = after(*trained(loss), *scored(1.0, accuracy=accuracy), start=state)
    verdict = verdict_of(state, 0.1)
    assert verdict.trend is trend
    assert advice in verdict.next_step


@pytest.mark.parametrize(("num_rounds", "advice"), [(1, "export --best"), (5, "learning_rate=0.05")])
def test_a_fall_below_round_0_of_a_warm_start_is_unstable_at_once(num_rounds: int, advice: str) -> None:
    state = started(num_rounds=num_rounds, evaluate_every=1, stopping=StoppingRules("accuracy"), is_warm=True)
    state = after(*scored(1.0, accuracy=0.845), *trained(1.0), *scored(1.0, accuracy=0.3), start=state)
    verdict = verdict_of(state, 0.1)
    assert verdict.sentence == "unstable: accuracy went from 0.845 in round 0 to 0.3 in round 1 at ada, bob, cem"
    assert advice in verdict.next_step


def test_the_verdict_forgets_an_automatic_rollback_that_the_operator_has_undone() -> None:
    state = with_losses(recovering(), [9.0])
    assert "rolled it back" in verdict_of(state, 0.1).sentence
    assert "rolled it back" not in verdict_of(after(RollBack(FLAT, 1), start=state), 0.1).sentence


# ---------------------------------------------------------------- the first round


def waiting(rules: Mapping[str, object] = {}) -> State:
    state = founded(**{"min_clients": 2, "first_round_seconds": 60.0, **rules})
    return after(NoteInvited((ADA, BOB, CEM)), joins(ADA), At(10.0, joins(BOB)), start=state)


def test_the_first_round_waits_for_an_invited_site_and_says_so() -> None:
    assert explain(waiting(), 28.0).startswith("round 1 waits up to 42 s for invited sites: cem; 2 are active")
    assert next_deadline(waiting()) == 70.0
    assert len(opened(after(At(69.0, joins(f"{CEM}.gpu1")), start=waiting())).assignments) == 3


@pytest.mark.parametrize("end", [tick(70.0), Resume(), NoteInvited((ADA, BOB))])
def test_the_wait_ends_at_its_deadline_on_request_or_with_the_invitation(end: Act) -> None:
    state = after(end, start=waiting())
    assert len(opened(state).assignments) == 2
    assert opened(after(NoteInvited(("dan",)), AbortRound(1), start=state)).attempt == 2, "it waits only once"


def test_earlier_settings_do_not_wait() -> None:
    assert opened(waiting({"first_round_seconds": 0.0})).number == 1
