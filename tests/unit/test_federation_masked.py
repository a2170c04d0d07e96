"""A masked round: its four steps, who is left out of which, and that no list is ever told twice."""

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
    """A round of five with masks: four must answer every step."""
    settings = {"min_clients": 5, "quorum": 4, "masks_updates": True, "num_rounds": 2, **rules}
    return after(*map(joins, (DAN, EVE)), start=started(**settings))


def at(step: MaskedStep, **rules: object) -> State:
    """The same once it asks for this step."""
    state = five(**rules)
    while opened(state).step is not step:
        state = after(*does_step(*FIVE), start=state)
    return state


def test_a_round_goes_through_its_steps_and_is_merged_with_everybodys_part() -> None:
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


def test_who_does_not_answer_a_step_has_no_part_in_the_next() -> None:
    state = after(*does_step(ADA, BOB, CEM, DAN), lost(EVE), start=five())
    assert opened(state).step is MaskedStep.SHARE
    assert part(state, EVE).is_failed
    assert opened(state).roster_size == 4
    assert outcome(state, answers(EVE, step=MaskedStep.WORK)) is Outcome.ROUND_CLOSED


def test_a_site_that_is_lost_after_sharing_is_missing_in_the_sum_alone() -> None:
    state = after(*does_step(ADA, BOB, CEM, DAN), lost(EVE), start=at(MaskedStep.MASK))
    assert opened(state).step is MaskedStep.OPEN
    assert (part(state, EVE).shares, part(state, EVE).update) == ("share by eve", None)
    state = after(*does_step(ADA, BOB, CEM, DAN), start=state)
    assert [c.client_id for c in opened(state).contributions] == [ADA, BOB, CEM, DAN]


def test_a_vector_that_comes_too_late_is_not_taken() -> None:
    state = after(claims(EVE), start=at(MaskedStep.MASK))
    token = part(state, EVE).lease_token
    state = after(*does_step(ADA, BOB, CEM, DAN), lost(EVE), start=state)
    assert outcome(state, uploads(EVE, token=token)) is Outcome.ROUND_CLOSED


def test_with_too_few_the_attempt_is_given_up_before_anything_is_opened() -> None:
    state = after(*does_step(ADA, BOB), lost(CEM), lost(DAN), lost(EVE), start=at(MaskedStep.MASK))
    assert opened(state).step is MaskedStep.MASK
    state = after(tick(101), tick(202), start=state)
    assert state.open is None
    assert state.last_abandoned == "only 2 of 4 masked updates after the deadline was extended once"


def test_the_opening_is_asked_for_until_enough_have_answered() -> None:
    state = after(*does_step(ADA, BOB, CEM), lost(DAN), start=at(MaskedStep.OPEN))
    for seconds in range(101, 2000, 101):
        state = after(tick(seconds), start=state)
    assert opened(state).step is MaskedStep.OPEN
    assert "3 of at least 4 answers that open the sum; waiting for eve" in explain(state, 2000)
    assert after(*does_step(EVE), start=state).phase is Phase.AGGREGATING


def test_an_opening_that_can_never_be_is_given_up() -> None:
    state = at(MaskedStep.OPEN)
    for _ in range(2):
        state = after(claims(ADA), fails(ADA), claims(BOB), fails(BOB), start=state)
    assert state.last_abandoned.startswith("only 0 of 4 answers that open the sum, and too many clients failed: ada")
    assert state.is_paused, "a second sum with other members would tell more than the first"


@pytest.mark.parametrize("shut_out", [evicts, revokes])
def test_who_is_shut_out_counts_as_lost_once_others_rely_on_its_keys(shut_out: object) -> None:
    assert callable(shut_out)
    state = after(*does_step(EVE), shut_out(EVE), start=at(MaskedStep.MASK))
    assert opened(state).roster_size == 5
    state = after(*does_step(ADA, BOB, CEM, DAN), start=state)
    assert opened(state).step is MaskedStep.OPEN
    assert [c.client_id for c in opened(state).contributions] == [ADA, BOB, CEM, DAN]
    assert transition(state, shut_out(EVE)).events == ()


def test_once_a_list_was_told_the_sum_stays_what_it_is() -> None:
    state = after(revokes(EVE), *does_step(ADA, BOB, CEM, DAN), start=at(MaskedStep.OPEN))
    assert state.phase is Phase.AGGREGATING
    assert EVE in [c.client_id for c in opened(state).contributions]
    assert not any(isinstance(event, RoundAbandoned) for event in transition(state, revokes(DAN)).events)
    assert any(isinstance(event, AdapterPublished) for event in transition(state, publishes()).events)


def test_an_answer_is_given_once() -> None:
    state = after(claims(ADA), answers(ADA), start=five())
    assert outcome(state, answers(ADA)) is Outcome.DUPLICATE
    with pytest.raises(UpdateConflict, match="the first one stays"):
        transition(state, answers(ADA, "other keys"))
    assert outcome(state, answers(ADA, number=9)) is Outcome.STALE
    evaluating = after(*does_step(*FIVE[:4]), publishes(), start=at(MaskedStep.OPEN, evaluate_every=1))
    assert opened(evaluating).kind is Kind.EVALUATE
    late = AnswerStep(EVE, 1, 1, 1, MaskedStep.OPEN, "opening by eve")
    assert outcome(evaluating, late) is Outcome.STALE
    with pytest.raises(UnknownTask, match="was never given"):
        transition(state, answers(BOB, lease_token=77))
    again = after(claims(BOB), claims(BOB), start=state)
    assert outcome(again, answers(BOB, lease_token=part(again, BOB).lease_token - 1)) is Outcome.SUPERSEDED


def test_an_update_in_the_clear_is_refused() -> None:
    state = after(claims(ADA), start=five())
    with pytest.raises(InvalidRequest, match="this federation masks them"):
        transition(state, uploads(ADA))
    with pytest.raises(UnknownTask, match="does not mask updates"):
        transition(after(claims(ADA), start=started()), answers(ADA))


def test_an_operator_closes_a_step_and_not_a_sum_that_cannot_be_opened() -> None:
    state = after(*does_step(ADA, BOB, CEM), start=five())
    closed = transition(state, CloseRound(1))
    assert isinstance(closed.events[0], StepOpened)
    sharing = after(*does_step(ADA, BOB), start=closed.state)
    with pytest.raises(InvalidRequest, match="once 3 of 3 sites have answered, and 2 have"):
        transition(sharing, CloseRound(1))
    assert transition(sharing, AbortRound(1)).state.last_abandoned == "aborted by the operator"
    assert not any(isinstance(event, RoundClosed) for event in closed.events)
