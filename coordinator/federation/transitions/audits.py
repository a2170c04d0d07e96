"""The rounds in which the sites examine an adapter once training has finished or is paused.

One is a leakage test of the global adapter. In the other, they generate answers with the best and the initial adapter.
"""

from collections.abc import Iterable, Sequence

from raflora.common.errors import InvalidRequest
from raflora.common.modes import Protection
from raflora.common.reports.sums import ANSWER_SCORES, LEAKAGE
from raflora.coordinator.federation.events import AuditRequested, RoundOpened
from raflora.coordinator.federation.ranks import cohort_of
from raflora.coordinator.federation.requests import NOTHING, Decision, Outcome, RequestAudit
from raflora.coordinator.federation.rounds import FIRST_REQUESTED_ATTEMPT, Kind
from raflora.coordinator.federation.state import Client, Phase, State


def request_audit(state: State, request: RequestAudit, now: float) -> Decision:
    """Note the request. If the test can open at once, it also waits for the sites whose workers have exited."""
    rules = state.known_rules
    is_private = rules.protection is Protection.PRIVATE
    if is_private or (rules.masks_updates and not rules.sums_reports):
        why = "would spend the sites' privacy budgets" if is_private else "need aggregation.secure_reports"
        raise InvalidRequest(f"histograms of training records {why}; each site can run `raflora audit` by itself")
    has_result = _is_idle(state) and any(audit.round == state.adapter_round for audit in state.audits)
    if state.is_audit_pending or (has_result and not request.again):
        return NOTHING
    sites = (client for _, client in sorted(state.clients.items()) if not client.is_shut_out)
    return Outcome.ACCEPTED, (_opened(state, sites, now) if _is_idle(state) else AuditRequested(),)


def due_audit(state: State, now: float) -> RoundOpened | None:
    """Return the event that opens a requested test, if it can open."""
    return _opened(state, state.active_clients, now) if state.wants_audit and _is_idle(state) else None


def quantity_round(state: State, quantity: str, sites: Sequence[Client], now: float) -> RoundOpened:
    """Return the event that opens a round in which these sites compute only this quantity."""
    rules = state.known_rules
    attempt = FIRST_REQUESTED_ATTEMPT + len(state.audits) + len(state.scorings)
    deadline = now + rules.round_deadline_seconds
    return RoundOpened(Kind.EVALUATE, state.round, attempt, now, deadline, cohort_of(rules, sites), quantity)


def due_scoring(state: State, now: float) -> RoundOpened | None:
    """Return the event that opens a finished federation's scoring. One without a result recurs after more rounds."""
    earlier = (each for each in state.scorings if each.round == state.result_round)
    if not state.result_round or any(each.sums or each.after_round == state.round for each in earlier):
        return None
    sites = [client for client in state.active_clients if is_scorer(state, client)]
    return quantity_round(state, ANSWER_SCORES, sites, now) if sites else None


def is_scorer(state: State, client: Client) -> bool:
    """Return whether a client has offered answer scores, and is among those whose results select the best adapter."""
    rules = state.known_rules
    profile = client.profile
    return rules.scores_answers and profile.scores_answers and profile.evaluates_only == rules.stopping.is_central


def _is_idle(state: State) -> bool:
    return state.open is None and state.adapter_round > 0 and (state.phase is Phase.FINISHED or state.is_paused)


def _opened(state: State, sites: Iterable[Client], now: float) -> RoundOpened:
    return quantity_round(state, LEAKAGE, [client for client in sites if client.rounds_contributed], now)
