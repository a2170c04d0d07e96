"""Rebuilds a federation's state from its journal."""

from typing import NamedTuple

from raflora.coordinator.federation.evolve import evolve
from raflora.coordinator.federation.state import State
from raflora.coordinator.migrate import may_lack_claims
from raflora.coordinator.stores.event_codec import event_of, state_of
from raflora.coordinator.stores.journal import Journal


class Replayed(NamedTuple):
    """The state, sequence number and time at the end of a journal."""

    state: State
    sequence: int
    at: float  # federation time


def replay(federation: str, journal: Journal) -> Replayed:
    """Replay the journal from its latest snapshot. Raises CorruptStore if the journal is damaged.

    This takes seconds for a long federation with thousands of clients, so it runs only once at startup.
    """
    state = State()
    sequence = 0
    at = 0.0
    snapshot = journal.latest_snapshot(federation)
    if snapshot is not None and not may_lack_claims(stored := state_of(snapshot[1])):
        sequence = snapshot[0]
        state = stored
    for entry in journal.read(federation, after=max(0, sequence - 1)):
        at = entry.at
        if entry.sequence > sequence:
            state = evolve(state, event_of(entry))
            sequence = entry.sequence
    return Replayed(state, sequence, at)
