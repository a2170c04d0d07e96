"""Arbitrary histories: requests in any order, repeated or late, with clock jumps and restarts in between.

The model is small: the acknowledgments, the highest lease and the highest round. In every history, the journal replays
to the served state, nothing acknowledged is lost or counted twice, and a rejected request changes nothing.
Evaluators join and leave among the clients. They never train, and the best adapter must match the model's.
Settings change and rounds are rolled back, always to an adapter that a coordinator would still have.
"""

from collections.abc import Iterable
from dataclasses import replace

import pytest
from best_model import BestModel, check_tasks
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule
from rounds import REPORT, RULES

from raflora.common.errors import RafloraError
from raflora.coordinator.federation.events import (
    AdapterPublished,
    ClientRevoked,
    ClientWithdrawn,
    Event,
    MembershipChanged,
    RolledBack,
    RoundAbandoned,
    RoundClosed,
    UpdateAccepted,
    evolve,
)
from raflora.coordinator.federation.explain import explain
from raflora.coordinator.federation.requests import (
    AbortRound,
    ChangeRules,
    ChangeTraining,
    Claim,
    CloseRound,
    Evict,
    Fail,
    Initialize,
    Join,
    Leave,
    NoteInvited,
    NoteSilence,
    Outcome,
    Pause,
    Publish,
    Request,
    Resume,
    Revoke,
    RollBack,
    SetRank,
    SubmitEvaluation,
    SubmitUpdate,
    Tick,
    Withdraw,
)
from raflora.coordinator.federation.rounds import Evaluation, Kind, Update
from raflora.coordinator.federation.schedule import Training
from raflora.coordinator.federation.state import Membership, Phase, Profile, Recovery, State, StoppingRules
from raflora.coordinator.federation.step import pending, step
from raflora.coordinator.federation.transitions.due import awaited, due
from raflora.coordinator.stores.entry import Entry
from raflora.coordinator.stores.event_codec import entry_of, event_of, snapshot_of, state_of
from raflora.coordinator.watching.verdict import verdict_of

CLIENTS = st.sampled_from(["ada", "bob", "cem", "dan", "eve"])
SMALL = st.integers(0, 3)
# How a request differs from a good one; the simplest first.
TWISTS = st.sampled_from(
    (
        "",
        "older lease",
        "newer lease",
        "no lease",
        "older round",
        "newer round",
        "far round",
        "other attempt",
        "other slice",
    )
)
# Sums of these are exact: the model may add them up in any order.
METRICS = st.sampled_from(
    [{}, {"accuracy": 0.25}, {"accuracy": 0.5}, {"accuracy": 0.75, "eval_loss": 1.0}, {"eval_loss": 64.0}]
)
TRAINING = Training(1.0, "linear", 0.25, local_steps=0, local_epochs=1.0, batch_size=16)
RECOVERIES = st.sampled_from([None, Recovery(1), Recovery(3, usual_learning_rate=0.125, clips_updates=True)])
STOPPINGS = st.builds(
    StoppingRules,
    metric=st.sampled_from(["accuracy", "accuracy", "eval_loss", ""]),
    is_larger_better=st.booleans(),
    is_central=st.booleans(),
    min_delta=st.sampled_from([0.0, 0.25]),
    patience=st.integers(0, 2),
)
RULE_SETS = st.builds(
    replace,
    st.just(RULES),
    num_rounds=st.integers(1, 5),
    min_clients=st.integers(1, 3),
    fraction=st.sampled_from([0.3, 0.7, 1.0]),
    quorum=st.sampled_from([0.4, 1.0, 2.0]),
    evaluate_every=st.integers(0, 2),
    max_failures=st.integers(1, 2),
    max_attempts=st.integers(1, 3),
    stopping=STOPPINGS,
    recovery=RECOVERIES,
    training=st.just(TRAINING),
    continues_schedule=st.booleans(),
    is_warm=st.booleans(),
    has_momentum=st.booleans(),
    first_round_seconds=st.sampled_from([0.0, 100.0]),
)


class Histories(RuleBasedStateMachine):
    """One federation that receives arbitrary requests."""

    def __init__(self) -> None:
        super().__init__()
        self.state, self.now = State(), 0.0
        self.journal: list[Entry] = []
        self.snapshot: tuple[int, str] = (0, snapshot_of(State()))
        self.asked: list[Request] = []  # for repetitions
        self.acknowledged: dict[tuple[int, int, str], str] = {}  # round, attempt, client: digest
        self.highest_lease = self.highest_round = 0
        self.best = BestModel()
        self.adapters = {"adapter-0": frozenset[int]()}  # those on disk, each with the rounds that are in it
        self.deleted: set[str] = set()

    # ------------------------------------------------------------ one request

    def ask(self, request: Request) -> None:
        if isinstance(request, RollBack) and f"adapter-{request.number}" in self.deleted:
            return  # the service refuses it
        before, held = snapshot_of(self.state), self.lease_of(getattr(request, "client_id", ""))
        try:
            transition = step(self.state, request, self.now)
        except RafloraError:
            assert snapshot_of(self.state) == before
            return
        self.asked.append(request)
        if transition.outcome is not Outcome.ACCEPTED and not isinstance(request, Tick):
            own = [e for e in transition.events if not _is_brought_by_time(e)]
            assert not own, f"{transition.outcome} changed something: {own}"
        self.journal += [entry_of(e, len(self.journal) + 1 + i, self.now) for i, e in enumerate(transition.events)]
        self.follow(transition.events)
        self.state = transition.state
        # As with store.keep_rounds = 1, swept at once.
        self.deleted |= self.adapters.keys() - self.state.required_blobs - {f"adapter-{self.state.round}"}
        assert all(command in pending(self.state) for command in transition.commands)
        if isinstance(request, SubmitUpdate) and transition.outcome is Outcome.ACCEPTED:
            assert transition.events[0] == UpdateAccepted(request.client_id, request.update)
            assert request.lease_token == held, "a dead lease was honoured"

    def follow(self, events: Iterable[Event]) -> None:
        """Update the model: an update counts until its round is abandoned or its client is removed."""
        state = self.state
        for event in events:
            opened = state.open
            self.best.follow(state, event)
            if isinstance(event, UpdateAccepted):
                assert opened is not None
                key = (opened.number, opened.attempt, event.client_id)
                assert key not in self.acknowledged, "two updates for one task"
                self.acknowledged[key] = event.update.digest
            if isinstance(event, RoundClosed):
                assert opened is not None
                assert {c.client_id: c.update.digest for c in event.inputs} == self.held()
            if isinstance(event, AdapterPublished):
                self.adapters[event.adapter_digest] = self.adapters[state.adapter_digest] | {state.round + 1}
            if isinstance(event, RoundAbandoned | RolledBack) and opened is not None and opened.kind is Kind.TRAIN:
                self.acknowledged = {k: d for k, d in self.acknowledged.items() if k[0] != opened.number}
            is_eviction = isinstance(event, MembershipChanged) and event.membership is Membership.EVICTED
            is_shut_out = is_eviction or isinstance(event, ClientRevoked | ClientWithdrawn)
            if is_shut_out and opened is not None and state.phase is Phase.TRAINING:
                self.acknowledged.pop((opened.number, opened.attempt, event.client_id), None)
            state = evolve(state, event)
            self.state = state

    def held(self) -> dict[str, str]:
        opened = self.state.open
        assert opened is not None
        return {k[2]: d for k, d in self.acknowledged.items() if k[:2] == (opened.number, opened.attempt)}

    # ------------------------------------------------------------ what may be asked

    @initialize(rules=RULE_SETS, clients=st.integers(0, 4), has_evaluator=st.booleans())
    def found(self, rules, clients: int, has_evaluator: bool) -> None:
        self.ask(Initialize(rules, "manifest", "adapter-0"))
        for client_id in ["ada", "bob", "cem", "dan"][:clients]:
            self.join(client_id, 4, client_id, False)
        if has_evaluator:
            self.join("eve", 7, "eve", True)

    @rule(
        client_id=CLIENTS,
        max_rank=st.integers(0, 9),
        key=st.sampled_from(["", "other"]),
        evaluates_only=st.sampled_from([False, False, True]),
    )
    def join(self, client_id: str, max_rank: int, key: str, evaluates_only: bool) -> None:
        profile = Profile(max_rank, 10, evaluates_only=evaluates_only)
        self.ask(Join(client_id, client_id if key in ("", client_id) else key, profile))

    @rule(patience=st.integers(0, 2), is_central=st.booleans(), more_rounds=st.integers(-2, 2))
    def change_rules(self, patience: int, is_central: bool, more_rounds: int) -> None:
        rules = self.state.known_rules
        stopping = replace(rules.stopping, patience=patience, is_central=is_central)
        self.ask(ChangeRules(replace(rules, stopping=stopping, num_rounds=max(1, rules.num_rounds + more_rounds))))

    @rule(recovery=RECOVERIES)
    def change_recovery(self, recovery: Recovery | None) -> None:
        self.ask(
            ChangeRules(replace(self.state.known_rules, recovery=recovery, num_rounds=self.state.configured_rounds))
        )

    @rule(settings=st.sampled_from([{}, {"learning_rate": 0.5}, {"decay": "cosine", "batch_size": 4}]), rounds=SMALL)
    def change_training(self, settings: dict[str, object], rounds: int) -> None:
        opened = self.state.open
        self.ask(ChangeTraining(TRAINING, settings, rounds and self.state.round + rounds - 1))
        if opened is not None and self.state.open is not None:
            assert self.state.open.training == opened.training, "an open round keeps its settings"

    @rule(back=st.integers(-1, 3))
    def roll_back(self, back: int) -> None:
        self.ask(RollBack(TRAINING, max(0, self.state.round - back)))

    @rule()
    def everybody_diverges(self) -> None:
        for part in self.state.open.assignments if self.state.open else ():
            if (opened := self.state.open) is not None:
                name = part.client_id
                self.ask(Claim(name, opened.kind, opened.number, opened.attempt, self.slice_of(name)))
                self.ask(Fail(name, self.lease_of(name), "diverged: the loss is nan"))

    @rule(names=st.sets(CLIENTS, max_size=2))
    def note_invited(self, names: set[str]) -> None:
        self.ask(NoteInvited(tuple(sorted(names))))

    @rule(client_id=CLIENTS, twist=TWISTS, kind=st.sampled_from(Kind), asks_again=st.booleans())
    def claim(self, client_id: str, twist: str, kind: Kind, asks_again: bool) -> None:
        number, attempt = self.a_round(twist)
        held_token = self.a_token(client_id, twist) if asks_again else 0
        self.ask(Claim(client_id, kind, number, attempt, self.slice_of(client_id), held_token))

    @rule(client_id=CLIENTS, digest=st.sampled_from(["one", "two"]), twist=TWISTS)
    def submit_update(self, client_id: str, digest: str, twist: str) -> None:
        number, attempt = self.a_round(twist)
        update = Update(f"{digest} of {client_id}", 100, 10, {"train_loss": 0.1 + 0.2}, 1e-9)
        slice_digest = "yesterday's" if twist == "other slice" else self.slice_of(client_id)
        token = self.a_token(client_id, twist)
        self.ask(SubmitUpdate(client_id, token, number, attempt, slice_digest, update))

    @rule(metrics=METRICS)
    def everybody_works(self, metrics: dict[str, float]) -> None:
        """Complete the open round, so that many rounds are published and evaluated."""
        for part in self.state.open.assignments if self.state.open else ():
            self.work(part.client_id, metrics)
        if self.state.phase is Phase.AGGREGATING:
            self.publish("")

    @rule(client_id=CLIENTS, metrics=METRICS)
    def work(self, client_id: str, metrics: dict[str, float]) -> None:
        """What a good client does, so that rounds also succeed."""
        opened = self.state.open
        if opened is None:
            return
        self.ask(Claim(client_id, opened.kind, opened.number, opened.attempt, self.slice_of(client_id)))
        part = opened.assignment_of(client_id) and self.state.open and self.state.open.assignment_of(client_id)
        if part:
            update = Update(f"good of {client_id}", 100, 10)
            who = (client_id, part.lease_token, opened.number, opened.attempt, self.slice_of(client_id))
            self.ask(SubmitUpdate(*who, update))
            self.ask(SubmitEvaluation(*who, Evaluation(10, metrics)))

    @rule(client_id=CLIENTS, twist=TWISTS, metrics=METRICS, num_examples=st.sampled_from([10, 30]))
    def submit_evaluation(self, client_id: str, twist: str, metrics: dict[str, float], num_examples: int) -> None:
        number, attempt = self.a_round(twist)
        token = self.a_token(client_id, twist)
        evaluation = Evaluation(num_examples, metrics)
        self.ask(SubmitEvaluation(client_id, token, number, attempt, self.slice_of(client_id), evaluation))

    @rule(client_id=CLIENTS, twist=TWISTS)
    def fail(self, client_id: str, twist: str) -> None:
        self.ask(Fail(client_id, self.a_token(client_id, twist), "out_of_memory"))

    @rule(client_id=CLIENTS, is_lost=st.booleans())
    def note_silence(self, client_id: str, is_lost: bool) -> None:
        self.ask(NoteSilence(client_id, is_lost))

    @rule(client_id=CLIENTS)
    def leave(self, client_id: str) -> None:
        self.ask(Leave(client_id))

    @rule(client_id=CLIENTS)
    def evict(self, client_id: str) -> None:
        self.ask(Evict(client_id, "noise"))

    @rule(client_id=CLIENTS)
    def revoke(self, client_id: str) -> None:
        self.ask(Revoke(client_id, "taken back"))

    @rule(client_id=CLIENTS)
    def withdraw(self, client_id: str) -> None:
        self.ask(Withdraw(client_id))

    @rule(client_id=CLIENTS, rank=st.integers(0, 9))
    def set_rank(self, client_id: str, rank: int) -> None:
        self.ask(SetRank(client_id, rank))

    @rule(order=st.sampled_from([Pause(), Resume(), Resume()]))
    def pause_or_resume(self, order: Request) -> None:
        self.ask(order)

    @rule(number=SMALL, kind=st.sampled_from([CloseRound, AbortRound]))
    def close_or_abort(self, number: int, kind: type[CloseRound] | type[AbortRound]) -> None:
        self.ask(kind(number))

    @rule(twist=TWISTS)
    def publish(self, twist: str) -> None:
        number, attempt = self.a_round(twist)
        self.ask(Publish(number, attempt, f"adapter-{number}", REPORT))

    @rule(data=st.data())
    def repeat_something(self, data) -> None:
        if self.asked:
            self.ask(data.draw(st.sampled_from(self.asked)))

    @rule(seconds=st.sampled_from([0.0, 1.0, 99.0, 100.0, 1e7]))
    def time_passes(self, seconds: float) -> None:
        self.now += seconds
        self.ask(Tick())

    @rule()
    def restart(self) -> None:
        self.state = self.folded(*self.snapshot)

    @rule()
    def save_snapshot(self) -> None:
        self.snapshot = (len(self.journal), snapshot_of(self.state))

    # ------------------------------------------------------------ what always holds

    @invariant()
    def the_journal_folds_to_the_state_that_is_served(self) -> None:
        assert self.folded(0, snapshot_of(State())) == self.state
        assert self.folded(*self.snapshot) == self.state

    @invariant()
    def nothing_acknowledged_is_lost_or_counted_twice(self) -> None:
        opened = self.state.open
        if opened is not None and self.state.phase in (Phase.TRAINING, Phase.AGGREGATING):
            assert {c.client_id: c.update.digest for c in opened.contributions} == self.held()
        for record in self.state.history:
            counted = {c.client_id: c.update.digest for c in record.contributions}
            assert len(counted) == len(record.contributions)
            known = {k[2]: d for k, d in self.acknowledged.items() if k[:2] == (record.number, record.attempts)}
            assert counted == known

    @invariant()
    def what_is_to_be_done_follows_from_the_state(self) -> None:
        commands = pending(self.state)
        assert bool(commands) == (self.state.phase is Phase.AGGREGATING)
        for command in commands:
            assert command.previous_digest == self.state.adapter_digest
            assert {c.client_id: c.update.digest for c in command.inputs} == self.held()

    @invariant()
    def leases_and_rounds_only_rise(self) -> None:
        opened = self.state.open
        tokens = [a.lease_token for a in opened.assignments if a.lease_token] if opened else []
        assert len(set(tokens)) == len(tokens)
        assert all(token <= self.state.last_lease_token for token in tokens)
        assert self.state.last_lease_token >= self.highest_lease
        assert self.state.round >= self.highest_round
        assert [r.number for r in self.state.history] == list(range(1, self.state.round + 1))
        self.highest_lease, self.highest_round = self.state.last_lease_token, self.state.round

    @invariant()
    def evaluators_only_evaluate_and_the_best_adapter_is_the_best(self) -> None:
        self.best.compare(self.state)
        check_tasks(self.state)

    @invariant()
    def no_deleted_adapter_is_needed_and_discarded_rounds_are_in_none_that_is_used(self) -> None:
        state = self.state
        assert not state.required_blobs & self.deleted
        assert state.adapter_digest == f"adapter-{state.adapter_round}"
        kept = self.adapters[state.adapter_digest]
        assert {record.number for record in state.kept_history} == kept
        for digest in (state.earlier_digest, state.best.adapter_digest if state.best else ""):
            assert self.adapters.get(digest, kept) <= kept

    @invariant()
    def nothing_is_left_over_that_was_due(self) -> None:
        if self.state.rules is not None:
            # The clock may have advanced since the last request, but only a Tick or a request reads it.
            assert due(self.state, self.now) is None, "the cascade ended too early"

    @invariant()
    def it_can_always_say_why(self) -> None:
        assert explain(self.state, self.now)
        assert verdict_of(self.state, 1.0).sentence
        if self.state.open is not None:
            awaited(self.state, self.state.open)

    # ------------------------------------------------------------ little helpers

    def folded(self, sequence: int, snapshot: str) -> State:
        state = state_of(snapshot)
        for entry in self.journal[sequence:]:
            state = evolve(state, event_of(entry))
        return state

    def a_round(self, twist: str) -> tuple[int, int]:
        opened = self.state.open
        number, attempt = (opened.number, opened.attempt) if opened else (self.state.round, 1)
        numbers = {"older round": number - 1, "newer round": number + 1, "far round": number + 2}
        return numbers.get(twist, number), attempt + 1 if twist == "other attempt" else attempt

    def a_token(self, client_id: str, twist: str) -> int:
        held = self.lease_of(client_id)
        return {"no lease": 0, "older lease": max(0, held - 1), "newer lease": held + 1}.get(twist, held)

    def lease_of(self, client_id: str) -> int:
        part = self.state.open.assignment_of(client_id) if self.state.open else None
        return part.lease_token if part else 0

    def slice_of(self, client_id: str) -> str:
        return f"slice of {self.state.adapter_digest} for {client_id}"


def _is_brought_by_time(event: Event) -> bool:
    return type(event).__name__ in {
        "RoundOpened", "RoundClosed", "RoundExtended", "RoundAbandoned", "EvaluationClosed", "FederationStopped",
        "FederationReopened", "InvitedAwaited",
    }  # fmt: skip


def _played(histories: int) -> settings:
    """The same histories everywhere; make histories searches others."""
    return settings(
        max_examples=max(histories, settings.default.max_examples),
        stateful_step_count=50,
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
    )


class TestHistories(Histories.TestCase):
    settings = _played(20)


@pytest.mark.search
class TestManyHistories(Histories.TestCase):
    settings = _played(150)
