"""A simulated federation: the service's state machine, manifest, slices and aggregation, driven by one loop.

Requests, digests, wire rounding, seeds and cohorts are those of the service, so the published adapters are
byte-identical to what a coordinator and its workers would publish. Each client's DP-SGD parameters come from the
worker's privacy accounting. Time is simulated: it advances while waiting for a deadline, and while clients with a
`Speed` train and transfer. This module bases no decision on a clock and accesses no files.
"""

import json
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cache, cached_property, lru_cache, partial, reduce
from math import inf
from typing import Any

import numpy as np

from raflora.common.changes.row_file import RowFile
from raflora.common.changes.upload import ChangeLayout
from raflora.common.errors import NotFinite, OutOfBounds, RafloraError
from raflora.common.lora.adapter import Adapter, Factors, effective
from raflora.common.lora.codec import check_numbers, decode, digest_of, encode
from raflora.common.lora.head_statistics import MIN_CLASS_RECORDS, OutputLayer
from raflora.common.lora.moments import split_moments
from raflora.common.lora.statistics_file import (
    StatisticsLayout,
    check_statistics,
    decode_statistics,
    encode_statistics,
    from_secure_sum,
    max_count_of,
    secure_values,
)
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.modes import Protection
from raflora.common.recipe.cursor import Cursor, round_blocks
from raflora.common.recipe.partial_training import partial_weight
from raflora.common.recipe.update_weight import update_weight
from raflora.common.secure_aggregation.narrow_words import MAX_NARROW_MEMBERS
from raflora.common.secure_aggregation.roster import Attempt
from raflora.common.secure_aggregation.wide_sum import from_wide_words, to_wide_words
from raflora.common.telemetry.metric_names import LOSS
from raflora.coordinator.aggregation.merge import AggregationResult
from raflora.coordinator.aggregation.methods.hetlora import pruned_rank
from raflora.coordinator.aggregation.round import EffectiveUpdate, aggregate_adapters
from raflora.coordinator.aggregation.secure_aggregation import MaskedSum, apply_sum
from raflora.coordinator.federation.events import Event
from raflora.coordinator.federation.requests import (
    AbortRound,
    Claim,
    Fail,
    Initialize,
    Join,
    Outcome,
    Pause,
    Publish,
    PublishHead,
    Request,
    Resume,
    SetRank,
    SubmitEvaluation,
    SubmitUpdate,
    Tick,
)
from raflora.coordinator.federation.rounds import Assignment, Evaluation, Kind, OpenRound, ReplicaRecord, Update
from raflora.coordinator.federation.small_sites import rounds_covered
from raflora.coordinator.federation.state import Phase, Profile, State
from raflora.coordinator.federation.step import Aggregate, SumStatistics, pending, step
from raflora.coordinator.federation.transitions.deadlines import upload_by
from raflora.coordinator.federation.transitions.due import next_deadline
from raflora.coordinator.global_adapter.head_exchange import NoHead, publication, solve_head, summed
from raflora.coordinator.global_adapter.merging import change_rule, finish_round
from raflora.coordinator.global_adapter.noised_sums import after_head_sum, step_of, sum_request
from raflora.coordinator.global_adapter.server_momentum import momentum_of
from raflora.coordinator.manifest import Manifest, counts_facts, transfers_changes
from raflora.coordinator.moments_and_sketches.data_bases import mean_sketch, unmasked_sketch, with_bases
from raflora.simulation.clients.distribution import AdapterDistributor, ReceivedAdapter
from raflora.simulation.clients.local_work import (
    BaseChange,
    EvaluationSet,
    LocalTask,
    LocalUpdate,
    LocalWork,
    ParallelWork,
    SketchTask,
    SketchWork,
    StatisticsTask,
    StatisticsWork,
    SumTask,
    SumWork,
    WorkDiverged,
)
from raflora.simulation.data.population import SimulatedClient
from raflora.simulation.engine.base_change import accumulated, base_content, change_bytes, report_on_model
from raflora.simulation.engine.drift import Drifts, drifts_content, next_drifts
from raflora.simulation.engine.momenta import Momenta, momenta_content
from raflora.simulation.engine.noised_sum import claim_of, noised_sum, share_of_whole
from raflora.simulation.engine.secure_sum import Trained, secure_sketch_sum, secure_sum
from raflora.simulation.engine.timing import RoundTiming, Speed, timing_of
from raflora.simulation.engine.traffic import BaseDownloads, download_bytes, upload_bytes
from raflora.simulation.engine.transfers import RoundTransfers, TransferFiles
from raflora.simulation.experiment import PrivacySection
from raflora.simulation.seeds import seeded_generator
from raflora.worker.agent.privacy.accounting import noise_for
from raflora.worker.trainer_protocol import Privacy

MAX_WAITS = 3  # checks per attempt: the deadline, its extension, the end; more would indicate an endless loop
MAX_REASON_CHARS = 500  # the maximum length of a failure reason in the journal
DIVERGENCES = (WorkDiverged, NotFinite, OutOfBounds)  # errors that mean training has diverged


@dataclass(frozen=True)
class Setup:
    """The immutable configuration of a simulated federation."""

    manifest: Manifest
    population: Sequence[SimulatedClient]
    work: LocalWork
    dropout: float = 0.0  # the probability that an invited client never responds
    privacy: PrivacySection | None = None  # applies to every client
    has_builtin_training: bool = True  # False: a custom training script trains the clients
    speeds: Mapping[str, Speed] = field(default_factory=dict)  # by client; empty: training takes no time

    @property
    def is_private(self) -> bool:
        """Whether the clients have a privacy budget."""
        return self.privacy is not None and bool(self.privacy.epsilon)

    @property
    def sends_statistics(self) -> bool:
        """Whether the clients offer head statistics or a sketch. As in the service, scripts and DP-SGD sites do not."""
        if self.manifest.adapter.has_data_bases:
            return self._describes_inputs
        can_collect = self.has_builtin_training and isinstance(self.work, StatisticsWork)
        uses_dp_sgd = self.is_private and self.manifest.protection is not Protection.PRIVATE
        return self.manifest.closed_form_layer is not None and can_collect and not uses_dp_sgd

    @property
    def sends_moments(self) -> bool:
        """Whether the clients send input moments with their updates."""
        return self.manifest.adapter.merges_by_moments and self._describes_inputs

    @property
    def _describes_inputs(self) -> bool:
        return self.has_builtin_training and isinstance(self.work, SketchWork) and not self.is_private


@dataclass(frozen=True)
class Checkpoint:
    """A federation's state between two rounds, with everything needed to resume it."""

    state: State
    now: float  # federation seconds
    adapter: Adapter  # the effective global adapter
    base: BaseChange = field(default_factory=dict)  # accumulated over all rounds; empty for most methods
    downloads: BaseDownloads = field(default_factory=BaseDownloads)  # downloads of base model changes
    earlier: Adapter | None = None  # the global adapter before `adapter`, while server momentum needs it
    drifts: Drifts = field(default_factory=dict)  # of the clients that trained in the last round
    positions: Mapping[str, float] = field(default_factory=dict)  # with `rounds.passes`, in each client's records
    momenta: Momenta = field(default_factory=dict)  # of the clients that trained in the last round
    transfers: TransferFiles | None = None  # with `adapter.transfer = "changes"`

    @property
    def freezes_head(self) -> bool:
        """Whether the head was computed in closed form."""
        return self.state.freezes_head

    @property
    def is_over(self) -> bool:
        """Whether no further round will be published, because the federation has finished or paused itself."""
        return self.state.phase is Phase.FINISHED or self.state.is_paused


@dataclass(frozen=True)
class CheckpointUpdate:
    """A federation's new checkpoint and the events that led to it."""

    checkpoint: Checkpoint
    events: tuple[tuple[float, Event], ...]  # federation time, event


@dataclass(frozen=True)
class Candidate:
    """An aggregated round that is about to be published."""

    number: int
    adapter: Adapter
    base: BaseChange


@dataclass(frozen=True)
class Evaluations:
    """A candidate's evaluation results, as plain JSON for the round's record."""

    accuracy: tuple[Mapping[str, Any], ...] = ()  # one entry per evaluation with finite results
    diverged_ranks: tuple[int, ...] = ()  # the ranks whose evaluation was not finite


@dataclass(frozen=True)
class RoundCallbacks:
    """Evaluation and progress callbacks. Neither affects the published adapter."""

    measure: Callable[[Candidate], Evaluations] = lambda _: Evaluations()
    trained: Callable[[OpenRound, int], None] = lambda *_: None  # receives the round and the number of clients done


def initialize_federation(setup: Setup) -> CheckpointUpdate:
    """Initialize the federation and let every client join before the first round opens."""
    manifest = setup.manifest
    adapter = manifest.first_adapter()
    driver = _FederationDriver(setup, Checkpoint(State(), 0.0, adapter))
    has_noised_sums = manifest.protection is Protection.PRIVATE  # where one client may stand for a trusted curator
    fewest = manifest.aggregation.min_organisations if manifest.protection is Protection.SECURE else 0
    rules = replace(manifest.rules, masks_updates=False, min_organisations=fewest)
    driver.ask(Initialize(rules, digest_of(manifest.content), digest_of(encode(adapter))))
    driver.ask(Pause())  # otherwise the first round would invite only the clients that joined first
    for client in setup.population:
        claim = claim_of(setup.privacy, client.num_examples) if has_noised_sums else None
        profile = Profile(client.rank, client.num_examples, privacy=claim, sends_statistics=setup.sends_statistics)
        if rules.planning and setup.has_builtin_training and not setup.is_private:
            profile = replace(profile, min_round_examples=1)
        driver.ask(Join(client.client_id, client.client_id, profile))
    driver.ask(Resume())
    return driver.advance()


def publish_next(setup: Setup, checkpoint: Checkpoint, watching: RoundCallbacks = RoundCallbacks()) -> CheckpointUpdate:
    """Run until one more round is published, or until the federation pauses itself because it cannot publish."""
    driver = _FederationDriver(setup, checkpoint)
    while not driver.checkpoint.is_over and driver.checkpoint.state.round == checkpoint.state.round:
        driver.attempt(watching)
    return driver.advance()


def has_diverged(reason: str) -> bool:
    """Return whether a round was aborted because of divergence, and not only because of absent clients."""
    return any(f"{kind.reason}: " in reason for kind in DIVERGENCES)


class _FederationDriver:
    """A driver that sends requests to the state machine and collects the resulting state and events."""

    def __init__(self, setup: Setup, checkpoint: Checkpoint) -> None:
        self.checkpoint = checkpoint
        self._setup = setup
        self._events: list[tuple[float, Event]] = []
        self._download_bytes = 0  # since the last published round
        self._upload_bytes = 0
        self._trained: dict[str, Trained] = {}  # under secure aggregation, by client
        self._timings: dict[str, RoundTiming] = {}  # of the clients that are at work, if they have speeds
        self._positions: dict[str, float] = {}  # after the updates of the current attempt
        self._momenta: dict[str, bytes] = {}
        self._whitening = b""  # between the sums of a private head, which all precede the first checkpoint
        self._started = time.perf_counter()
        self._cpu_started = time.process_time()

    @cached_property
    def _transfers(self) -> RoundTransfers | None:
        """The transfers of changes in this driver's round. They are first needed after any exchange."""
        manifest = self._setup.manifest
        at = self.checkpoint
        if not transfers_changes(manifest):
            return None
        return RoundTransfers(manifest, at.adapter, at.state.start_replica, at.transfers)

    def advance(self) -> CheckpointUpdate:
        return CheckpointUpdate(self.checkpoint, tuple(self._events))

    def ask(self, request: Request) -> Outcome:
        """Apply one request. Raises the corresponding error if the request is rejected."""
        now = self.checkpoint.now
        before = self.checkpoint
        transition = step(before.state, request, now, progress_at=lambda name: now if name in self._timings else -inf)
        downloads = before.downloads
        for event in transition.events:
            downloads = downloads.after(event, before.state.round)
        self.checkpoint = replace(before, state=transition.state, downloads=downloads)
        self._events += [(now, event) for event in transition.events]
        return transition.outcome

    def attempt(self, callbacks: RoundCallbacks) -> None:
        """Run one attempt of the open round, until it is published or aborted."""
        opened = self.checkpoint.state.open
        assert opened is not None, "a federation that is not over has a round open"  # noqa: S101
        if opened.kind is Kind.EVALUATE:
            self._evaluate(opened)
            return
        if self._setup.manifest.protection is Protection.PRIVATE:
            self._add_noised_sums(opened, callbacks)
            return
        if opened.kind is Kind.STATISTICS and self._setup.manifest.adapter.has_data_bases:
            self._exchange_sketches(opened, callbacks)
            return
        if opened.kind is Kind.STATISTICS:
            self._exchange_statistics(opened, callbacks)
            return
        updates, shrunk = self._train(opened, callbacks)
        self._wait_for_the_end(opened)
        for command in pending(self.checkpoint.state):
            self._aggregate(command, updates, shrunk, callbacks)

    def _evaluate(self, opened: OpenRound) -> None:
        """Score the published adapter on each client's validation records. It takes no time, and none drops out."""
        setup = self._setup
        clients = {client.client_id: client for client in setup.population}
        for_rank = cache(AdapterDistributor(setup.manifest, self.checkpoint.adapter).for_rank)
        setup.work.put_base(self.checkpoint.base)
        for assignment in opened.assignments:
            name = assignment.client_id
            got = for_rank(assignment.rank)
            self.ask(Claim(name, opened.kind, opened.number, opened.attempt, got.digest))
            token = self.checkpoint.state.last_lease_token
            scaling = setup.manifest.scaling(assignment.rank)
            evaluate = partial(setup.work.evaluate, got.adapter, scaling=scaling, remainder=got.remainder)
            evaluation = Evaluation(0)
            if clients[name].validation.size:
                found = evaluate(EvaluationSet("validation", clients[name].validation))
                evaluation = Evaluation(found.num_examples, {**found.metrics, LOSS: found.loss})
            if counts_facts(setup.manifest):
                evaluation = replace(
                    evaluation, sums=evaluate(EvaluationSet("facts", clients[name].train)).knowledge.sums
                )
            self.ask(SubmitEvaluation(name, token, opened.number, opened.attempt, got.digest, evaluation))

    def _add_noised_sums(self, opened: OpenRound, callbacks: RoundCallbacks) -> None:
        """Run a private federation's exchange or round. Clients drop out only of rounds."""
        setup = self._setup
        state = self.checkpoint.state
        manifest = self._setup.manifest
        assert isinstance(setup.work, SumWork), "a custom training script has no noised sums"  # noqa: S101
        request = sum_request(manifest, state, opened, self._whitening)
        got = AdapterDistributor(manifest, self.checkpoint.adapter).for_rank(manifest.adapter.global_rank)
        tasks = []
        for client in setup.population:
            assignment = opened.assignment_of(client.client_id)
            if assignment is None or (opened.kind is Kind.TRAIN and _drops_out(setup, opened, client.client_id)):
                continue
            tasks.append((assignment, SumTask(client, got.adapter, manifest.scaling(assignment.rank), request)))
        if isinstance(setup.work, ParallelWork):
            setup.work.expect([task for _, task in tasks])
        values = {}
        for assignment, task in tasks:
            token = self._claim(opened, assignment, got.digest)
            name = assignment.client_id
            values[name] = setup.work.clipped_sum(task)
            update = Update(digest_of(values[name].tobytes()), values[name].nbytes, task.client.num_examples)
            self.ask(SubmitUpdate(name, token, opened.number, opened.attempt, got.digest, update))
            self._upload_bytes += update.size_bytes
            callbacks.trained(replace(opened, number=opened.number or 1), len(values))
        self._wait_for_the_end(opened)
        for command in pending(self.checkpoint.state):
            seed = f"{manifest.rounds.seed}/{opened.number}/{opened.attempt}"
            total = noised_sum(values, state, share_of_whole(manifest, state, request.query), seed)
            if opened.kind is Kind.TRAIN:
                self._aggregate(command, {}, {}, callbacks, step_of(manifest, opened, total))
                continue
            adapter, self._whitening = after_head_sum(manifest, self.checkpoint.adapter, request, total)
            self.checkpoint = replace(self.checkpoint, adapter=adapter)
            self.ask(PublishHead(command.attempt, digest_of(encode(adapter)), digest_of(self._whitening), 0))

    # ------------------------------------------------------------ the closed-form head

    def _exchange_statistics(self, opened: OpenRound, callbacks: RoundCallbacks) -> None:
        """Sum all clients' head statistics and publish the head. If they determine none, the head is trained."""
        manifest = self._setup.manifest
        layer = self._setup.manifest.closed_form_layer
        assert layer is not None, "an exchange opened in a federation without a closed-form head"  # noqa: S101
        try:
            contents = self._statistics(opened, layer, callbacks)
            layout = manifest.statistics_layout
            if manifest.protection.is_masked:
                words = (to_wide_words(secure_values(content, layout, "a client"), 1) for content in contents)
                total, impurities = from_secure_sum(from_wide_words(reduce(np.add, words)), layout)
            else:
                total, impurities = summed(decode_statistics(content, layout, "a client") for content in contents)
            (command,) = pending(self.checkpoint.state)
            assert isinstance(command, SumStatistics), "all clients have sent their statistics"  # noqa: S101
            adapter = solve_head(command, self.checkpoint.adapter, (total, impurities), manifest)
        except (NoHead, *DIVERGENCES) as error:
            self.ask(AbortRound(opened.number, _failure_reason(error)))
            return
        stored = digest_of(encode_statistics(total, StatisticsLayout(layer, is_sum=True)))
        self.checkpoint = replace(self.checkpoint, adapter=adapter)
        self.ask(publication(command, total, impurities, (digest_of(encode(adapter)), stored), manifest.recipe))

    def _statistics(self, opened: OpenRound, layer: OutputLayer, callbacks: RoundCallbacks) -> Iterator[bytes]:
        """Submit and yield each client's statistics, checked as by a coordinator. No client drops out."""
        manifest = self._setup.manifest
        work = self._setup.work
        layout = StatisticsLayout(layer)
        assert isinstance(work, StatisticsWork), "the clients offered statistics"  # noqa: S101
        clients = {client.client_id: client for client in self._setup.population}
        for_rank = cache(AdapterDistributor(manifest, self.checkpoint.adapter).for_rank)
        work.put_base(self.checkpoint.base)
        for assignment in opened.assignments:
            client = clients[assignment.client_id]
            got = for_rank(assignment.rank)
            token = self._claim(opened, assignment, got.digest)
            name = client.client_id
            task = StatisticsTask(client, got.adapter, layer, 1 if manifest.protection.is_masked else MIN_CLASS_RECORDS)
            content = encode_statistics(work.collect(task), layout)
            statistics = decode_statistics(content, layout, name)
            check_statistics(statistics, max_count_of(manifest.model.task, client.num_examples), name)
            update = Update(digest_of(content), len(content), client.num_examples)
            self.ask(SubmitUpdate(name, token, opened.number, opened.attempt, got.digest, update))
            self._upload_bytes += len(content)
            callbacks.trained(replace(opened, number=1), 0)
            yield content

    # ------------------------------------------------------------ bases from the data

    def _exchange_sketches(self, opened: OpenRound, callbacks: RoundCallbacks) -> None:
        """Average all clients' basis sketches, and publish the initial adapter with their directions."""
        manifest = self._setup.manifest
        try:
            sketches = list(self._sketches(opened, callbacks))
        except DIVERGENCES as error:
            self.ask(AbortRound(opened.number, _failure_reason(error)))
            return
        if manifest.protection.is_masked:
            mean = unmasked_sketch(secure_sketch_sum(manifest, sketches))
        else:
            num_examples = [client.num_examples for client, _ in sketches]
            mean = mean_sketch([sketch for _, sketch in sketches], num_examples, manifest.adapter.global_rank)
        adapter = with_bases(self.checkpoint.adapter, mean)
        self.checkpoint = replace(self.checkpoint, adapter=adapter)
        self.ask(PublishHead(opened.attempt, digest_of(encode(adapter)), "", 0))

    def _sketches(self, opened: OpenRound, callbacks: RoundCallbacks) -> Iterator[tuple[SimulatedClient, Adapter]]:
        """Submit and yield each client's sketch, in the order of the client IDs. No client drops out."""
        manifest = self._setup.manifest
        work = self._setup.work
        assert isinstance(work, SketchWork), "the clients offered sketches"  # noqa: S101
        clients = {client.client_id: client for client in self._setup.population}
        for_rank = cache(AdapterDistributor(manifest, self.checkpoint.adapter).for_rank)
        work.put_base(self.checkpoint.base)
        for assignment in sorted(opened.assignments, key=lambda each: each.client_id):
            name = assignment.client_id
            got = for_rank(assignment.rank)
            token = self._claim(opened, assignment, got.digest)
            layout = manifest.sketch_layout(assignment.rank)
            plan = manifest.plan(1, name)
            task = SketchTask(clients[name], got.adapter, manifest.scaling(assignment.rank), plan, layout.rank)
            content = encode(work.sketch(task), layout.dtype)
            update = Update(digest_of(content), len(content), task.client.num_examples)
            self.ask(SubmitUpdate(name, token, opened.number, opened.attempt, got.digest, update))
            self._upload_bytes += len(content)
            callbacks.trained(replace(opened, number=1), 0)
            yield task.client, decode(content, layout, name)

    # ------------------------------------------------------------ the clients' part

    def _train(self, opened: OpenRound, callbacks: RoundCallbacks) -> tuple[dict[str, EffectiveUpdate], dict[str, int]]:
        """Train the round's clients. Return their updates, and the new ranks of the clients that pruned."""
        setup = self._setup
        checkpoint = self.checkpoint
        updates: dict[str, EffectiveUpdate] = {}
        shrunk: dict[str, int] = {}
        setup.work.put_base(checkpoint.base)
        # Sort by rank, so that the model changes rank as rarely as possible. The order does not affect the result.
        order = sorted(opened.assignments, key=lambda each: (each.rank, each.client_id))
        tasks = self._tasks(opened, order)
        if isinstance(setup.work, ParallelWork):
            setup.work.expect([task for task, _ in tasks.values()])
        self._positions = {}
        tokens = {}
        if self._timings:  # the clients start together, and finish in the order of their times
            order = sorted((a for a in order if a.client_id in tasks), key=lambda a: self._timings[a.client_id].seconds)
            tokens = {each.client_id: self._claim(opened, each, tasks[each.client_id][1]) for each in order}
        for done, assignment in enumerate(order):
            if done:
                callbacks.trained(opened, done)
            if self._timings:
                self._advance_to(opened.opened_at + self._timings[assignment.client_id].seconds, opened)
            if not self._is_open(opened) or self.checkpoint.state.phase is Phase.AGGREGATING:
                break  # too many clients have failed, or the remaining ones are late
            if assignment.client_id not in tasks:
                continue
            task, digest = tasks[assignment.client_id]
            token = tokens.get(assignment.client_id) or self._claim(opened, assignment, digest)
            try:
                update, rank = self._train_client(task)
                updates[assignment.client_id] = self._submit(opened, task, update, (token, digest))
            except DIVERGENCES as error:
                self.ask(Fail(assignment.client_id, token, _failure_reason(error)))
                continue
            self._upload_bytes += self._upload_size(opened, task, rank)
            if rank < assignment.rank:
                shrunk[assignment.client_id] = rank
        self._timings = {}
        callbacks.trained(opened, len(opened.assignments))
        return updates, shrunk

    def _tasks(self, opened: OpenRound, order: Sequence[Assignment]) -> dict[str, tuple[LocalTask, str]]:
        """Return the task and slice digest of each client that does not drop out."""
        setup = self._setup
        manifest = setup.manifest
        clients = {client.client_id: client for client in setup.population}
        state = self.checkpoint.state
        handout = self._transfers or AdapterDistributor(manifest, self.checkpoint.adapter)
        is_repeated_sum = manifest.protection.is_masked and opened.attempt > 1  # see worker/agent/momentum_store.py
        handed_out = dict[int, ReceivedAdapter]()
        tasks = {}
        for assignment in order:
            client_id = assignment.client_id
            rank = assignment.rank
            if _drops_out(setup, opened, client_id):
                continue
            if rank not in handed_out:
                handed_out[rank] = handout.for_rank(rank)
            got = handed_out[rank]
            client = clients[client_id]
            plan = manifest.plan(
                opened.number,
                client_id,
                num_rounds=opened.num_rounds,
                head=state.head,
                training=opened.training,
                num_sites=len(order),
            )
            cursor = Cursor(self.checkpoint.positions.get(client_id, 0.0))
            continues = state.clients[client_id].profile.min_round_examples
            task = LocalTask(
                client=client,
                adapter=got.adapter,
                scaling=manifest.scaling(rank),
                plan=plan,
                method=manifest.aggregation.options,
                remainder=got.remainder,
                extra_core_rank=manifest.extra_core_rank,
                privacy=privacy_of(setup.privacy, plan, client.num_examples, opened.num_rounds),
                drift=self.checkpoint.drifts.get(client_id, {}),
                momentum=b"" if is_repeated_sum else self.checkpoint.momenta.get(client_id, b""),
                sends_moments=setup.sends_moments,
                uses_flashcards=counts_facts(manifest),
                blocks=round_blocks(cursor, plan, client.num_examples) if continues else None,
            )
            tasks[client_id] = self._timed(task, opened) if setup.speeds else task, got.digest
        return tasks

    def _timed(self, task: LocalTask, opened: OpenRound) -> LocalTask:
        """Note how long the task takes, and return it with the step at which its client runs out of time."""
        manifest = self._setup.manifest
        name = task.client.client_id
        rank = task.adapter.rank
        sizes = self._download_size(opened, name, rank), self._upload_size(opened, task, rank)
        speed = self._setup.speeds[name]
        speed = replace(speed, uploads_partial_updates=False) if task.privacy else speed
        time_limit = upload_by(self.checkpoint.state, opened) - opened.opened_at
        timing = timing_of(
            speed,
            task.plan,
            task.client.num_examples,
            transfer_bytes=sizes,
            time_limit=time_limit,
            is_masked=manifest.protection.is_masked,
            block_ends=task.blocks.stops if task.blocks else (),
        )
        self._timings[name] = timing
        return replace(task, stops_after=timing.partial.steps if timing.partial else 0)

    def _download_size(self, opened: OpenRound, client_id: str, rank: int) -> int:
        if opened.kind is Kind.TRAIN and self._transfers:
            return self._transfers.download_bytes(client_id)
        return download_bytes(self._setup.manifest, rank)

    def _upload_size(self, opened: OpenRound, task: LocalTask, rank: int) -> int:
        is_narrow = bool(opened.change_bounds) and len(opened.assignments) <= MAX_NARROW_MEMBERS
        return upload_bytes(self._setup.manifest, rank, has_moments=task.sends_moments, is_narrow=is_narrow)

    def _advance_to(self, moment: float, opened: OpenRound) -> None:
        """Advance time to a moment, through the deadlines before it, unless one of them ends the round."""
        while self._is_open(opened) and (deadline := next_deadline(self.checkpoint.state)) is not None:
            self.checkpoint = replace(self.checkpoint, now=max(self.checkpoint.now, min(deadline, moment)))
            if moment < deadline:
                return
            self.ask(Tick())

    def _claim(self, opened: OpenRound, assignment: Assignment, digest: str) -> int:
        client_id = assignment.client_id
        self._download_bytes += self._download_size(opened, client_id, assignment.rank)
        if opened.kind is Kind.TRAIN and self._transfers:
            self._transfers.note_download(client_id)
        self._download_bytes += self.checkpoint.downloads.missed_bytes(client_id, self.checkpoint.base)
        self.ask(Claim(client_id, opened.kind, opened.number, opened.attempt, digest))
        return self.checkpoint.state.last_lease_token

    def _train_client(self, task: LocalTask) -> tuple[LocalUpdate, int]:
        """Train one client. Return its update and its rank after pruning."""
        trained = self._setup.work.train(task)
        if trained.momentum and task.plan.recipe.keeps_momentum:
            self._momenta[task.client.client_id] = trained.momentum
        share = task.method.prune_share
        if share == 0.0:
            return trained, trained.adapter.rank
        rank = pruned_rank(task.adapter, trained.adapter, share)
        return replace(trained, adapter=_truncate(trained.adapter, rank)), rank

    def _submit(
        self, opened: OpenRound, task: LocalTask, trained: LocalUpdate, lease: tuple[int, str]
    ) -> EffectiveUpdate:
        manifest = self._setup.manifest
        (token, slice_digest) = lease
        layout = manifest.update_layout(trained.adapter.rank, has_moments=task.sends_moments)
        client_id = task.client.client_id
        content = encode(trained.adapter, manifest.adapter.wire_dtype)
        check_numbers(content, layout, client_id)
        received = decode(content, layout, client_id)
        change = None
        if self._transfers and manifest.uploads_changes:
            content = self._transfers.upload(task, received)
            change = RowFile(content, ChangeLayout(layout), client_id)
        timing = self._timings.get(client_id)
        cut = timing.partial if timing else None
        examples = task.client.num_examples
        examples = partial_weight(examples, cut.steps, cut.planned_steps, task.plan.batch_size) if cut else examples
        update = Update(
            digest=digest_of(content),
            size_bytes=len(content),
            num_examples=examples,
            metrics={**trained.metrics, "train_loss": trained.train_loss},
            training_seconds=timing.training_seconds if timing else trained.seconds,
            partial=cut,
        )
        self.ask(SubmitUpdate(client_id, token, opened.number, opened.attempt, slice_digest, update))
        if manifest.protection.is_masked:
            weighted = replace(task.client, train=task.client.train[:examples])
            self._trained[client_id] = replace(task, client=weighted), received
        if task.blocks is not None:
            self._positions[client_id] = task.blocks.position_after(task.stops_after)
        scaling = task.scaling
        counted = update_weight(task.plan, examples, rounds_covered(self.checkpoint.state, opened.training, client_id))
        steps = manifest.steps(counted.examples, opened.training, cut)
        core_steps = manifest.core_steps(counted.examples, opened.training)
        adapter, moments = split_moments(effective(received, scaling=scaling))
        return EffectiveUpdate(client_id, adapter, counted.weight, steps, scaling, core_steps, moments, change)

    def _is_open(self, opened: OpenRound) -> bool:
        now_open = self.checkpoint.state.open
        return now_open is not None and (now_open.number, now_open.attempt) == (opened.number, opened.attempt)

    def _wait_for_the_end(self, opened: OpenRound) -> None:
        """Advance time to the round's deadlines until the round is closed or aborted."""
        for _ in range(MAX_WAITS):
            deadline = next_deadline(self.checkpoint.state)
            if deadline is None or not self._is_open(opened):
                return
            self.checkpoint = replace(self.checkpoint, now=max(self.checkpoint.now, deadline))
            self.ask(Tick())
        raise AssertionError(f"round {opened.number} is neither closed nor aborted after {MAX_WAITS} deadlines")

    # ------------------------------------------------------------ the coordinator's part

    def _aggregate(
        self,
        command: Aggregate,
        updates: Mapping[str, EffectiveUpdate],
        shrunk: Mapping[str, int],
        callbacks: RoundCallbacks,
        total: MaskedSum | None = None,
    ) -> None:
        """Aggregate and publish the round, or abort it with the reason. A private federation gives its step."""
        setup = self._setup
        state = self.checkpoint.state
        started = time.perf_counter()
        inputs = [updates[contribution.client_id] for contribution in command.inputs if total is None]
        try:
            options = setup.manifest.aggregation.options
            balances = setup.manifest.balances_slices
            rule = change_rule(setup.manifest, state)
            run = setup.work.run if isinstance(setup.work, ParallelWork) else map
            previous = self.checkpoint.adapter
            earlier = self.checkpoint.earlier
            momentum = momentum_of(command, setup.manifest, lambda _: earlier or previous)
            if setup.manifest.protection.is_masked:
                trained = {each.client_id: self._trained[each.client_id] for each in inputs}
                attempt = Attempt("", command.number, command.attempt)
                total = total or secure_sum(setup.manifest, attempt, trained, state.change_bounds)
                merged = apply_sum(previous, total, options, state.rank_levels, momentum, balances=balances)
            else:
                merged = aggregate_adapters(
                    previous, inputs, options, state.rank_levels, rule, run=run, momentum=momentum, balances=balances
                )
            merged = finish_round(merged, command, setup.manifest, state.rank_levels, previous.tensors.__getitem__)
            digest = digest_of(encode(merged.adapter))
            base = accumulated(self.checkpoint.base, merged.base_changes)
            report = merged.report
            if base:
                learned = report_on_model(base, merged.adapter, inputs, state.rank_levels)
                report = replace(learned, clipping=report.clipping)
        except (RafloraError, np.linalg.LinAlgError) as error:
            self.ask(AbortRound(command.number, f"the aggregation failed: {_failure_reason(error)}"))
            return
        replica = self._finish_transfers(command, merged)
        seconds = time.perf_counter() - started
        cpu_seconds = None if isinstance(setup.work, ParallelWork) else time.process_time() - self._cpu_started
        first = Evaluations() if state.round else callbacks.measure(Candidate(0, previous, self.checkpoint.base))
        evaluations = callbacks.measure(Candidate(command.number, merged.adapter, base))
        evaluations = replace(evaluations, accuracy=first.accuracy + evaluations.accuracy)
        drifts = self._next_drifts(merged.adapter, replica, inputs)
        record = {
            "report": report.to_json(),
            "aggregation_seconds": seconds,
            "cpu_seconds": cpu_seconds,  # of training and aggregation, unless other processes did that work
            "simulation": asdict(self._simulation_record(change_bytes(merged.base_changes), base, drifts)),
            **asdict(evaluations),
        }
        for client_id, rank in sorted(shrunk.items()):
            self.ask(SetRank(client_id, rank))
        earlier = previous if state.known_rules.has_momentum and state.round else None
        self.checkpoint = replace(self.checkpoint, adapter=merged.adapter, base=base, earlier=earlier, drifts=drifts)
        self._keep_client_state()
        self.ask(Publish(command.number, command.attempt, digest, json.dumps(record), replica))

    def _next_drifts(self, merged: Adapter, replica: ReplicaRecord | None, inputs: Sequence[EffectiveUpdate]) -> Drifts:
        manifest = self._setup.manifest
        at = self.checkpoint
        has_few_records = at.state.open is not None and at.state.open.has_few_records
        if self._setup.is_private or not (manifest.corrects_drift or has_few_records):
            return {}
        after = RoundTransfers(manifest, merged, replica, at.transfers) if self._transfers else merged
        return next_drifts(manifest, self._transfers or at.adapter, after, inputs)

    def _keep_client_state(self) -> None:
        positions = {**self.checkpoint.positions, **self._positions}
        self.checkpoint = replace(self.checkpoint, positions=positions, momenta=self._momenta)

    def _finish_transfers(self, command: Aggregate, merged: AggregationResult) -> ReplicaRecord | None:
        if self._transfers is None:
            return None
        replica, files = self._transfers.finish(command, merged)
        self.checkpoint = replace(self.checkpoint, transfers=files)
        return replica

    def _simulation_record(self, newest_change_bytes: int, base: BaseChange, drifts: Drifts) -> "SimulatedRecord":
        return SimulatedRecord(
            download_bytes=self._download_bytes,
            upload_bytes=self._upload_bytes,
            newest_change_bytes=newest_change_bytes,
            base_digest=digest_of(base_content(base)) if base else "",
            seconds=time.perf_counter() - self._started,
            drifts_digest=digest_of(drifts_content(drifts)) if drifts else "",
            momenta_digest=digest_of(momenta_content(self._momenta)) if self._momenta else "",
            transfers_digest=digest_of(files.content) if (files := self.checkpoint.transfers) else "",
        )


@dataclass(frozen=True)
class SimulatedRecord:
    """The simulation's measurements, stored in a round's record next to the report."""

    download_bytes: int  # over all attempts of the round and all clients that fetched their task
    upload_bytes: int
    newest_change_bytes: int  # the size of this round's change to the base model
    base_digest: str  # the digest of the accumulated base model change; empty if there is none
    seconds: float  # wall-clock time on this machine; informational only
    drifts_digest: str = ""  # the digest of the clients' drifts for the next round; empty if there are none
    transfers_digest: str = ""  # likewise, of the TransferFiles
    momenta_digest: str = ""  # likewise


def _drops_out(setup: Setup, opened: OpenRound, client_id: str) -> bool:
    if setup.dropout == 0.0:
        return False
    name = f"dropout/{opened.number}/{opened.attempt}/{client_id}"
    return bool(seeded_generator(name, setup.manifest.rounds.seed).random() < setup.dropout)


def _truncate(adapter: Adapter, rank: int) -> Adapter:
    """Return the adapter with all directions from index `rank` on set to zero."""

    def cut(factors: Factors) -> Factors:
        lora_A = factors.lora_A.copy()
        lora_B = factors.lora_B.copy()
        lora_A[rank:] = 0.0
        lora_B[:, rank:] = 0.0
        return Factors(lora_A, lora_B)

    return Adapter({name: cut(factors) for name, factors in adapter.modules.items()}, adapter.tensors)


def _failure_reason(error: Exception) -> str:
    """Format an error as a failure reason that `has_diverged` can recognize."""
    reason = error.reason if isinstance(error, RafloraError) else type(error).__name__
    return f"{reason}: {error}"[:MAX_REASON_CHARS]


def privacy_of(
    section: PrivacySection | None, plan: TrainingPlan, num_examples: int, num_rounds: int
) -> Privacy | None:
    """Return a client's DP-SGD parameters for each of `num_rounds` rounds, or None without a privacy budget."""
    if section is None or not section.epsilon:
        return None
    per_epoch = -(-num_examples // plan.batch_size)
    steps = plan.local_steps or -(-per_epoch * plan.local_epochs // 1)
    rate = min(1.0, plan.batch_size / num_examples)
    delta = section.delta or 1 / (10 * num_examples)
    noise = _noise(section.epsilon, delta, rate, int(steps) * num_rounds)
    return Privacy(noise=noise, clip=section.clip, sampling_rate=rate, steps=int(steps))


@lru_cache(maxsize=4096)
def _noise(epsilon: float, delta: float, rate: float, steps: int) -> float:
    return noise_for(epsilon, delta, spent=(), planned=[(rate, steps)])
