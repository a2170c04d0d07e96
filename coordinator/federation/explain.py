"""One-sentence explanations for users: what the federation is waiting for, and why there is no best adapter."""

from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.common.text.durations import approximate_duration
from raflora.common.text.formatting import some_and_count
from raflora.coordinator.federation.requests import DIVERGED
from raflora.coordinator.federation.rounds import Kind, OpenRound
from raflora.coordinator.federation.scores import reason_not_counted
from raflora.coordinator.federation.state import Phase, State
from raflora.coordinator.federation.transitions.deadlines import upload_by
from raflora.coordinator.federation.transitions.due import awaited, is_waiting_for_invited, is_waiting_for_members
from raflora.coordinator.federation.transitions.invitations import missing_invited
from raflora.coordinator.federation.transitions.masked_rounds import ANSWERS, needed


def explain(state: State, now: float) -> str:
    """Describe what the federation is waiting for: "2 of 3 updates, quorum 2, deadline in 42 s; waiting for bob"."""
    if state.phase is Phase.WAITING_FOR_SPEC:
        return "waiting for the first worker to report the adapted layers"
    if state.phase is Phase.FINISHED:
        return _at_the_end(state)
    if state.open is None:
        return _between_rounds(state, now)
    if state.exchange is not None:
        return _in_exchange(state, state.exchange, now)
    if state.is_scoring:
        return f"training has ended; scoring the answers of round {state.result_round}{_waiting_for(state, state.open)}"
    if state.open.quantity:
        return _in_audit(state, state.open, now)
    if state.open.kind is Kind.EVALUATE and state.open.step is not MaskedStep.WORK:
        return f"evaluating round {state.open.number}: summing the results securely{_waiting_for(state, state.open)}"
    if state.phase is Phase.AGGREGATING:
        return f"round {state.open.number} is closed with {len(state.open.contributions)} updates; aggregating"
    then = "; this is the last round" if state.is_stopped else "; paused after this round" * state.is_paused
    return _in_round(state, state.open, now) + then


def explain_no_best(state: State) -> str:
    """Explain why there is no best adapter. Call this only if there is none."""
    rules = state.known_rules
    evaluated = state.newest_evaluated
    if not rules.evaluate_every:
        return "there is no best adapter: rounds.evaluate_every is 0, so no round is evaluated"
    if evaluated is None:
        return f"there is no best adapter yet: {state.round} rounds are published, and none of them is evaluated"
    why = reason_not_counted(evaluated, rules.stopping) or "no client took part"
    return f"there is no best adapter yet: round {evaluated.number} was evaluated, but does not count: {why}"


def explain_head(state: State) -> str:
    """Say whether the head was computed or is trained instead. Empty if no exchange of head statistics has ended."""
    head = state.head
    if head is not None and state.known_rules.has_data_bases:
        return ""
    if head is not None and head.is_trained:
        return f"trained with the adapter instead of computed, because {head.failure}"
    if head is None or not state.freezes_head:
        return ""
    if queries := state.known_rules.head_queries:
        done = f"{len(head.answered)} of its {len(queries)} noised sums are in" if state.head_query else ""
        return done or f"computed from the noised sums of {len(head.counted)} sites and frozen"
    sites = "1 site" if len(head.counted) == 1 else f"{len(head.counted)} sites"
    missing = {0: "every class has", 1: "1 class has no"}.get(head.missing_classes)
    classes = f"{missing or f'{head.missing_classes} classes have no'} records"
    counted = set(head.counted)
    others = sum(client.client_id not in counted for client in state.enrolled_to_train)
    without = f"; {others} more {'trains' if others == 1 else 'train'} with it but sent none" if others else ""
    failed = f"; the latest exchange failed: {head.failure}" if head.failure else ""
    skew = f"; sites hold few classes each, so they train at {head.skew_factor:.2g} times the learning rate"
    slowed = skew if head.skew_factor < 1 else ""
    return f"computed from the statistics of {sites} and frozen; {classes}{without}{slowed}{failed}"


def has_paused_for_divergence(state: State) -> bool:
    """Return whether the federation paused itself because training diverged, and nothing has been changed since."""
    latest = state.last_intervention
    if state.pause_reason.startswith(DIVERGED):
        return latest is None or latest.after_round < state.round
    recovering = state.rules.recovery if state.rules else None
    allowed = recovering.max_rollbacks if recovering else 0  # an earlier try pauses only if unmasking had begun
    return latest is not None and latest.tries > allowed and state.pause_reason == latest.sentence


def _at_the_end(state: State) -> str:
    num_rounds = state.known_rules.num_rounds
    if state.round > num_rounds:
        return f"finished: {state.round} rounds are published, and rounds.num_rounds is {num_rounds} now"
    if state.stopped_early:
        return f"finished early, after {state.round} of {num_rounds} rounds: {state.stopped_early}"
    discarded = state.round - len(state.kept_history)
    return f"finished: {state.round} of {num_rounds} rounds are published" + (
        f", and rollbacks discarded {discarded} of them" if discarded else ""
    )


def _between_rounds(state: State, now: float) -> str:
    if state.is_paused:
        why = f" because {state.pause_reason}" if state.pause_reason else ""
        what = f"the evaluation of round {state.round}" if state.is_evaluation_due else f"round {state.round + 1}"
        # After a divergence, resuming would only diverge again.
        first = "`raflora set training.learning_rate=RATE` with a lower rate, then " * has_paused_for_divergence(state)
        return f"paused before {what}{why}; run {first}`raflora resume` to continue"
    here = len(state.training_clients)
    needed = state.known_rules.min_clients
    if is_waiting_for_members(state):
        left = approximate_duration(max(0.0, state.rejoin_until - now))
        return (
            f"waiting up to {left} for {some_and_count(state.missing_members)} from the last round; {here} are active"
        )
    invited = missing_invited(state)
    if is_waiting_for_invited(state) and state.invited is not None:
        left = approximate_duration(max(0.0, (state.invited.until or now) - now))
        return (
            f"round 1 waits up to {left} for invited sites: {some_and_count(invited)}; {here} are active, and "
            "`raflora resume` starts without the others"
        )
    evaluators = len(state.active_clients) - here
    noun = "evaluator" if evaluators == 1 else "evaluators"
    beside = f", not counting {evaluators} {noun}" if evaluators else ""
    abandoned = f"; round {state.round + 1} was abandoned: {state.last_abandoned}" if state.last_abandoned else ""
    return f"waiting for clients: {here} of {needed} are active{beside}{abandoned}" + (
        f"; invited but not joined: {some_and_count(invited)}" if invited else ""
    )


def _in_exchange(state: State, opened: OpenRound, now: float) -> str:
    before = f"before round {state.round + 1}"
    if state.phase is Phase.AGGREGATING:
        return f"computing the head {before}, from the statistics of {len(opened.contributions)} of the sites"
    doing = "collecting head statistics" if opened.step is MaskedStep.WORK else "summing head statistics securely"
    left = approximate_duration(max(0.0, opened.deadline_at - now))
    done = f"{opened.tally.done} of {len(opened.assignments)} sites"
    return f"{doing} {before}: {done}, at most {left} more{_waiting_for(state, opened)}"


def _in_audit(state: State, opened: OpenRound, now: float) -> str:
    missing = [a.client_id for a in opened.assignments if a.is_outstanding]
    waiting = (
        f"; waiting for the workers of {some_and_count(missing)}, which their sites start again if they have exited"
    )
    return (
        f"testing round {state.adapter_round} for leakage: {opened.tally.done} of {len(opened.assignments)} sites, at "
        f"most {approximate_duration(max(0.0, opened.deadline_at - now))} more{waiting * bool(missing)}"
    )


def _waiting_for(state: State, opened: OpenRound) -> str:
    missing = [a.client_id for a in awaited(state, opened)]
    return f"; waiting for {some_and_count(missing)}" if missing else ""


def _in_round(state: State, opened: OpenRound, now: float) -> str:
    total = len(opened.assignments)
    left = max(0.0, opened.deadline_at - now)
    undone = [a for a in opened.assignments if not a.is_done]
    done = total - len(undone)
    away = [a.client_id for a in undone if not a.is_failed and not state.clients[a.client_id].is_active]
    waiting = _waiting_for(state, opened)
    if opened.kind is Kind.EVALUATE:
        return (
            f"evaluating round {opened.number}: {done} of {total} clients, "
            f"at most {approximate_duration(left)} more{waiting}"
        )
    if opened.step is not MaskedStep.WORK:
        fewest = needed(state.known_rules, opened)
        what = ANSWERS[opened.step]
        gone = f"; lost: {', '.join(away[:3])}" if away else ""
        return f"round {opened.number} is trained; {opened.tally.done} of at least {fewest} {what}{waiting}{gone}"
    quorum = state.known_rules.quorum_of(total)
    extended = " (extended)" if opened.is_extended else ""
    if state.finish_at:
        extended += f", sites stop within {approximate_duration(max(0.0, upload_by(state, opened) - now))}"
    elif state.known_rules.max_wait_seconds:
        extended += " or later while sites make progress"
    absent = [a.client_id for a in undone if a.is_failed] + away
    lost = f"; lost or failed: {', '.join(absent[:3])}" if absent else ""
    return (
        f"{done} of {total} updates, quorum {quorum}, deadline in {approximate_duration(left)}{extended}{waiting}{lost}"
    )
