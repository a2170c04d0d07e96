"""After too few clients were active, the next round waits a limited time for the last round's participants."""

from dataclasses import replace

from rounds import ADA, BOB, CEM, EVERYBODY, At, after, joins, lost, opened, publishes, started, tick, trains

from raflora.coordinator.federation.explain import explain
from raflora.coordinator.federation.requests import ChangeRules, Leave, Pause, Resume
from raflora.coordinator.federation.state import State
from raflora.coordinator.federation.transitions.due import next_deadline


def trained(rejoin_seconds: float = 60.0) -> State:
    """Ada, Bob and Cem have trained; from now on two are enough for a round."""
    state = after(*(act for client_id in EVERYBODY for act in trains(client_id)), start=started(num_rounds=5))
    return after(ChangeRules(replace(state.known_rules, min_clients=2, rejoin_seconds=rejoin_seconds)), start=state)


def deserted(rejoin_seconds: float = 60.0) -> State:
    """Return a state in which round 1 is published and every client has left."""
    return after(*map(Leave, EVERYBODY), At(10.0, publishes()), start=trained(rejoin_seconds))


def cohort(state: State) -> list[str]:
    return [assignment.client_id for assignment in opened(state).assignments]


def test_enough_clients_wait_for_the_one_who_is_still_missing() -> None:
    state = after(At(100.0, joins(BOB)), At(110.0, joins(CEM)), start=deserted())
    assert state.open is None
    assert next_deadline(state) == 170.0
    assert explain(state, 128.0) == "waiting up to 42 s for ada from the last round; 2 are active"
    assert cohort(after(At(120.0, joins(ADA)), start=state)) == [ADA, BOB, CEM]


def test_the_wait_is_bounded_and_comes_once() -> None:
    state = after(At(100.0, joins(BOB)), At(110.0, joins(CEM)), tick(169.9), start=deserted())
    assert state.open is None
    state = after(tick(170.0), start=state)
    assert cohort(state) == [BOB, CEM]
    state = after(At(180.0, Leave(BOB)), At(181.0, joins(BOB)), start=state)
    assert cohort(state) == [BOB, CEM], "rejoining does not change an open round"


def test_another_standstill_restarts_the_wait() -> None:
    state = after(At(100.0, joins(BOB)), At(110.0, joins(CEM)), At(120.0, Leave(BOB)), start=deserted())
    assert next_deadline(state) is None, "nothing is due while too few are active"
    assert explain(state, 120.0) == "waiting for clients: 1 of 2 are active"
    state = after(At(500.0, joins(BOB)), start=state)
    assert next_deadline(state) == 560.0
    assert cohort(after(tick(560.0), start=state)) == [BOB, CEM]


def test_a_round_that_can_open_at_once_waits_for_nobody() -> None:
    assert cohort(after(lost(ADA), At(10.0, publishes()), start=trained())) == [BOB, CEM]


def test_a_pause_suspends_the_wait_and_zero_disables_it() -> None:
    state = after(At(100.0, joins(BOB)), At(110.0, joins(CEM)), At(111.0, Pause()), start=deserted())
    assert next_deadline(state) is None
    assert cohort(after(At(400.0, Resume()), start=state)) == [BOB, CEM]
    assert cohort(after(At(100.0, joins(BOB)), At(110.0, joins(CEM)), start=deserted(rejoin_seconds=0.0))) == [BOB, CEM]
