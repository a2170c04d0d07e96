"""A small event-driven reference model of evaluators and the best adapter, for the random history tests."""

from dataclasses import replace

from raflora.coordinator.federation.events import (
    EvaluationClosed,
    Event,
    FederationReopened,
    FederationStopped,
    RolledBack,
    RoundOpened,
)
from raflora.coordinator.federation.evolve import evolve
from raflora.coordinator.federation.leaving import NO_NAME
from raflora.coordinator.federation.rounds import Evaluation, Kind
from raflora.coordinator.federation.rules import StoppingRules
from raflora.coordinator.federation.state import Phase, State


class BestModel:
    """Follows a federation event by event, and then compares."""

    def __init__(self) -> None:
        self.best: tuple[int, float, int] | None = None  # round, value, evaluations since
        self.totals: tuple[Evaluation, ...] = ()  # of the secure sum that is being published
        self._found_by = StoppingRules()

    def follow(self, state: State, event: Event) -> None:
        """Apply an event. `state` is the state before it."""
        match event:
            case RoundOpened() if not event.quantity:
                _check_cohort(state, event)
                assert event.kind is Kind.EVALUATE or not self._is_patience_over(state), "it should have stopped"
            case EvaluationClosed():
                self._note_evaluation(state)
            case RolledBack():
                self._note_rollback(state, event)
            case FederationStopped(reason):
                is_enough = state.round >= state.known_rules.num_rounds
                has_cause = state.is_stopped or self._is_patience_over(state)
                assert is_enough if not reason else has_cause and not is_enough
            case FederationReopened():
                assert state.phase is Phase.FINISHED
                assert state.round < state.known_rules.num_rounds

    def compare(self, state: State) -> None:
        """Check that the state agrees with this model."""
        best = state.best
        assert (best and (best.round, best.value, best.evaluations_since)) == self.best
        if best is not None:
            assert best.adapter_digest == f"adapter-{best.round}"
            assert best.adapter_digest in state.required_blobs
        if state.stopped_early:
            assert state.has_finished

    def _note_evaluation(self, state: State) -> None:
        stopping = state.known_rules.stopping
        opened = state.open
        told = [
            (result.metrics[stopping.metric], result.num_examples)
            for result in (*(part.evaluation for part in (opened.assignments if opened else ())), *self.totals)
            if result is not None and result.is_central == stopping.is_central and stopping.metric in result.metrics
        ]
        if not told or opened.quantity or not (state.round or state.known_rules.is_warm):
            return
        value = sum(each * examples for each, examples in told) / sum(examples for _, examples in told)
        if self.best is not None and self._asks_the_same(stopping):
            now = {part.client_id for part in opened.assignments if _is_of(part.evaluation, stopping)}
            now = {NO_NAME if state.clients[name].membership == "withdrawn" else name for name in now}
            records = [each for each in (state.initial, *state.history) if each and each.evaluations]
            earlier = {r.number: {name for name, _, one in r.evaluations if _is_of(one, stopping)} for r in records}
            if self._has_other_records(state):
                self.best = (state.round, value, 0)
                return
            if earlier[self.best[0]] - now and earlier[self.best[0]] == earlier[records[-1].number]:
                return  # sites are missing for the first time
            self.best = self.best if now == earlier[self.best[0]] else None
        sign = 1 if stopping.is_larger_better else -1
        if self.best is None or not self._asks_the_same(stopping) or sign * (value - self.best[1]) > stopping.min_delta:
            self.best = (state.round, value, 0)
            self._found_by = stopping
        else:
            self.best = (*self.best[:2], self.best[2] + 1)

    def _has_other_records(self, state: State) -> bool:
        stopping = state.known_rules.stopping
        now = {part.client_id: part.evaluation for part in state.open.assignments}
        return any(
            (then.test_version, then.num_examples) != (now[name].test_version, now[name].num_examples)
            for name, _, then in state.record_of(self.best[0]).evaluations
            if _is_of(then, stopping) and _is_of(now.get(name), stopping)
        )

    def _note_rollback(self, state: State, event: RolledBack) -> None:
        """A best adapter that is not discarded gives way only to a round that the rollback restores."""
        if state.phase is Phase.EVALUATING:
            self._note_evaluation(state)
        after = evolve(state, event)
        before = self.best
        best = after.best
        self.best = best and (best.round, best.value, best.evaluations_since)
        lineage = {0, *after.lineage_of(after.adapter_round)}
        if before is not None and before[0] in lineage:
            assert self.best is not None
            assert self.best[:2] == before[:2] or state.history[self.best[0] - 1].is_discarded
        if best is not None and (before is None or best.round != before[0]):
            assert best.round in lineage
            self._found_by = state.known_rules.stopping

    def _asks_the_same(self, stopping: StoppingRules) -> bool:
        return replace(stopping, patience=0, min_delta=0) == replace(self._found_by, patience=0, min_delta=0)

    def _is_patience_over(self, state: State) -> bool:
        stopping = state.known_rules.stopping
        return self.best is not None and self._asks_the_same(stopping) and 0 < stopping.patience <= self.best[2]


def _is_of(evaluation: Evaluation | None, stopping: StoppingRules) -> bool:
    return evaluation is not None and evaluation.is_central == stopping.is_central


def check_tasks(state: State) -> None:
    """Check that evaluators hold no training task and do not count toward the rank levels."""
    for client in state.clients.values():
        if client.profile.evaluates_only and state.takeable_by(client.client_id) is not None:
            assert state.open is not None
            assert state.open.kind is Kind.EVALUATE, "an evaluator holds a task to train"
    here = [c for c in state.clients.values() if c.membership in ("active", "lost")]
    assert state.rank_levels == tuple(sorted({c.rank for c in here if not c.profile.evaluates_only}))


def _check_cohort(state: State, opening: RoundOpened) -> None:
    """Check that a training round has enough clients and no evaluator, and an evaluation has every active client."""
    active = {c.client_id for c in state.clients.values() if c.is_active}
    evaluators = {c for c in active if state.clients[c].profile.evaluates_only}
    invited = {client_id for client_id, _ in opening.cohort}
    if opening.kind is Kind.EVALUATE:
        assert invited == active
    else:
        assert not invited & evaluators
        assert len(active - evaluators) >= len(invited) >= state.known_rules.min_clients
        ranks = [rank for _, rank in opening.cohort]
        fewest = state.known_rules.min_organisations
        if state.known_rules.caps_rare_ranks and len(ranks) >= fewest:
            assert ranks.count(max(ranks)) >= fewest, "a rank is trained that cannot be unmasked"
