"""JSON encoding of events and snapshots, which must stay readable across restarts and versions.

A field changes its name only through migrate.py, and a new one needs a default. Unknown kinds and fields are rejected
with an error that names them.
"""

from dataclasses import replace
from typing import get_args

from pydantic import TypeAdapter, ValidationError

from raflora.common.errors import CorruptStore
from raflora.coordinator import migrate
from raflora.coordinator.federation.events import Event
from raflora.coordinator.federation.rounds import RoundRecord
from raflora.coordinator.federation.state import State
from raflora.coordinator.stores.entry import Entry

_KINDS: dict[str, TypeAdapter[Event]] = {kind.__name__: TypeAdapter(kind) for kind in get_args(Event)}
_STATE = TypeAdapter(State)
_RECORD = TypeAdapter(RoundRecord)
_NO_HISTORY = '"history":[]'


def entry_of(event: Event, sequence: int, at: float) -> Entry:
    """Encode an event as a journal entry."""
    kind = type(event).__name__
    return Entry(sequence, at, kind, _KINDS[kind].dump_json(event).decode())


def event_of(entry: Entry) -> Event:
    """Decode a journal entry. Raises CorruptStore if its kind is unknown or its body does not match the kind."""
    kind = _KINDS.get(entry.kind)
    if kind is None:
        raise CorruptStore(
            f"journal entry {entry.sequence}: unknown event {entry.kind!r}; run the newer version that wrote it"
        )
    try:
        event = kind.validate_json(migrate.current_json(entry.body), extra="forbid")
    except ValidationError as error:
        raise CorruptStore(f"journal entry {entry.sequence}: {_describe_mismatch(error, entry.kind)}") from None
    return migrate.current_event(event)


def snapshot_of(state: State) -> str:
    """Encode the whole state, one round at a time so that other threads can run in between."""
    frame = _STATE.dump_json(replace(state, history=())).decode()
    # This marker cannot occur inside a JSON string, where its quotes would be escaped.
    before, after = frame.split(_NO_HISTORY)
    history = ",".join(_RECORD.dump_json(record).decode() for record in state.history)
    return f'{before}"history":[{history}]{after}'


def state_of(snapshot: str) -> State:
    """Decode a snapshot. Raises CorruptStore if this version cannot read it."""
    try:
        state = _STATE.validate_json(migrate.current_json(snapshot), extra="forbid")
    except ValidationError as error:
        raise CorruptStore(f"journal snapshot: {_describe_mismatch(error, 'state')}") from None
    return migrate.current_state(state)


def _describe_mismatch(error: ValidationError, kind: str) -> str:
    """Describe a validation error. The checksum was correct, so another version must have written the data."""
    first = error.errors(include_url=False)[0]
    if first["type"] == "unexpected_keyword_argument":
        problem = f"unknown field {first['loc'][-1]!r}"
    else:
        problem = f"not a {kind} that this version can read ({'.'.join(map(str, first['loc']))}: {first['msg']})"
    return f"{problem}; run the newer version that wrote it"
