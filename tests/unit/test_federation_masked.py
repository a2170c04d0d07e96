"""A secure aggregation round: its four steps, dropouts in each, and that the set of summed clients never changes."""

from dataclasses import replace

import pytest
from rounds import (
    ADA,
    BOB,
    CEM,
    EVERYBODY,
    after,
    answers,
    claims,
    does_step,
    evicts,
    fails,
    joins,
    lost,
    opened,
    outcome,
    part,
    publishes,
    returns,
    revokes,
    started,
    tick,
    transition,
    uploads,
)

from raflora.common.errors import InvalidRequest, UnknownTask, UpdateConflict
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.coordinator.federation.events import AdapterPublished, RoundAbandoned, RoundClosed, StepOpened
from raflora.coordinator.federation.explain import explain
from raflora.coordinator.federation.requests import (
    AbortRound,
    AnswerStep,
    ChangeRules,
    CloseRound,
    Outcome,
    Resume,
    Retrain,
    RollBack,
    Withdraw,
)
from raflora.coordinator.federation.rounds import Kind
from raflora.coordinator.federation.rules import Recovery
from raflora.coordinator.federation.schedule import Training
from raflora.coordinator.federation.state import Phase, State
from raflora.coordinator.federation.step import pending

TRAINING = Training(
    learning_rate=0.1, decay="constant", final_fraction=1.0, local_steps=1, local_epochs=1.0, batch_size=1
)
DAN = "dan"
EVE = "eve"
FIVE = (*EVERYBODY, DAN, EVE)


def five(**rules: object) -> State:
    """Return a secure aggregation round of five clients, of which four must answer every step."""
    settings = {"min_clients": 5, "quorum": 4, "masks_updates": True, "num_rounds": 2, **rules}
    return after(*map(joins, (DAN, EVE)), start=started(**settings))


def at(step: MaskedStep, **rules: object) -> State:
    """Return the round of five clients, advanced to this step."""
    state = five(**rules)
    while opened(state).step is not step:
        state = after(*does_step(*FIVE), start=state)
    return state


def test_a_round_goes_through_its_steps_and_aggregates_every_update() -> None:
    state = five()
    for step in (MaskedStep.WORK, MaskedStep.SHARE, MaskedStep.MASK):
        assert opened(state).step is step
        state = after(*does_step(*FIVE), start=state)
    assert opened(state).step is MaskedStep.OPEN
    state = after(*does_step(*FIVE[:4]), start=state)  # as soon as there are enough
    assert state.phase is Phase.AGGREGATING
    [command] = pending(state)
    assert [c.client_id for c in command.inputs] == sorted(FIVE)
    assert command.masked is not None
    parts = command.masked.assignments
    assert [a.opening != "" for a in parts] == [True, True, True, True, False]
    assert {a.keys for a in parts} == {f"work by {client_id}" for client_id in FIVE}
    assert {a.shares for a in parts} <= state.required_blobs
    assert after(publishes(), start=state).round == 1


def test_a_client_that_misses_a_step_is_excluded_from_the_next() -> None:
    state = after(*does_step(ADA, BOB, CEM, DAN), lost(EVE), start=five())
    assert opened(state).step is MaskedStep.SHARE
    assert part(state, EVE).is_failed
    assert opened(state).roster_size == 4
    assert outcome(state, answers(EVE, step=MaskedStep.WORK)) is Outcome.ROUND_CLOSED


def test_a_site_that_is_lost_after_sharing_is_only_missing_from_the_sum() -> None:
    state = after(*does_step(ADA, BOB, CEM, DAN), lost(EVE), start=at(MaskedStep.MASK))
    assert opened(state).step is MaskedStep.OPEN
    assert (part(state, EVE).shares, part(state, EVE).update) == ("share by eve", None)
    state = after(*does_step(ADA, BOB, CEM, DAN), start=state)
    assert [c.client_id for c in opened(state).contributions] == [ADA, BOB, CEM, DAN]


def test_a_late_masked_update_is_rejected() -> None:
    state = after(claims(EVE), start=at(MaskedStep.MASK))
    token = part(state, EVE).lease_token
    state = after(*does_step(ADA, BOB, CEM, DAN), lost(EVE), start=state)
    assert outcome(state, uploads(EVE, token=token)) is Outcome.ROUND_CLOSED


def test_with_too_few_updates_the_attempt_is_abandoned_before_unmasking() -> None:
    state = after(*does_step(ADA, BOB), lost(CEM), lost(DAN), lost(EVE), start=at(MaskedStep.MASK))
    assert opened(state).step is MaskedStep.MASK
    state = after(tick(101), tick(202), start=state)
    assert state.open is None
    assert state.last_abandoned == "only 2 of 4 masked updates after the deadline was extended once"


def test_unmasking_waits_until_enough_clients_have_answered() -> None:
    state = after(*does_step(ADA, BOB, CEM), lost(DAN), start=at(MaskedStep.OPEN))
    for seconds in range(101, 2000, 101):
        state = after(tick(seconds), start=state)
    assert opened(state).step is MaskedStep.OPEN
    assert "3 of at least 4 unmasking responses; waiting for eve" in explain(state, 2000)
    assert after(*does_step(EVE), start=state).phase is Phase.AGGREGATING


def test_unmasking_that_cannot_succeed_is_abandoned() -> None:
    state = at(MaskedStep.OPEN)
    for _ in range(2):
        state = after(claims(ADA), fails(ADA), claims(BOB), fails(BOB), start=state)
    assert state.last_abandoned.startswith("only 0 of 4 unmasking responses, and too many clients failed: ada")
    assert state.is_paused, "a second sum with other members would reveal more than the first"


@pytest.mark.parametrize("shut_out", [evicts, revokes])
def test_an_evicted_or_revoked_client_counts_as_lost_once_others_rely_on_its_keys(shut_out: object) -> None:
    assert callable(shut_out)
    state = after(*does_step(EVE), shut_out(EVE), start=at(MaskedStep.MASK))
    assert opened(state).roster_size == 5
    state = after(*does_step(ADA, BOB, CEM, DAN), start=state)
    assert opened(state).step is MaskedStep.OPEN
    assert [c.client_id for c in opened(state).contributions] == [ADA, BOB, CEM, DAN]
    assert transition(state, shut_out(EVE)).events == ()


def test_the_summed_clients_are_fixed_once_unmasking_begins() -> None:
    state = after(revokes(EVE), *does_step(ADA, BOB, CEM, DAN), start=at(MaskedStep.OPEN))
    assert state.phase is Phase.AGGREGATING
    assert EVE in [c.client_id for c in opened(state).contributions]
    assert not any(isinstance(event, RoundAbandoned) for event in transition(state, revokes(DAN)).events)
    assert any(isinstance(event, AdapterPublished) for event in transition(state, publishes()).events)


def test_an_answer_is_given_once() -> None:
    state = after(claims(ADA), answers(ADA), start=five())
    assert outcome(state, answers(ADA)) is Outcome.DUPLICATE
    with pytest.raises(UpdateConflict, match="the first one is kept"):
        transition(state, answers(ADA, "other keys"))
    assert outcome(state, answers(ADA, number=9)) is Outcome.STALE
    evaluating = after(*does_step(*FIVE[:4]), publishes(), start=at(MaskedStep.OPEN, evaluate_every=1))
    assert opened(evaluating).kind is Kind.EVALUATE
    late = AnswerStep(EVE, 1, 1, 1, MaskedStep.OPEN, "opening by eve")
    assert outcome(evaluating, late) is Outcome.STALE
    with pytest.raises(UnknownTask, match="was never issued"):
        transition(state, answers(BOB, lease_token=77))
    again = after(claims(BOB), claims(BOB), start=state)
    assert outcome(again, answers(BOB, lease_token=part(again, BOB).lease_token - 1)) is Outcome.SUPERSEDED


def test_an_unmasked_update_is_refused() -> None:
    state = after(claims(ADA), start=five())
    with pytest.raises(InvalidRequest, match="not masked, but this federation uses secure aggregation"):
        transition(state, uploads(ADA))
    with pytest.raises(UnknownTask, match="does not use secure aggregation"):
        transition(after(claims(ADA), start=started()), answers(ADA))


def test_an_operator_can_close_a_step_only_if_the_sum_can_still_be_unmasked() -> None:
    state = after(*does_step(ADA, BOB, CEM), start=five())
    closed = transition(state, CloseRound(1))
    assert isinstance(closed.events[0], StepOpened)
    sharing = after(*does_step(ADA, BOB), start=closed.state)
    with pytest.raises(InvalidRequest, match="needs answers from 3 of 3 sites, but 2 have answered"):
        transition(sharing, CloseRound(1))
    assert transition(sharing, AbortRound(1)).state.last_abandoned == "aborted by the operator"
    assert not any(isinstance(event, RoundClosed) for event in closed.events)


def summed(state: State, *client_ids: str) -> State:
    """Return the state after these clients have completed the open round."""
    while state.phase is not Phase.AGGREGATING:
        state = after(*does_step(next(c for c in client_ids if not part(state, c).is_done)), start=state)
    return after(publishes(), start=state)


def rolled_back(**rules: object) -> State:
    """Return a federation of five whose first round was summed and then discarded."""
    state = five(
        **{"min_clients": 4, "quorum": 3, "num_rounds": 3, "recovery": Recovery(3), "training": TRAINING} | rules
    )
    state = summed(state, *(each.client_id for each in opened(state).assignments))
    return after(RollBack(TRAINING, 0), start=state)


def members(state: State) -> list[str]:
    return [each.client_id for each in opened(state).assignments]


def test_the_sum_after_a_rollback_has_the_members_of_the_discarded_one() -> None:
    state = rolled_back(fraction=0.5)
    assert members(state) == [each.client_id for each in state.history[0].contributions]
    assert len(members(state)) == 4
    assert summed(state, *members(state)).round == 2


def test_the_cap_on_rare_ranks_does_not_pause_the_sum_after_a_rollback() -> None:
    rules = {"min_clients": 5, "quorum": 4, "masks_updates": True, "caps_rare_ranks": True, "min_organisations": 3}
    state = after(
        joins(DAN, max_rank=6), joins(EVE, max_rank=8), start=started(**rules, recovery=Recovery(3), training=TRAINING)
    )
    state = after(ChangeRules(replace(state.known_rules, min_clients=4)), *does_step(*FIVE), lost(EVE), start=state)
    state = summed(state, *FIVE[:4])
    assert [each.rank for each in state.history[0].contributions] == [2, 4, 6, 6]
    state = after(RollBack(TRAINING, 0), start=state)
    assert [each.rank for each in opened(state).assignments] == [2, 4, 4, 4]
    assert summed(state, *FIVE[:4]).round == 2


@pytest.mark.parametrize("step", [MaskedStep.WORK, MaskedStep.SHARE, MaskedStep.MASK])
def test_a_dropout_after_a_rollback_pauses_before_unmasking_until_the_operator_accepts_it(step: MaskedStep) -> None:
    state = rolled_back(min_clients=5)
    state = after(ChangeRules(replace(state.known_rules, min_clients=4, num_rounds=3)), start=state)
    while opened(state).step is not step:
        state = after(*does_step(*FIVE), start=state)
    paused = after(*does_step(*FIVE[:4]), lost(EVE), start=state)
    assert (paused.is_paused, paused.open) == (True, None)
    assert "second secure sum from the adapter of round 0" in paused.pause_reason
    assert "about eve," in paused.pause_reason
    assert summed(after(Resume(), start=paused), *FIVE[:4]).round == 2
    again = after(returns(EVE), Resume(), start=paused)
    assert members(again) == sorted(FIVE)
    assert after(*does_step(*FIVE[:4]), lost(EVE), start=again).is_paused, "resuming with the site accepted nothing"


def test_after_a_retraining_the_operator_is_not_told_to_restore_the_removed_site() -> None:
    state = summed(five(min_clients=5), *FIVE)
    state = after(ChangeRules(replace(state.known_rules, min_clients=3, quorum=3)), start=state)
    removal = (Withdraw(EVE), Retrain(TRAINING, (EVE,), (1,), "start"))
    paused = after(*removal, start=state)
    assert "No sum without eve can avoid this" in explain(paused, 0)
    assert "Restore" not in paused.pause_reason
    assert summed(after(Resume(), start=paused), *FIVE[:4]).round == 2
    assert "Wait for dan to return. No sum without eve" in after(lost(DAN), *removal, start=state).pause_reason


def promised(*client_ids: str) -> State:
    """Return the round of five after its masked updates, if these clients promise the consistency round."""
    state = five()
    for client_id in FIVE:
        state = after(claims(client_id), answers(client_id, confirms=client_id in client_ids), start=state)
    return after(*does_step(*FIVE), *does_step(*FIVE), start=state)


def test_a_sum_has_the_consistency_round_only_if_all_members_promise_it() -> None:
    assert opened(promised(*FIVE[:4])).step is MaskedStep.OPEN
    state = after(*does_step(*FIVE[:3]), tick(101), tick(202), start=promised(*FIVE))
    assert "3 of at least 4 signatures of the list of updates" in explain(state, 202)
    assert "confirm by ada" in state.required_blobs
    state = after(revokes(ADA), *does_step(DAN), start=state)
    assert opened(state).step is MaskedStep.CONFIRM
    state = after(*does_step(EVE), *does_step(*FIVE[1:]), start=state)
    assert [each.client_id for each in pending(state)[0].inputs] == sorted(FIVE)


def test_a_member_that_was_too_slow_to_sign_still_helps_to_unmask() -> None:
    state = after(*does_step(*FIVE[:4]), start=promised(*FIVE))
    assert opened(state).step is MaskedStep.OPEN
    assert after(lost(ADA), *does_step(*FIVE[1:]), start=state).phase is Phase.AGGREGATING
