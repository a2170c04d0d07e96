"""The rule that a secure sum after a rollback has the members of the discarded sum from the same adapter.

The difference between two such sums says something about a site that is in only one of them. Other members therefore
pause the federation before anything is unmasked, and resuming it accepts exactly those members.
"""

from dataclasses import replace

from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.common.text.formatting import first_few
from raflora.coordinator.federation.events import RoundAbandoned
from raflora.coordinator.federation.ranks import cohort_of, select_cohort
from raflora.coordinator.federation.rounds import Cohort
from raflora.coordinator.federation.small_sites import due_clients
from raflora.coordinator.federation.state import State
from raflora.coordinator.federation.transitions.divergence import has_divergent_site

_SHOWN = 5  # sites named in the reason


def next_cohort(state: State) -> Cohort:
    """Return the next round's clients: those of the discarded sum if enough of them are active, or else a sample."""
    earlier = dict(_discarded_members(state))
    cohort = cohort_of(state.known_rules, [c for c in state.training_clients if c.client_id in earlier])
    if earlier and len(cohort) >= min(len(earlier), state.known_rules.min_clients):
        return cohort
    return select_cohort(state.known_rules, due_clients(state), state.round + 1, state.attempt + 1)


def pause_for_other_members(state: State) -> RoundAbandoned | None:
    """Return the event that ends the open round if its sum would have other members than the discarded one."""
    opened = state.open_training
    earlier = _discarded_members(state)
    if opened is None or not earlier:
        return None
    if opened.step is MaskedStep.WORK and has_divergent_site(state, opened):
        return None  # the other sites have yet to show whether training has diverged, and the next step checks again
    members = tuple((a.client_id, a.rank) for a in opened.assignments if a.update or not a.is_failed)
    if not members or members in (earlier, state.accepted_members):
        return None
    names = {client_id for client_id, _ in set(members) ^ set(earlier)}
    reason = (
        f"round {opened.number} would take a second secure sum from the adapter of round {state.adapter_round}, and "
        f"the two would reveal something about {first_few(sorted(names), _SHOWN)}, in which they differ. "
        f"{_advice(state, members, earlier)}"
    )
    return RoundAbandoned(reason, is_pausing=True, other_members=members)


def _advice(state: State, members: Cohort, earlier: Cohort) -> str:
    """Say what the operator can do about the difference. A site that was shut out is not to be brought back."""
    missing = dict(earlier).keys() - dict(members).keys()
    removed = {name for name in missing if name in state.clients and state.clients[name].is_shut_out}
    if not removed:
        return "Restore those sites and ranks before `raflora resume`; resuming without them accepts this"
    wait = f"Wait for {first_few(sorted(missing - removed), _SHOWN)} to return. " if missing - removed else ""
    return (
        f"{wait}No sum without {first_few(sorted(removed), _SHOWN)} can avoid this, and only the coordinator's "
        "operator could compare the two. Tell whoever was removed; resuming accepts this"
    )


def _discarded_members(state: State) -> Cohort:
    """Return the members of the latest published secure sum that started from the global adapter, if there is one."""
    if not state.known_rules.masks_updates or not state.changes or state.changes[-1].after_round < state.round:
        return ()
    start = state.adapter_round
    record = next((each for each in reversed(state.history) if state.start_of(each.number) == start), None)
    members = tuple((each.client_id, each.rank) for each in record.contributions) if record else ()
    if not state.known_rules.caps_rare_ranks or any(name not in state.clients for name, _ in members):
        return members
    # After a dropout, the highest ranks stayed masked, so a sum without them repeats all that was unmasked.
    return cohort_of(state.known_rules, [replace(state.clients[name], rank=rank) for name, rank in members])
