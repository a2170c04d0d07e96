"""JSON encoding of events and snapshots, which must stay readable across restarts and versions.

Field names and event kinds can never change, and a new field needs a default. Unknown kinds and fields are rejected
with an error that names them.
"""

import json
from dataclasses import replace
from typing import Any, TypeVar, get_args

from pydantic import TypeAdapter, ValidationError

from raflora.common.errors import CorruptStore
from raflora.common.reports.sums import LEAKAGE
from raflora.coordinator.federation.events import Event, RoundOpened
from raflora.coordinator.federation.rounds import FIRST_REQUESTED_ATTEMPT, Kind, OpenRound, RoundRecord
from raflora.coordinator.federation.state import State
from raflora.coordinator.stores.entry import Entry

_Round = TypeVar("_Round", RoundOpened, OpenRound)

_KINDS: dict[str, TypeAdapter[Event]] = {kind.__name__: TypeAdapter(kind) for kind in get_args(Event)}
_STATE = TypeAdapter(State)
_RECORD = TypeAdapter(RoundRecord)
_NO_HISTORY = '"history":[]'
# Fields for features that earlier releases lack. They are omitted at their defaults, so that the journal of a
# federation without these features stays readable by those releases. Like the marker above, they cannot occur inside a
# string. None may end in a number, which a client's metric of that name could match.
_OMITTED_DEFAULTS = (
    ',"exchanges_statistics":false,"min_organisations":0',
    ',"sends_statistics":false,"organisation":""',
    ',"head":null',
    ',"has_momentum":false',
    ',"counts":""',
    ',"counts_status":""',
    ',"is_copy":false',
    ',"pooled":[]',
    ',"copies":[]',
    ',"sums":{}',
    ',"sums_reports":false',
    ',"is_summed":false',
    ',"secure":null',
    ',"withheld":""',
    ',"summed_data":null',
    ',"data":null',
    ',"preprocessing":null',
    ',"changed_preprocessing":false',
    ',"replaces_windows":false',
    ',"processor_options":""',
    ',"enable_thinking":false',
    ',"has_options":false',
    ',"prompt_parts":""',
    ',"fallback_metric":""',
    ',"metric_name":""',  # of a gain
    ',"further":{}',
    ',"first_round_seconds":0.0,"continues_schedule":false',
    ',"is_warm":false',
    ',"recovery":null',
    ',"training":null',
    ',"is_discarded":false',
    ',"changes":[]',
    ',"initial":null',
    ',"oldest_target":null',
    ',"invited":null',
    ',"is_outdated":false',  # of a head
    ',"other_members":[]',
    ',"caps_rare_ranks":false',
    ',"accepted_members":[]',
    ',"epsilon":null,"head_queries":[]',
    ',"shares_noise":false',
    ',"answered":[]',
    ',"pauses":false',
    ',"wants_audit":false,"audits":[],"retrainings":[]',
    ',"retraining":null',
    ',"unit":""',
    ',"group_by":""',
    ',"confirmation":""',
    ',"confirms":false',
    ',"claim":null',
    ',"claims":{}',
    ',"has_data_bases":false',
    ',"partial":null',
    ',"rounds_covered":null',
    ',"timing":null',
    ',"planning":null',
    ',"passes":null',
    ',"is_planned":false',
    ',"is_below_block":false',
    ',"skips_small_sites":false',
    ',"min_records":null',
    ',"few_records":null',
    ',"max_passes":null',
    ',"trains_until_learned":false',
    ',"second_metric":""',
    ',"has_few_records":false',
    ',"cooled_rounds":0',
    ',"min_round_examples":null',
    ',"batched_examples":null',
    ',"finish_at":null',
    ',"has_other_sites":false',
    ',"has_new_records":false',
    ',"test_version":null',
    ',"by_site":{}',
    ',"scores_answers":false',
    ',"scorings":[]',
    ',"replica":null',
    ',"retention":null',
    ',"change_bounds":[]',
    ',"quantity":""',
    f',"quantity":"{LEAKAGE}"',  # see `_with_quantity`
)


def entry_of(event: Event, sequence: int, at: float) -> Entry:
    """Encode an event as a journal entry."""
    kind = type(event).__name__
    return Entry(sequence, at, kind, _without_defaults(_KINDS[kind].dump_json(event)))


def event_of(entry: Entry) -> Event:
    """Decode a journal entry. Raises CorruptStore if its kind is unknown or its body does not match the kind."""
    kind = _KINDS.get(entry.kind)
    if kind is None:
        raise CorruptStore(
            f"journal entry {entry.sequence}: unknown event {entry.kind!r}; run the newer version that wrote it"
        )
    try:
        event = kind.validate_json(entry.body)
    except ValidationError as error:
        raise CorruptStore(f"journal entry {entry.sequence}: not a {entry.kind} {_describe_mismatch(error)}") from None
    _check_round_trip(entry.body, _without_defaults(kind.dump_json(event)), f"journal entry {entry.sequence}")
    return _with_quantity(event) if isinstance(event, RoundOpened) else event


def snapshot_of(state: State) -> str:
    """Encode the whole state, one round at a time so that other threads can run in between."""
    frame = _without_defaults(_STATE.dump_json(replace(state, history=())))
    # This marker cannot occur inside a JSON string, where its quotes would be escaped.
    before, after = frame.split(_NO_HISTORY)
    history = ",".join(_without_defaults(_RECORD.dump_json(record)) for record in state.history)
    return f'{before}"history":[{history}]{after}'


def state_of(snapshot: str) -> State:
    """Decode a snapshot. Raises CorruptStore if this version cannot read it."""
    try:
        state = _STATE.validate_json(snapshot)
    except ValidationError as error:
        raise CorruptStore(f"journal snapshot: not a state {_describe_mismatch(error)}") from None
    _check_round_trip(snapshot, snapshot_of(state), "journal snapshot")
    return state if state.open is None else replace(state, open=_with_quantity(state.open))


def may_lack_claims(state: State) -> bool:
    """Return whether a snapshot may come from a release that kept only each client's latest privacy claim."""
    assignments = state.open.assignments if state.open else ()
    has_any = any(record.claims for record in state.history) or any(each.claim for each in assignments)
    has_any = has_any or bool(state.head and state.head.claims)
    return not has_any and any(client.profile.privacy for client in state.clients.values())


def _with_quantity(opened: _Round) -> _Round:
    """Restore the quantity of a leakage test, whose stored form has only the attempt number."""
    is_leakage_test = opened.kind is Kind.EVALUATE and opened.attempt >= FIRST_REQUESTED_ATTEMPT and not opened.quantity
    return replace(opened, quantity=LEAKAGE) if is_leakage_test else opened


def _without_defaults(content: bytes) -> str:
    text = content.decode()
    for default in _OMITTED_DEFAULTS:
        text = text.replace(default, "")
    return text


def _describe_mismatch(error: ValidationError) -> str:
    """Describe a validation error. The checksum was correct, so another version must have written the data."""
    first = error.errors(include_url=False)[0]
    where = ".".join(map(str, first["loc"]))
    return f"that this version can read ({where}: {first['msg']}); run the newer version that wrote it"


def _check_round_trip(found: str, understood: str, where: str) -> None:
    # Data written by this version round-trips exactly. Comparing every field would dominate a large federation's start.
    if found != understood:
        _refuse_unknown(json.loads(found), json.loads(understood), where)


def _refuse_unknown(found: Any, understood: Any, where: str) -> None:
    """Raise CorruptStore for a field that this version would drop, since a newer version relies on it."""
    if isinstance(found, dict):
        for name, value in found.items():
            if name not in understood:
                raise CorruptStore(f"{where}: unknown field {name!r}; run the newer version that wrote it")
            _refuse_unknown(value, understood[name], where)
    elif isinstance(found, list):
        for value, kept in zip(found, understood, strict=True):
            _refuse_unknown(value, kept, where)
