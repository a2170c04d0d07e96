"""The round after the last one, in which the sites generate answers with the best adapter and with the initial one."""

from raflora.common.reports.sums import ANSWER_SCORES
from raflora.coordinator.federation.events import RoundOpened
from raflora.coordinator.federation.state import Client, State
from raflora.coordinator.federation.transitions.audits import quantity_round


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
