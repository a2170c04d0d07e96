"""A site that holds a secure federation's rank down is told and named, and the trained rank is shown."""

from dataclasses import replace

from plans import config_of
from rounds import ADA, BOB, CEM, after, founded, joins, one_round

from raflora.coordinator.federation.state import State
from raflora.coordinator.watching.held_rank import held_rank, holder_warning, lowered_rank
from raflora.coordinator.watching.summary import summary_of
from raflora.coordinator.watching.verdict import verdict_of


def federation(*, is_secure: bool = True, **ranks: int) -> State:
    start = founded(min_clients=len(ranks), caps_rare_ranks=is_secure, min_organisations=3, num_rounds=1)
    return after(*(joins(name, max_rank=rank) for name, rank in ranks.items()), start=start)


def with_rank(state: State, name: str, rank: int) -> State:
    return state.with_client(replace(state.clients[name], rank=rank))


def test_the_summary_names_the_site_during_a_round_and_after_the_last_one() -> None:
    running = federation(ada=2, bob=8, cem=4)
    for state in (running, after(*one_round(), start=running)):
        assert summary_of(state, config_of(), verdict_of(state, 0.1)).quality.details[-1] == (
            "Secure aggregation limits training to rank 2, the rank of ada; others could train up to 8."
        )
        assert [lowered_rank(state, state.clients[name]) for name in (ADA, BOB, CEM)] == [None, 2, 2]


def test_only_the_site_at_the_shared_rank_is_warned_and_learns_no_name() -> None:
    state = federation(ada=2, bob=4, cem=8, dan=8)
    warning = holder_warning(state, BOB)
    assert warning.startswith("2 other sites could train up to rank 8")
    assert "set a higher `rank`" in warning
    assert CEM not in warning
    assert [holder_warning(state, name) for name in (ADA, CEM, "dan")] == ["", "", ""]


def test_a_site_that_was_granted_less_than_it_offered_is_sent_to_the_operator() -> None:
    state = federation(ada=2, bob=8, cem=8)
    state = state.with_client(replace(state.clients[ADA], profile=replace(state.clients[ADA].profile, max_rank=8)))
    assert "`raflora set-rank`" in holder_warning(state, ADA)


def test_no_site_is_named_if_every_site_trains_its_rank() -> None:
    assert held_rank(federation(ada=2, bob=8, cem=8, dan=8)) is None
    assert held_rank(federation(ada=2, bob=8, cem=8, is_secure=False)) is None


def test_a_site_is_no_longer_named_once_enough_others_have_a_higher_rank() -> None:
    assert held_rank(with_rank(federation(ada=2, bob=2, cem=8, dan=8), BOB, 8)) is None
