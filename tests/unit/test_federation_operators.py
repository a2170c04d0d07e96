"""Operator commands, and the federation's one-sentence status."""

from dataclasses import replace

import pytest
from rounds import (
    ADA,
    BOB,
    CEM,
    EVERYBODY,
    Act,
    At,
    after,
    claims,
    evaluates,
    evicts,
    fails,
    founded,
    joins,
    lost,
    one_round,
    opened,
    outcome,
    part,
    publishes,
    started,
    tick,
    trains,
    transition,
)

from raflora.common.errors import InvalidRequest, StaleRound
from raflora.coordinator.federation.explain import explain
from raflora.coordinator.federation.requests import (
    AbortRound,
    ChangeRules,
    CloseRound,
    Leave,
    Outcome,
    Pause,
    Resume,
    SetRank,
)
from raflora.coordinator.federation.rounds import Kind
from raflora.coordinator.federation.state import Phase, State
from raflora.coordinator.federation.step import pending


def test_a_paused_federation_finishes_its_round_and_opens_no_other() -> None:
    state = after(Pause(), *one_round(), start=started())
    assert (state.round, state.open) == (1, None)
    assert opened(after(Resume(), start=state)).number == 2


def test_pausing_and_resuming_twice_are_duplicates() -> None:
    state = after(Pause(), start=started())
    assert outcome(state, Pause()) is Outcome.DUPLICATE
    assert outcome(after(Resume(), start=state), Resume()) is Outcome.DUPLICATE


def test_a_paused_federation_evaluates_when_it_resumes() -> None:
    state = after(Pause(), *one_round(), start=started(evaluate_every=1))
    assert state.open is None
    assert opened(after(Resume(), start=state)).kind is Kind.EVALUATE


def test_a_pause_persists_after_an_abandoned_round() -> None:
    state = after(Pause(), tick(100.0), tick(200.0), start=started())
    assert (state.open, state.is_paused, state.pause_reason) == (None, True, "")


def test_closing_aggregates_the_received_updates_even_below_the_quorum() -> None:
    state = after(*trains(ADA), CloseRound(1), start=started())
    assert [c.client_id for c in pending(state)[0].inputs] == [ADA]


def test_a_round_without_updates_cannot_be_closed() -> None:
    with pytest.raises(InvalidRequest, match="abort it instead"):
        transition(started(), CloseRound(1))


def test_closing_or_aborting_an_evaluation_ends_it() -> None:
    state = after(*one_round(), claims(ADA), evaluates(ADA), start=started(evaluate_every=1))
    for request in (CloseRound(1), AbortRound(1)):
        ended = after(request, start=state)
        assert len(ended.history[0].evaluations) == 1
        assert (opened(ended).kind, opened(ended).number) == (Kind.TRAIN, 2)


def test_aborting_throws_the_updates_away_and_opens_another_attempt() -> None:
    state = after(*trains(ADA), AbortRound(1), start=started())
    assert (opened(state).attempt, opened(state).contributions) == (2, ())


def test_aborting_works_while_aggregating() -> None:
    state = after(*(act for c in EVERYBODY for act in trains(c)), AbortRound(1), start=started())
    assert (state.phase, opened(state).attempt, pending(state)) == (Phase.TRAINING, 2, ())


def test_the_last_attempt_that_is_aborted_pauses_with_its_reason() -> None:
    state = after(AbortRound(1, "the aggregation failed: disk full"), start=started(max_attempts=1))
    assert (state.is_paused, state.pause_reason) == (True, "the aggregation failed: disk full")


@pytest.mark.parametrize("request_", [CloseRound(2), AbortRound(2), CloseRound(0)])
def test_only_the_open_round_can_be_closed_or_aborted(request_: CloseRound | AbortRound) -> None:
    with pytest.raises(StaleRound, match=f"round {request_.number} is not open; currently open: round 1"):
        transition(started(), request_)
    with pytest.raises(StaleRound, match="currently open: none"):
        transition(founded(), request_)


def test_a_closed_round_cannot_be_closed_again() -> None:
    state = after(*(act for c in EVERYBODY for act in trains(c)), start=started())
    with pytest.raises(StaleRound, match="already closed"):
        transition(state, CloseRound(1))


def test_evicting_twice_is_a_duplicate() -> None:
    assert outcome(after(evicts(ADA), start=started()), evicts(ADA)) is Outcome.DUPLICATE


def test_a_rank_that_is_set_counts_from_the_next_round_on() -> None:
    state = after(SetRank(CEM, 3), start=started())
    assert part(state, CEM).rank == 8
    assert part(after(*one_round(), start=state), CEM).rank == 3


# ---------------------------------------------------------------- status sentence

TRAINED = tuple(act for c in EVERYBODY for act in trains(c))


@pytest.mark.parametrize(
    ("story", "sentence"),
    [
        ((), "0 of 3 updates, quorum 2, deadline in 100 s; waiting for ada, bob, cem"),
        ((*trains(BOB), tick(58.0)), "1 of 3 updates, quorum 2, deadline in 42 s; waiting for ada, cem"),
        (
            (*trains(ADA), claims(BOB), fails(BOB), claims(BOB), fails(BOB), lost(CEM)),
            "1 of 3 updates, quorum 2, deadline in 100 s; lost or failed: bob, cem",
        ),
        ((tick(100.0),), "0 of 3 updates, quorum 2, deadline in 100 s (extended); waiting for ada, bob, cem"),
        (
            (Pause(), *trains(ADA), *trains(BOB)),
            "2 of 3 updates, quorum 2, deadline in 100 s; waiting for cem; paused after this round",
        ),
        (TRAINED, "round 1 is closed with 3 updates; aggregating"),
        ((Pause(), *TRAINED, publishes()), "paused before round 2; run `raflora resume` to continue"),
        (
            (Leave(ADA), AbortRound(1)),
            "waiting for clients: 2 of 3 are active; round 1 was abandoned: aborted by the operator",
        ),
        ((*one_round(), *one_round()), "finished: 2 of 2 rounds are published"),
    ],
)
def test_the_sentence_says_what_is_waited_for(story: tuple[Act | At, ...], sentence: str) -> None:
    seconds = max([act.seconds for act in story if isinstance(act, At)], default=0.0)
    assert explain(after(*story, start=started()), seconds) == sentence


def test_a_distant_deadline_is_shown_in_minutes() -> None:
    assert "deadline in 57 min;" in explain(started(round_deadline_seconds=3422.0), 0.0)


def test_an_evaluation_is_explained_too() -> None:
    state = after(*one_round(), claims(ADA), evaluates(ADA), start=started(evaluate_every=1))
    assert explain(state, 10.0) == "evaluating round 1: 1 of 3 clients, at most 90 s more; waiting for bob, cem"


def test_a_pause_before_the_last_evaluation_does_not_name_a_round_that_will_never_be() -> None:
    state = after(Pause(), *one_round(), start=started(num_rounds=1, evaluate_every=1))
    assert explain(state, 0.0) == "paused before the evaluation of round 1; run `raflora resume` to continue"


def test_an_automatic_pause_gives_its_reason() -> None:
    state = after(*(tick(100.0 * i) for i in range(1, 3)), start=started(max_attempts=1))
    assert explain(state, 200.0) == (
        "paused before round 1 because only 0 of 2 updates after the deadline was extended once; "
        "run `raflora resume` to continue"
    )


def test_a_large_cohort_is_named_by_its_first_three() -> None:
    state = after(*(joins(f"w{i}") for i in range(5)), start=founded(min_clients=5))
    assert explain(state, 0.0).endswith("waiting for w0, w1, w2 and 2 more")


def test_an_uninitialized_federation_waits_for_a_spec() -> None:
    assert explain(State(), 0.0) == "waiting for the first worker to report the adapted layers"


def test_changed_rules_apply_from_the_restart() -> None:
    state = after(Leave(ADA), AbortRound(1), start=started())
    assert state.open is None
    smaller = replace(state.known_rules, min_clients=2, quorum=2)
    state = after(ChangeRules(smaller), start=state)
    assert [a.client_id for a in opened(state).assignments] == [BOB, CEM]
    assert outcome(state, ChangeRules(smaller)) is Outcome.DUPLICATE
