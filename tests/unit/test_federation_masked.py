"""A secure aggregation round: its four steps, dropouts in each, and that the set of summed clients never changes."""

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
from raflora.coordinator.federation.requests import AbortRound, AnswerStep, CloseRound, Outcome
from raflora.coordinator.federation.rounds import Kind
from raflora.coordinator.federation.state import Phase, State
from raflora.coordinator.federation.step import pending

DAN, EVE = "dan", "eve"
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
