"""Automatic recovery: the signs of divergence, the last good adapter, and the lower learning rate.

A round has diverged if most sites get values that are not finite, or a loss far above their own loss in a recent round.
Each organization has one vote, whatever it reports, and a single one decides only if no other could vote.
The size of the aggregate takes no vote, so it counts only if updates are clipped.

With clipped gradients and normalized steps, a rate that is far too high often makes no loss explode. It erases what the
base model knew in one round, and the loss then falls slowly from the level of guessing. Far above the usual rate,
milder signs therefore count too: a moderate rise of the loss, or a change as large as pretrained weights.
docs/decisions/0038-rollback.md has the measurements.
"""

import json
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from raflora.common.errors import NotFinite, OutOfBounds
from raflora.common.telemetry.metric_names import LOSS
from raflora.coordinator.federation.events import RolledBack
from raflora.coordinator.federation.leaving import NO_NAME
from raflora.coordinator.federation.rounds import Assignment, Kind, OpenRound, RoundRecord
from raflora.coordinator.federation.scores import changed_sites
from raflora.coordinator.federation.state import RECENT_ROUNDS, State
from raflora.coordinator.federation.transitions.changes import paused_if_unmasking, rollback_to

HIGH_RATE = 3.0  # the multiple of the usual learning rate above which the milder signs count
MAX_CHANGE = 0.5  # per round; a layer whose weights preserve the size of its input has 1 on this scale
MAX_HALVINGS = 5  # per rollback
_NOT_FINITE = tuple(f"{reason}:" for reason in ("diverged", NotFinite.reason, OutOfBounds.reason))


@dataclass(frozen=True)
class Rise:
    """A threshold for a loss, relative to an earlier one. The margin keeps noise in a tiny loss from reaching it."""

    factor: float
    margin: float

    def is_reached(self, *, before: float, after: float) -> bool:
        """Return whether the later loss is above the threshold. A custom loss may be negative."""
        return after > before + (self.factor - 1.0) * abs(before) + self.margin


EXPLOSION = Rise(3.0, 0.5)
MODERATE = Rise(1.25, 0.1)


def rollback_after_round(state: State, now: float) -> RolledBack | None:
    """Return the rollback that the latest round calls for, or None."""
    recovering = state.known_rules.recovery
    if recovering is None or len(recent := state.recovery_points) < 2:
        return None
    *earlier, latest = recent
    rise = MODERATE if is_rate_high(state, latest) else EXPLOSION
    has_limit = rise is MODERATE and recovering.clips_updates
    if has_limit and (change := json.loads(latest.report_json).get("change", 0.0)) > MAX_CHANGE:
        why = f"round {latest.number} changed the weights by {change:.2g} times the size of typical pretrained weights"
        return recovery(state, why, earlier[-1].number, now)
    evaluated = [record for record in earlier if record.evaluations][-RECENT_ROUNDS:]
    if good := _before_rise(state, evaluated, latest, Kind.EVALUATE, rise):
        return recovery(state, f"the test loss of most sites jumped in round {latest.number}", good.number, now)
    if state.is_evaluation_due or _test_losses(latest):
        return None  # a training loss also jumps in runs that improve, so it counts only where no test loss does
    trained = [record for record in earlier[-RECENT_ROUNDS:] if record.number]
    if good := _before_rise(state, trained, latest, Kind.TRAIN, rise):
        # A training loss vouches only for the adapter that the round started from.
        start = good if good.evaluations else earlier[max(0, earlier.index(good) - 1)]
        return recovery(state, f"the training loss of most sites jumped in round {latest.number}", start.number, now)
    return None


def rollback_in_round(state: State, opened: OpenRound, now: float) -> RolledBack | None:
    """Return the rollback that is due because most of the open round's sites got values that are not finite."""
    if not opened.number or not has_divergent_site(state, opened):  # no rate affects round 0 or head statistics
        return None
    if not _is_majority(state, opened.kind, {each.client_id: _has_diverged(each) for each in opened.assignments}):
        return None
    return recovery(state, f"most sites got values that are not finite in round {opened.number}", None, now)


def has_divergent_site(state: State, opened: OpenRound) -> bool:
    """Return whether recovery is on and a site of the open round has reported values that are not finite."""
    tally = opened.tally  # this runs after every request, so look at the assignments only once one has failed
    has_failed = tally.done + tally.outstanding < len(opened.assignments)
    return state.known_rules.recovery is not None and has_failed and any(map(_has_diverged, opened.assignments))


def is_rate_high(state: State, trained: RoundRecord | OpenRound) -> bool:
    """Return whether a round's learning rate is so far above the usual one that the milder signs count."""
    recovering = state.known_rules.recovery
    training = trained.training
    if recovering is None or recovering.usual_learning_rate is None or training is None:
        return False
    return training.rate(trained.number, trained.num_rounds) > HIGH_RATE * recovering.usual_learning_rate


def recovery(state: State, why: str, to_round: int | None, now: float) -> RolledBack:
    """Return an automatic rollback. Without `to_round`, it returns to the latest adapter that is known to work."""
    rules = state.known_rules
    current = state.training
    assert rules.recovery is not None and current is not None, "recovery is off"  # noqa: S101, PT018
    earlier = state.last_intervention
    tries = earlier.tries % (rules.recovery.max_rollbacks + 1) + 1 if earlier else 1
    is_pausing = tries > rules.recovery.max_rollbacks
    number = state.round + 1
    like = number if state.open_training else state.round
    training = current.continued(number, like=like, num_rounds=rules.num_rounds)
    rate = training.learning_rate * training.start_fraction
    if is_pausing:
        outcome = f"after {rules.recovery.max_rollbacks} tries it no longer lowers the learning rate"
    else:
        divisor = 2 ** _halvings(rate, rules.recovery.usual_learning_rate)
        training = replace(training, learning_rate=training.learning_rate / divisor)
        outcome = (
            f"it {'halved' if divisor == 2 else 'lowered'} the learning rate from {rate:.3g} to {rate / divisor:.3g}"
        )
    change = rollback_to(state, _last_working(state) if to_round is None else to_round, training)
    sentence = f"{why}, so the coordinator {change.sentence}; {outcome}"
    return paused_if_unmasking(state, RolledBack(replace(change, sentence=sentence, tries=tries), now, is_pausing))


def _halvings(rate: float, usual: float | None) -> int:
    """Return how often to halve a rate that failed: once, or until it is no higher than the usual rate."""
    return next((count for count in range(1, MAX_HALVINGS) if usual is None or rate / 2**count <= usual), MAX_HALVINGS)


def _last_working(state: State) -> int:
    """Return the current adapter's round if sites have evaluated it, and otherwise the round before it."""
    recent = state.recovery_points
    return recent[-2].number if len(recent) > 1 and not recent[-1].evaluations else state.adapter_round


def _before_rise(
    state: State, earlier: Sequence[RoundRecord], latest: RoundRecord, kind: Kind, rise: Rise
) -> RoundRecord | None:
    """If the loss has risen since one of the earlier rounds, return the last of them before it began to rise."""

    def has_risen(since: Sequence[RoundRecord], record: RoundRecord, by: Rise) -> bool:
        return any(_is_majority(state, kind, _rises(first, record, kind, by)) for first in since)

    if not has_risen(earlier, latest, rise):
        return None
    return [record for index, record in enumerate(earlier) if not has_risen(earlier[:index], record, MODERATE)][-1]


def _rises(first: RoundRecord, last: RoundRecord, kind: Kind, rise: Rise) -> dict[str, bool]:
    """Return for each site whether its loss has risen. A loss on other test records says nothing about that."""
    then, now = map(_train_losses if kind is Kind.TRAIN else _test_losses, (first, last))
    changed = changed_sites(first, last, is_central=False) | changed_sites(first, last, is_central=True)
    if changed:  # these sites share one pooled loss
        changed |= {name for name, _, each in last.evaluations if each.is_summed}
    return {name: rise.is_reached(before=then[name], after=now[name]) for name in (then.keys() & now.keys()) - changed}


def _is_majority(state: State, kind: Kind, votes: Mapping[str, bool]) -> bool:
    """Return whether more than half of the voting organizations agree, and more than one if several take such tasks."""
    ballots: dict[str, list[bool]] = defaultdict(list)
    for client_id, vote in votes.items():
        ballots[state.clients[client_id].organisation].append(vote)
    agreeing = sum(2 * sum(own) > len(own) for own in ballots.values())
    if 2 * agreeing <= len(ballots):
        return False
    able = (c for c in state.clients.values() if kind is Kind.EVALUATE or not c.profile.evaluates_only)
    members = {c.organisation for c in able if not c.is_shut_out}
    return agreeing > 1 or len(members) == 1


def _has_diverged(assignment: Assignment) -> bool:
    return not assignment.is_done and assignment.failure.startswith(_NOT_FINITE)


def _test_losses(record: RoundRecord) -> Mapping[str, float]:
    """Return each site's own loss. The pooled loss stands for that of every site in a secure sum."""
    pooled = found.metrics if (found := record.pooled_of(is_central=False)) else {}
    known = ((name, pooled if each.is_summed else each.metrics) for name, _, each in record.evaluations)
    return {name: metrics[LOSS] for name, metrics in known if LOSS in metrics and name != NO_NAME}


def _train_losses(record: RoundRecord) -> Mapping[str, float]:
    """Return the sites' own losses. The mean under secure aggregation is ignored, because one site can set it."""
    reported = ((each.client_id, each.update.metrics.get("train_loss")) for each in record.contributions)
    return {name: loss for name, loss in reported if loss is not None}
