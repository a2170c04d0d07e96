"""Exchanges of head statistics in the state machine: who is asked, when an exchange ends, and that training goes on."""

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
    does_step,
    evicts,
    fails,
    founded,
    joins,
    lost,
    one_round,
    opened,
    outcome,
    publishes,
    returns,
    tick,
    trains,
    transition,
    uploads,
)

from raflora.common.errors import InvalidRequest
from raflora.coordinator.federation.explain import explain, explain_head
from raflora.coordinator.federation.requests import AbortRound, CloseRound, Join, Leave, Outcome, PublishHead, RollBack
from raflora.coordinator.federation.rounds import Kind
from raflora.coordinator.federation.schedule import Training
from raflora.coordinator.federation.state import Phase, State
from raflora.coordinator.federation.step import SumStatistics, pending
from raflora.coordinator.stores.event_codec import snapshot_of, state_of

DAN = "dan"
EVE = "eve"
FAY = "fay"
MASKED = {"masks_updates": True, "min_organisations": 3, "quorum": 3}


def offers(client_id: str, organisation: str = "") -> Join:
    join = joins(client_id)
    return replace(join, profile=replace(join.profile, sends_statistics=True, organisation=organisation))


def exchanging(*joining: Join, **rules: object) -> State:
    start = founded(**{"exchanges_statistics": True, "num_rounds": 9, **rules})
    return after(*(joining or map(offers, EVERYBODY)), start=start)


def sends(*client_ids: str) -> tuple[Act, ...]:
    return tuple(act for client_id in client_ids for act in trains(client_id))


def computes(state: State) -> PublishHead:
    number = opened(state).attempt
    return PublishHead(number, f"head-{number}", f"sum-{number}", missing_classes=2)


def with_head(**rules: object) -> State:
    """Round 1 is open, with a head from the statistics of ada, bob and cem."""
    steps = does_step() * 4 if rules.get("masks_updates") else sends(*EVERYBODY)
    return after(*steps, computes, start=exchanging(**rules))


def asked(state: State) -> tuple[str, ...]:
    return tuple(a.client_id for a in state.exchange.assignments) if state.exchange else ()


def is_training(state: State, number: int) -> bool:
    round = opened(state)
    return (round.kind, round.number, round.attempt, state.is_paused) == (Kind.TRAIN, number, 1, False)


def test_the_head_is_computed_before_round_1_and_then_frozen() -> None:
    state = exchanging(offers(CEM), joins(BOB), offers(ADA))
    assert explain(state, 0) == (
        "collecting head statistics before round 1: 0 of 2 sites, at most 100 s more; waiting for ada, cem"
    )
    assert state.takeable_by(BOB) is None

    state = after(*sends(CEM, ADA), start=state)
    assert pending(state) == (SumStatistics(0, 1, "adapter-0", opened(state).contributions),)
    state = after(computes, start=state)
    assert is_training(state, 1)
    assert state.history == ()
    assert explain_head(state) == (
        "computed from the statistics of 2 sites and frozen; 2 classes have no records; "
        "1 more trains with it but sent none"
    )

    [command] = pending(after(*sends(*EVERYBODY), start=state))
    assert (command.previous_digest, command.freezes_head) == ("head-1", True)


def test_without_an_offer_the_head_is_trained_and_nobody_is_ever_asked() -> None:
    state = exchanging(*map(joins, EVERYBODY))
    assert is_training(state, 1)
    assert (
        explain_head(state) == "trained with the adapter instead of computed, because no site offered head statistics"
    )
    state = after(offers(DAN), *one_round(), start=state)
    assert is_training(state, 2)
    assert not state.freezes_head


@pytest.mark.parametrize(
    "acts",
    [
        (tick(100),),
        (AbortRound(1),),
        (*sends(*EVERYBODY), AbortRound(0, "one class")),
        tuple(act for name in EVERYBODY for act in (claims(name), fails(name, "policy_refused: no"))),
    ],
)
def test_training_goes_on_when_the_first_exchange_gives_no_head(acts: tuple[Act, ...]) -> None:
    state = after(*acts, start=exchanging(max_attempts=1))
    assert is_training(state, 1)
    assert explain_head(state).startswith("trained with the adapter")


@pytest.mark.parametrize("end", [tick(100), CloseRound(1)])
def test_an_exchange_needs_no_quorum(end: Act) -> None:
    [command] = pending(after(*sends(ADA), end, start=exchanging()))
    assert [c.client_id for c in command.inputs] == [ADA]


def test_an_outage_of_all_sites_does_not_cost_the_head() -> None:
    assert asked(after(*map(lost, EVERYBODY), tick(50), start=exchanging())) == EVERYBODY


def test_a_late_joiner_is_asked_alone_and_the_published_adapter_keeps_its_digest() -> None:
    state = after(offers(DAN), *one_round(), start=with_head())
    assert asked(state) == (DAN,)
    state = after(*sends(DAN), start=state)
    assert pending(state) == (SumStatistics(0, 2, "adapter-1", opened(state).contributions, statistics_digest="sum-1"),)

    state = after(computes, start=state)
    assert is_training(state, 2)
    assert (state.adapter_digest, state.start_digest) == ("adapter-1", "head-2")
    assert {"adapter-1", "head-2", "sum-2"} <= state.required_blobs
    assert state_of(snapshot_of(state)) == state
    state = after(*one_round(*EVERYBODY, DAN), start=state)
    assert (state.start_digest, {"head-2", "sum-2"} & state.required_blobs) == ("adapter-2", {"sum-2"})


@pytest.mark.parametrize(("target", "is_outdated"), [(1, True), (2, False)])
def test_a_rollback_keeps_a_late_joiner_in_the_head(target: int, is_outdated: bool) -> None:
    late = offers(DAN), *one_round(), *sends(DAN), computes, *one_round(*EVERYBODY, DAN) * 2
    state = after(*late, RollBack(Training(1.0, "constant", 1.0, 0, 1.0, 1), target), start=with_head())
    if is_outdated:
        assert pending(state) == (SumStatistics(0, 3, "adapter-1", (), statistics_digest="sum-2"),)
        assert explain(state, 0.0)
        assert state_of(snapshot_of(state)) == state
        state = after(computes, start=state)
    assert (opened(state).kind, opened(state).number) == (Kind.TRAIN, 4)
    assert state.start_digest == ("head-3" if is_outdated else "adapter-2")


def test_statistics_count_once_even_after_leaving_and_joining_again() -> None:
    state = after(*sends(*EVERYBODY), Leave(ADA), offers(ADA), publishes(), start=with_head())
    assert is_training(state, 2)


def test_statistics_of_an_earlier_exchange_are_stale() -> None:
    state = after(offers(DAN), *one_round(), claims(DAN), start=with_head())
    assert outcome(state, uploads(DAN, attempt=1)) is Outcome.STALE
    assert outcome(state, PublishHead(1, "head", "sum", 0)) is Outcome.STALE


def test_a_lost_site_is_asked_three_times_and_one_that_declined_once() -> None:
    state = after(offers(DAN), offers(EVE), *one_round(), start=with_head())
    state = after(claims(EVE), fails(EVE, "policy_refused: no"), start=state)
    for number in (2, 3, 4):
        assert DAN in asked(state)
        assert (EVE in asked(state)) == (number == 2)
        state = after(lost(DAN), returns(DAN), start=state)
        assert is_training(state, number)
        state = after(*sends(*EVERYBODY), CloseRound(number), publishes(), start=state)
    assert is_training(state, 5)
    assert state.freezes_head


def test_a_stream_of_new_sites_cannot_keep_the_round_waiting() -> None:
    state = after(offers(DAN), *sends(*EVERYBODY), computes, start=exchanging())
    state = after(offers(EVE), *sends(DAN), computes, offers(FAY), *sends(EVE), computes, start=state)
    assert is_training(state, 1)


def test_the_time_of_an_exchange_is_no_stall() -> None:
    state = after(offers(DAN), *sends(*EVERYBODY), lost(CEM), publishes(), start=with_head(rejoin_seconds=60.0))
    assert is_training(after(*sends(DAN), At(30, computes), start=state), 2)


def test_a_site_that_comes_back_with_an_older_worker_is_not_waited_for() -> None:
    state = after(*sends(ADA, BOB), joins(CEM), start=exchanging())
    assert (state.phase, asked(state)) == (Phase.AGGREGATING, (ADA, BOB))


def test_the_statistics_of_an_evicted_site_are_not_summed_and_the_others_are_asked_again() -> None:
    state = after(*sends(*EVERYBODY), joins(DAN), evicts(CEM), start=exchanging())
    assert (asked(state), opened(state).attempt) == ((ADA, BOB), 2)


def test_secure_aggregation_takes_no_unmasked_statistics() -> None:
    with pytest.raises(InvalidRequest, match="not masked"):
        transition(after(claims(ADA), start=exchanging(**MASKED)), uploads(ADA))


def test_under_secure_aggregation_late_joiners_wait_until_they_are_enough_organizations() -> None:
    state = after(offers(DAN, "north"), offers(EVE, "north"), offers(FAY), start=with_head(**MASKED))
    state = after(*does_step() * 4, publishes(), start=state)
    assert is_training(state, 2)
    state = after(offers("gus"), *does_step(), CloseRound(2), *does_step() * 3, publishes(), start=state)
    assert asked(state) == (DAN, EVE, FAY, "gus")


def test_a_secure_sum_that_cannot_be_unmasked_is_given_up_and_never_repeated() -> None:
    late = (DAN, EVE, FAY)
    state = after(*map(offers, late), *does_step() * 4, publishes(), *does_step(*late) * 3, start=with_head(**MASKED))
    state = after(*does_step(DAN, EVE), lost(FAY), tick(99), start=state)
    assert asked(state) == late
    state = after(tick(100), returns(FAY), start=state)
    assert is_training(state, 2)
    assert explain_head(state).endswith("the latest exchange failed: only 2 of 3 sites completed the secure sum")
    assert is_training(after(*does_step(), CloseRound(2), *does_step() * 3, publishes(), start=state), 3)
