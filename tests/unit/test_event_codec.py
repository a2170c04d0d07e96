"""A snapshot is serialized in pieces, and equals the state serialized in one pass."""

from dataclasses import replace

from pydantic import TypeAdapter
from rounds import ADA, after, claims, one_round, started, uploads

from raflora.coordinator.federation.evolve import evolve
from raflora.coordinator.federation.state import State
from raflora.coordinator.stores.entry import Entry
from raflora.coordinator.stores.event_codec import entry_of, event_of, snapshot_of, state_of

WHOLE = TypeAdapter(State)


def test_a_snapshot_equals_the_state_serialized_in_one_pass() -> None:
    one_open = after(*one_round(), claims(ADA), uploads(ADA), start=started(num_rounds=3))
    for state in (State(), started(), one_open, after(*one_round(), start=one_open)):
        assert snapshot_of(state) == WHOLE.dump_json(state).decode()
        assert state_of(snapshot_of(state)) == state


def test_client_text_cannot_be_mistaken_for_the_history_field() -> None:
    state = started()
    said = {c: replace(client, last_failure='"history":[]') for c, client in state.clients.items()}
    liar = replace(state, clients={**said, "history": said[ADA]}, pause_reason='"history":[]')
    assert snapshot_of(liar) == WHOLE.dump_json(liar).decode()
    assert state_of(snapshot_of(liar)) == liar


def test_cached_cohort_values_are_not_serialized() -> None:
    state = after(claims(ADA), uploads(ADA), start=started())
    assert state.open is not None
    before = snapshot_of(state_of(snapshot_of(state)))
    assert (state.open.tally.done, len(state.open.contributions), len(state.active_clients)) == (1, 1, 3)
    assert snapshot_of(state) == before


def test_a_leakage_test_stored_by_0_5_0_is_read_with_its_quantity() -> None:
    body = '{"kind":"evaluate","number":1,"attempt":1000001,"opened_at":0.0,"deadline_at":9.0,"cohort":[["ada",4]]}'
    entry = Entry(1, 0.0, "RoundOpened", body)
    event = event_of(entry)
    assert event.quantity == "leakage"
    assert event_of(entry_of(event, 1, 0.0)) == event

    state = evolve(after(*one_round(), start=started()), event)
    assert ',"quantity":"leakage"' in snapshot_of(state)
    assert state_of(snapshot_of(state).replace(',"quantity":"leakage"', "")) == state

    other = replace(event, quantity="other")
    assert event_of(entry_of(other, 1, 0.0)) == other
