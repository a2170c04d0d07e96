"""Arbitrary histories: requests in any order, repeated or late, with clock jumps and restarts in between.

The model is small: the acknowledgments, the highest lease and the highest round. In every history, the journal replays
to the served state, nothing acknowledged is lost or counted twice, and a rejected request changes nothing.
Evaluators join and leave among the clients. They never train, and the best adapter must match the model's.
Settings change and rounds are rolled back, always to an adapter that a coordinator would still have.
Under secure aggregation, sites drop out at any step of a round or an evaluation, and an announced sum never changes.
"""

from collections.abc import Iterable
from dataclasses import replace

import pytest
from best_model import BestModel, check_tasks
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule
from plans import config_of
from rounds import REPORT, RULES
from summary_properties import check_advice_is_accepted, check_figures_have_sources, check_verdict_stays

from raflora.common.errors import RafloraError
from raflora.common.secure_aggregation.roster import MaskedStep, threshold_of
from raflora.coordinator.federation.events import (
    AdapterPublished,
    ClientRevoked,
    ClientWithdrawn,
    Event,
    MembershipChanged,
    RolledBack,
    RoundAbandoned,
    RoundClosed,
    StepOpened,
    UpdateAccepted,
)
from raflora.coordinator.federation.evolve import evolve
from raflora.coordinator.federation.explain import explain
from raflora.coordinator.federation.requests import (
    AbortRound,
    AnswerStep,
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
    PublishSums,
    Request,
    RequestAudit,
    Resume,
    Revoke,
    RollBack,
    SetRank,
    Stop,
    SubmitEvaluation,
    SubmitUpdate,
    Tick,
    Withdraw,
)
from raflora.coordinator.federation.rounds import Evaluation, Kind, PartialSteps, SecureSum, Update
from raflora.coordinator.federation.rules import Recovery, StoppingRules, Timing
from raflora.coordinator.federation.schedule import Training
from raflora.coordinator.federation.state import Membership, Phase, Profile, State
from raflora.coordinator.federation.step import SumReports, pending, step
from raflora.coordinator.federation.transitions.due import awaited, due
from raflora.coordinator.stores.entry import Entry
from raflora.coordinator.stores.event_codec import entry_of, event_of, snapshot_of, state_of
from raflora.coordinator.watching.summary import summary_of
from raflora.coordinator.watching.verdict import verdict_of

CONFIG = config_of()
NAMES = ("ada", "bob", "cem", "dan", "eve")
CLIENTS = st.sampled_from(NAMES)
RANKS = st.sampled_from([2, 4, 8])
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
    timing=st.sampled_from([None, Timing(max_wait_seconds=300.0, finish_in_seconds=200.0)]),
)


class Histories(RuleBasedStateMachine):
    """One federation that receives arbitrary requests."""

    def __init__(self) -> None:
        super().__init__()
        self.state = State()
        self.now = 0.0
        self.journal: list[Entry] = []
        self.folds: dict[tuple[int, str], tuple[int, State]] = {}  # by snapshot: how far it is folded, and to what
        self.snapshot: tuple[int, str] = (0, snapshot_of(State()))
        self.asked: list[Request] = []  # for repetitions
        self.acknowledged: dict[tuple[int, int, str], str] = {}  # round, attempt, client: digest
        self.highest_lease = self.highest_round = 0
        self.best = BestModel()
        self.adapters = {"adapter-0": frozenset[int]()}  # those on disk, each with the rounds that are in it
        self.deleted: set[str] = set()
        self.shut_out: set[tuple[int, int, str]] = set()  # whose masked update is dropped when the arrivals are listed

    # ------------------------------------------------------------ one request

    def ask(self, request: Request) -> None:
        if isinstance(request, RollBack) and f"adapter-{request.number}" in self.deleted:
            return  # the service refuses it
        before = snapshot_of(self.state)
        held = self.lease_of(getattr(request, "client_id", ""))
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
        if isinstance(request, SubmitUpdate) and transition.outcome is Outcome.ACCEPTED:
            assert transition.events[0] == UpdateAccepted(request.client_id, request.update)
            assert request.lease_token == held, "a dead lease was honoured"

    def follow(self, events: Iterable[Event]) -> None:
        """Update the model: an update counts until its round is abandoned or its client is removed."""
        state = self.state
        for event in events:
            opened = state.open
            self.best.follow(state, event)
            check_verdict_stays(state, event)
            if isinstance(event, UpdateAccepted):
                assert opened is not None
                key = (opened.number, opened.attempt, event.client_id)
                assert key not in self.acknowledged, "two updates for one task"
                self.acknowledged[key] = event.update.digest
            if isinstance(event, RoundClosed):
                assert opened is not None
                assert (
                    opened.kind is Kind.EVALUATE or {c.client_id: c.update.digest for c in event.inputs} == self.held()
                )
            if isinstance(event, AdapterPublished):
                self.adapters[event.adapter_digest] = self.adapters[state.adapter_digest] | {state.round + 1}
            if isinstance(event, RoundAbandoned | RolledBack) and opened is not None and opened.kind is Kind.TRAIN:
                self.acknowledged = {k: d for k, d in self.acknowledged.items() if k[0] != opened.number}
            is_eviction = isinstance(event, MembershipChanged) and event.membership is Membership.EVICTED
            is_shut_out = is_eviction or isinstance(event, ClientRevoked | ClientWithdrawn)
            if is_shut_out and opened is not None and state.phase is Phase.TRAINING:
                self.shut_out.add((opened.number, opened.attempt, event.client_id))
            if isinstance(event, StepOpened) or (opened is not None and opened.step is MaskedStep.WORK):
                self.acknowledged = {k: d for k, d in self.acknowledged.items() if k not in self.shut_out}
                self.shut_out.clear()
            if opened is None:
                self.shut_out.clear()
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
        partial = PartialSteps(4, 9) if digest == "two" else None
        update = Update(f"{digest} of {client_id}", 100, 10, {"train_loss": 0.1 + 0.2}, 1e-9, partial)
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

    @rule(order=st.sampled_from([Pause(), Stop(), Resume(), Resume()]))
    def pause_or_resume(self, order: Request) -> None:
        self.ask(order)

    @rule(again=st.booleans())
    def audit(self, again: bool) -> None:
        self.ask(RequestAudit(again))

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
        del self.folds[self.snapshot]  # the served state is never compared with itself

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
        if opened is not None and opened.kind is Kind.TRAIN:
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
            is_of_reports = isinstance(command, SumReports)
            assert is_of_reports or {c.client_id: c.update.digest for c in command.inputs} == self.held()

    @invariant()
    def leases_and_rounds_only_rise(self) -> None:
        opened = self.state.open
        tokens = [a.lease_token for a in opened.assignments if a.lease_token] if opened else []
        assert len(set(tokens)) == len(tokens)
        assert all(token <= self.state.last_lease_token for token in tokens)
        assert self.state.last_lease_token >= self.highest_lease
        assert self.state.round >= self.highest_round
        assert [r.number for r in self.state.history] == list(range(1, self.state.round + 1))
        self.highest_lease = self.state.last_lease_token
        self.highest_round = self.state.round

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
    def every_figure_names_its_round_and_its_sites(self) -> None:
        check_figures_have_sources(self.state)

    @invariant()
    def it_accepts_every_step_that_it_advises(self) -> None:
        check_advice_is_accepted(self.state, self.now)

    @invariant()
    def it_can_always_say_why(self) -> None:
        assert explain(self.state, self.now)
        assert verdict_of(self.state, 1.0).sentence
        assert summary_of(self.state, CONFIG, verdict_of(self.state, 1.0)).next_step.command
        if self.state.open is not None:
            awaited(self.state, self.state.open)

    # ------------------------------------------------------------ little helpers

    def folded(self, sequence: int, snapshot: str) -> State:
        """Fold the journal from a snapshot on. The journal only grows, so a fold continues where it stopped."""
        done, state = self.folds.get((sequence, snapshot)) or (sequence, state_of(snapshot))
        for entry in self.journal[done:]:
            state = evolve(state, event_of(entry))
        self.folds[sequence, snapshot] = (len(self.journal), state)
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


class SecureHistories(Histories):
    """A federation with core matrices and evaluations in secure sums."""

    def __init__(self) -> None:
        super().__init__()
        self.summed: set[int] = set()  # the rounds whose evaluation has a published sum
        self.announced: dict[tuple[Kind, int, float, int], object] = {}  # the members and arrivals of each sum

    @initialize(rules=RULE_SETS, ranks=st.lists(RANKS, min_size=4, max_size=5), steps=st.integers(0, 12))
    def found(self, rules, ranks: list[int], steps: int) -> None:
        """Start at any step of the first sums, since few random histories would get there with enough sites."""
        secure = replace(rules, masks_updates=True, sums_reports=True, caps_rare_ranks=True, min_organisations=3)
        self.ask(Initialize(replace(secure, min_clients=len(ranks), evaluate_every=1), "manifest", "adapter-0"))
        for client_id, rank in zip(NAMES, ranks, strict=False):
            self.join(client_id, rank, client_id, False)
        self.ask(ChangeRules(replace(self.state.known_rules, min_clients=3)))
        self.steps_pass({"accuracy": 0.25}, steps, set())

    @rule(metrics=METRICS, steps=st.integers(1, 4), absent=st.sets(CLIENTS, max_size=1))
    def steps_pass(self, metrics: dict[str, float], steps: int, absent: set[str]) -> None:
        """The others answer these steps, and each ends at its deadline if need be."""
        for _ in range(steps):
            self.publish("")
            self.publish_sums("", metrics)
            for client_id in sorted(set(NAMES) - absent):
                self.work(client_id, metrics)
            if absent:
                self.time_passes(self.state.known_rules.round_deadline_seconds)

    @rule(metrics=METRICS)
    def everybody_works(self, metrics: dict[str, float]) -> None:
        self.steps_pass(metrics, len(MaskedStep) + 1, set())

    @rule(client_id=CLIENTS, metrics=METRICS)
    def work(self, client_id: str, metrics: dict[str, float]) -> None:
        if (opened := self.state.open) is None or self.state.takeable_by(client_id) is None:
            return
        given = self.slice_of(client_id)
        self.ask(Claim(client_id, opened.kind, opened.number, opened.attempt, given, step=opened.step))
        who = client_id, self.lease_of(client_id), opened.number, opened.attempt, given
        if (opened.kind, opened.step) == (Kind.TRAIN, MaskedStep.MASK):
            self.ask(SubmitUpdate(*who, Update(f"good of {client_id}", 100, 10)))
        elif (opened.kind, opened.step) != (Kind.EVALUATE, MaskedStep.WORK):
            self.answer(client_id, "", opened.step, opened.kind is Kind.EVALUATE)
        elif self.state.clients[client_id].profile.evaluates_only:
            self.ask(SubmitEvaluation(*who, Evaluation(10, metrics)))
        else:
            self.ask(SubmitEvaluation(*who, Evaluation(10, counts_status="summed"), keys=f"keys of {client_id}"))

    @rule(client_id=CLIENTS, twist=TWISTS, asked=st.sampled_from(MaskedStep), of_evaluation=st.booleans())
    def answer(self, client_id: str, twist: str, asked: MaskedStep, of_evaluation: bool) -> None:
        lease = client_id, self.a_token(client_id, twist), *self.a_round(twist)
        self.ask(AnswerStep(*lease, asked, f"{asked} of {client_id}", of_evaluation=of_evaluation))

    @rule(twist=TWISTS, metrics=METRICS)
    def publish_sums(self, twist: str, metrics: dict[str, float]) -> None:
        if self.state.phase is Phase.AGGREGATING:
            self.ask(PublishSums(*self.a_round(twist), SecureSum(), (Evaluation(40, metrics),)))

    def ask(self, request: Request) -> None:
        self.best.totals = request.totals if isinstance(request, PublishSums) else ()
        self.summed |= {request.number} if isinstance(request, PublishSums) else set()
        super().ask(request)
        opened = self.state.open
        if opened is not None and opened.step is MaskedStep.OPEN:
            parts = [(part.client_id, part.keys, part.shares, part.update) for part in opened.assignments]
            key = opened.kind, opened.number, opened.opened_at, opened.attempt
            assert self.announced.setdefault(key, parts) == parts, "an announced sum has changed"

    @invariant()
    def a_closed_sum_can_be_unmasked(self) -> None:
        for command in pending(self.state):
            parts = command.masked.assignments
            fewest = threshold_of(command.masked.roster_size)
            assert sum(bool(part.opening) for part in parts) >= fewest
            assert len(command.inputs) >= fewest
            assert all(part.keys and part.shares for part in parts if part.update)
            digests = {digest for part in parts for digest in (part.keys, part.shares, part.opening)} - {""}
            assert digests | {one.update.digest for one in command.inputs} <= self.state.required_blobs

    @invariant()
    def a_summed_evaluation_is_recorded_or_its_absence_explained(self) -> None:
        for record in self.state.history:
            results = [result for _, _, result in record.evaluations if result.is_summed]
            assert not any(result.metrics or result.counts or result.sums for result in results)
            assert not results or record.withheld or record.number in self.summed


def _is_brought_by_time(event: Event) -> bool:
    return type(event).__name__ in {
        "RoundOpened", "RoundClosed", "RoundExtended", "RoundAbandoned", "EvaluationClosed", "FederationStopped",
        "FederationReopened", "InvitedAwaited", "StepOpened",
    }  # fmt: skip


def _played(histories: int, steps: int = 50) -> settings:
    """The same histories everywhere; make histories searches others."""
    return settings(
        max_examples=max(histories, settings.default.max_examples),
        stateful_step_count=steps,
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
    )


@pytest.mark.search
class TestHistories(Histories.TestCase):
    settings = _played(150)


@pytest.mark.search
class TestSecureHistories(SecureHistories.TestCase):
    settings = _played(60, steps=15)
