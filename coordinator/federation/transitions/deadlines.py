"""How long a round waits for a site that is making progress, and when a site must upload what it has.

Progress is reported in heartbeats and is not journaled. Only the deadline that follows from it is.
"""

from collections.abc import Callable, Iterable
from math import inf

from raflora.common.recipe.partial_training import CHECKPOINT_SECONDS
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.coordinator.federation.events import DeadlineMoved, EndSet
from raflora.coordinator.federation.rounds import Assignment, Kind, OpenRound
from raflora.coordinator.federation.state import Membership, State
from raflora.coordinator.federation.workload import evaluation_seconds_left

type ProgressTimes = Callable[[str], float]  # when a client last made progress, on the federation's clock

_SAMPLE_SHARE = 0.01  # of the time for all rounds, for one evaluation
_MOST_OVERHEAD = 0.5  # of a round's time; a single slow evaluation must not leave the next round without training


def no_progress(_client_id: str) -> float:
    """Stand for `ProgressTimes` where no client reports any."""
    return -inf


def moved_deadline(
    state: State, opened: OpenRound, awaited: Iterable[Assignment], now: float, progress_at: ProgressTimes
) -> DeadlineMoved | None:
    """Return the later deadline of a round that is overdue while an awaited client is still making progress."""
    rules = state.known_rules
    if now < opened.deadline_at or not rules.max_wait_seconds:
        return None
    latest = max((max(opened.opened_at, progress_at(each.client_id)) for each in awaited), default=-inf)
    patience = max(rules.round_deadline_seconds, rules.lease_ttl_seconds)  # the latter spans several heartbeats
    deadline = min(latest + patience, _last_deadline(state, opened))
    return DeadlineMoved(deadline) if deadline > now else None


def may_resume(state: State, opened: OpenRound, assignment: Assignment) -> bool:
    """Return whether a round waits for a lost client's restart.

    It does if the client has a checkpoint, or if many short rounds would pass meanwhile and the time is not limited.
    """
    client = state.clients[assignment.client_id]
    if client.membership is not Membership.LOST or not state.known_rules.max_wait_seconds:
        return False
    rules = state.known_rules
    is_resumable = opened.kind is not Kind.EVALUATE or bool(rules.epsilon)
    is_working = opened.step is MaskedStep.WORK and assignment.lease_token > 0
    has_checkpoint = is_resumable and is_working and (client.heard_at or 0.0) >= opened.opened_at + CHECKPOINT_SECONDS
    is_short = opened.training is not None and bool(opened.training.passes) and opened.training.local_epochs < 1
    return has_checkpoint or (is_short and opened.step is MaskedStep.WORK and not state.finish_at)


def time_limit_of(state: State, opened: OpenRound, now: float) -> float:
    """Return the time for a task: for training and its upload, or for a sample. Infinite if nothing is cut short."""
    rules = state.known_rules
    is_evaluation = opened.kind is Kind.EVALUATE and not opened.quantity
    if rules.planning is None or not is_evaluation:
        return upload_by(state, opened) - now
    began_at = state.history[0].opened_at if state.history else opened.opened_at
    share = _SAMPLE_SHARE * (state.finish_at - began_at) if state.finish_at else inf
    return min(share, rules.round_deadline_seconds)


def upload_by(state: State, opened: OpenRound) -> float:
    """Return the time by which a site must have uploaded what it has trained. Infinite for any other work."""
    rules = state.known_rules
    if opened.kind is not Kind.TRAIN or opened.step is not MaskedStep.WORK:
        return inf
    deadline = opened.deadline_at + rules.round_deadline_seconds * _expects_extension(state, opened)
    return min(max(deadline, _last_deadline(state, opened)), _end_of_share(state, opened))


def first_end(state: State, now: float) -> EndSet | None:
    """Return the event that starts the time of `rounds.finish_in`, if it has not started."""
    seconds = state.known_rules.finish_in_seconds
    return EndSet(now + seconds) if seconds and state.finish_at is None else None


def _expects_extension(state: State, opened: OpenRound) -> bool:
    """Return whether a late site can count on the extension for lack of a quorum, judging by the last round."""
    rules = state.known_rules
    in_time = len(opened.assignments) - 1
    if state.history:
        complete = (each.update for each in state.history[-1].contributions if each.update.partial is None)
        in_time = min(in_time, sum(update.training_seconds < rules.round_deadline_seconds for update in complete))
    return not opened.is_extended and in_time < rules.quorum_of(len(opened.assignments))


def _last_deadline(state: State, opened: OpenRound) -> float:
    rules = state.known_rules
    return opened.opened_at + rules.round_deadline_seconds + rules.max_wait_seconds


def _end_of_share(state: State, opened: OpenRound) -> float:
    """Divide the time left among the rounds left, and keep what the last round needed besides training."""
    if not state.finish_at:
        return inf
    rounds = max(1, state.known_rules.num_rounds - state.round)
    share = (state.finish_at - opened.opened_at) / rounds
    overhead = state.history[-1].overhead_seconds + evaluation_seconds_left(state) / rounds if state.history else 0.0
    return opened.opened_at + share - min(overhead, _MOST_OVERHEAD * share)
