"""A simulated federation: the service's state machine, manifest, slices and aggregation, driven by one loop.

Requests, digests, wire rounding, seeds and cohorts are those of the service, so the published adapters are
byte-identical to what a coordinator and its workers would publish. Each client's DP-SGD parameters come from the
worker's privacy accounting. Time is simulated: it advances only while waiting for a deadline. This module bases no
decision on a clock and accesses no files.
"""

import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cache, lru_cache

import numpy as np

from raflora.common.changes.row_file import RowFile
from raflora.common.changes.upload import ChangeLayout
from raflora.common.errors import RafloraError
from raflora.common.lora.adapter import Adapter, Factors, effective, seeded_generator
from raflora.common.lora.codec import check_numbers, decode, digest_of, encode
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.modes import Protection
from raflora.common.recipe.cursor import Cursor, round_blocks
from raflora.common.recipe.update_weight import update_weight
from raflora.common.secure_aggregation.narrow_words import MAX_NARROW_MEMBERS
from raflora.common.secure_aggregation.roster import Attempt
from raflora.common.secure_aggregation.training_roster import steps_in
from raflora.coordinator.aggregation.merge import AggregationResult, RoundMerge
from raflora.coordinator.aggregation.methods.hetlora import pruned_rank
from raflora.coordinator.aggregation.round import EffectiveUpdate, aggregate_adapters
from raflora.coordinator.aggregation.secure_aggregation import MaskedSum
from raflora.coordinator.federation.requests import (
    AbortRound,
    Fail,
    Initialize,
    Join,
    Pause,
    Publish,
    PublishHead,
    Resume,
    SetRank,
    SubmitUpdate,
)
from raflora.coordinator.federation.rounds import Assignment, Kind, OpenRound, ReplicaRecord, Update
from raflora.coordinator.federation.small_sites import rounds_covered
from raflora.coordinator.federation.state import Phase, Profile, State
from raflora.coordinator.federation.step import Aggregate, pending
from raflora.coordinator.global_adapter.merging import change_rule, finish_round
from raflora.coordinator.global_adapter.noised_sums import after_head_sum, step_of, sum_request
from raflora.coordinator.global_adapter.server_momentum import momentum_of
from raflora.coordinator.settings_rules import counts_facts, rules_of
from raflora.simulation.clients.distribution import AdapterDistributor
from raflora.simulation.clients.local_work import LocalTask, LocalUpdate, ParallelWork, SumTask, SumWork
from raflora.simulation.engine.base_change import accumulated, change_bytes, report_on_model
from raflora.simulation.engine.drift import Drifts, next_drifts
from raflora.simulation.engine.driver import (
    DIVERGENCES,
    Candidate,
    Checkpoint,
    CheckpointUpdate,
    Driver,
    Evaluations,
    RoundCallbacks,
    Setup,
    failure_reason,
)
from raflora.simulation.engine.exchanges import evaluate_published, exchange_statistics
from raflora.simulation.engine.secure_sum import Trained, claim_of, noised_sum, secure_sum, share_of_whole, trained_of
from raflora.simulation.engine.traffic import upload_bytes
from raflora.simulation.engine.transfers import RoundTransfers
from raflora.simulation.experiment import PrivacySection
from raflora.worker.agent.privacy.accounting import noise_for
from raflora.worker.trainer_protocol import Privacy


def initialize_federation(setup: Setup) -> CheckpointUpdate:
    """Initialize the federation and let every client join before the first round opens."""
    manifest = setup.manifest
    adapter = manifest.first_adapter()
    driver = Driver(setup, Checkpoint(State(), 0.0, adapter))
    has_noised_sums = manifest.protection is Protection.PRIVATE  # where one client may stand for a trusted curator
    fewest = manifest.aggregation.min_organisations if manifest.protection is Protection.SECURE else 0
    rules = replace(rules_of(manifest), masks_updates=False, min_organisations=fewest)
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
    driver = _RoundDriver(setup, checkpoint)
    while not driver.checkpoint.is_over and driver.checkpoint.state.round == checkpoint.state.round:
        driver.attempt(watching)
    return driver.advance()


class _RoundDriver(Driver):
    """A driver that trains and aggregates one round."""

    def __init__(self, setup: Setup, checkpoint: Checkpoint) -> None:
        super().__init__(setup, checkpoint)
        self._trained: dict[str, Trained] = {}  # under secure aggregation, by client
        self._positions: dict[str, float] = {}  # after the updates of the current attempt
        self._whitening = b""  # between the sums of a private head, which all precede the first checkpoint
        self._started = time.perf_counter()
        self._cpu_started = time.process_time()

    def attempt(self, callbacks: RoundCallbacks) -> None:
        """Run one attempt of the open round, until it is published or aborted."""
        opened = self.checkpoint.state.open
        assert opened is not None, "a federation that is not over has a round open"  # noqa: S101
        manifest = self.setup.manifest
        if opened.kind is Kind.EVALUATE:
            evaluate_published(self, opened)
        elif manifest.protection is Protection.PRIVATE:
            self._add_noised_sums(opened, callbacks)
        elif opened.kind is Kind.STATISTICS:
            exchange_statistics(self, opened, callbacks)
        else:
            updates, shrunk = self._train(opened, callbacks)
            self._wait_for_the_end(opened)
            for command in pending(self.checkpoint.state):
                self._aggregate(command, updates, shrunk, callbacks)

    def _add_noised_sums(self, opened: OpenRound, callbacks: RoundCallbacks) -> None:
        """Run a private federation's exchange or round. Clients drop out only of rounds."""
        setup = self.setup
        state = self.checkpoint.state
        manifest = self.setup.manifest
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
            values[assignment.client_id] = setup.work.clipped_sum(task)
            self.upload(opened, assignment, got.digest, values[assignment.client_id].tobytes())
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

    # ------------------------------------------------------------ the clients' part

    def _train(self, opened: OpenRound, callbacks: RoundCallbacks) -> tuple[dict[str, EffectiveUpdate], dict[str, int]]:
        """Train the round's clients. Return their updates, and the new ranks of the clients that pruned."""
        setup = self.setup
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
        is_narrow = bool(opened.change_bounds) and len(order) <= MAX_NARROW_MEMBERS
        for done, assignment in enumerate(order):
            if done:
                callbacks.trained(opened, done)
            if not self._is_open(opened) or self.checkpoint.state.phase is Phase.AGGREGATING:
                break  # too many clients have failed, or the remaining ones are late
            if assignment.client_id not in tasks:
                continue
            task, digest = tasks[assignment.client_id]
            token = self._claim(opened, assignment, digest)
            try:
                update, rank = self._train_client(task)
                updates[assignment.client_id] = self._submit(opened, task, update, (token, digest))
            except DIVERGENCES as error:
                self.ask(Fail(assignment.client_id, token, failure_reason(error)))
                continue
            layout = setup.manifest.update_layout(rank)
            self._upload_bytes += upload_bytes(setup.manifest, layout, is_narrow=is_narrow)
            if rank < assignment.rank:
                shrunk[assignment.client_id] = rank
        callbacks.trained(opened, len(opened.assignments))
        return updates, shrunk

    def _tasks(self, opened: OpenRound, order: Sequence[Assignment]) -> dict[str, tuple[LocalTask, str]]:
        """Return the task and slice digest of each client that does not drop out."""
        setup = self.setup
        manifest = setup.manifest
        clients = {client.client_id: client for client in setup.population}
        state = self.checkpoint.state
        handout = self._transfers or AdapterDistributor(manifest, self.checkpoint.adapter)
        for_rank = cache(handout.for_rank)
        tasks = {}
        for assignment in order:
            client_id = assignment.client_id
            rank = assignment.rank
            if _drops_out(setup, opened, client_id):
                continue
            got = for_rank(rank)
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
                uses_flashcards=counts_facts(manifest),
                blocks=round_blocks(cursor, plan, client.num_examples) if continues else None,
            )
            tasks[client_id] = task, got.digest
        return tasks

    def _train_client(self, task: LocalTask) -> tuple[LocalUpdate, int]:
        """Train one client. Return its update and its rank after pruning."""
        trained = self.setup.work.train(task)
        share = task.method.prune_share
        if share == 0.0:
            return trained, trained.adapter.rank
        rank = pruned_rank(task.adapter, trained.adapter, share)
        return replace(trained, adapter=_truncate(trained.adapter, rank)), rank

    def _submit(
        self, opened: OpenRound, task: LocalTask, trained: LocalUpdate, lease: tuple[int, str]
    ) -> EffectiveUpdate:
        manifest = self.setup.manifest
        (token, slice_digest) = lease
        layout = manifest.update_layout(trained.adapter.rank)
        client_id = task.client.client_id
        content = encode(trained.adapter, manifest.adapter.wire_dtype)
        check_numbers(content, layout, client_id)
        received = decode(content, layout, client_id)
        change = None
        if self._transfers and manifest.uploads_changes:
            content = self._transfers.upload(task, received)
            change = RowFile(content, ChangeLayout(layout), client_id)
        examples = task.client.num_examples
        update = Update(
            digest=digest_of(content),
            size_bytes=len(content),
            num_examples=examples,
            metrics={**trained.metrics, "train_loss": trained.train_loss},
            training_seconds=trained.seconds,
        )
        self.ask(SubmitUpdate(client_id, token, opened.number, opened.attempt, slice_digest, update))
        if manifest.protection.is_masked:
            self._trained[client_id] = trained_of(manifest, task, received, layout)
        if task.blocks is not None:
            self._positions[client_id] = task.blocks.end
        scaling = task.scaling
        counted = update_weight(task.plan, examples, rounds_covered(self.checkpoint.state, opened.training, client_id))
        steps = manifest.steps(counted.examples, opened.training)
        core_steps = manifest.core_steps(counted.examples, opened.training)
        adapter = effective(received, scaling=scaling)
        return EffectiveUpdate(client_id, adapter, counted.weight, steps, scaling, core_steps, change)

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
        setup = self.setup
        state = self.checkpoint.state
        previous = self.checkpoint.adapter
        started = time.perf_counter()
        inputs = [updates[contribution.client_id] for contribution in command.inputs if total is None]
        try:
            merged = self._merge(command, inputs, total)
            digest = digest_of(encode(merged.adapter))
            base = accumulated(self.checkpoint.base, merged.base_changes)
            report = merged.report
            if base:
                learned = report_on_model(base, merged.adapter, inputs, state.rank_levels)
                report = replace(learned, clipping=report.clipping)
        except (RafloraError, np.linalg.LinAlgError) as error:
            self.ask(AbortRound(command.number, f"the aggregation failed: {failure_reason(error)}"))
            return
        replica, files = self._transfers.finish(command, merged) if self._transfers else (None, None)
        self.checkpoint = replace(self.checkpoint, transfers=files)
        seconds = time.perf_counter() - started
        cpu_seconds = None if isinstance(setup.work, ParallelWork) else time.process_time() - self._cpu_started
        first = Evaluations() if state.round else callbacks.measure(Candidate(0, previous, self.checkpoint.base))
        evaluations = callbacks.measure(Candidate(command.number, merged.adapter, base))
        evaluations = replace(evaluations, accuracy=first.accuracy + evaluations.accuracy)
        self.checkpoint = replace(
            self.checkpoint,
            adapter=merged.adapter,
            base=base,
            earlier=previous if state.known_rules.has_momentum and state.round else None,
            drifts=self._next_drifts(merged.adapter, replica, inputs),
            positions={**self.checkpoint.positions, **self._positions},
        )
        record = {
            "report": report.to_json(),
            "aggregation_seconds": seconds,
            "cpu_seconds": cpu_seconds,  # of training and aggregation, unless other processes did that work
            "simulation": asdict(self._simulation_record(change_bytes(merged.base_changes))),
            **asdict(evaluations),
        }
        for client_id, rank in sorted(shrunk.items()):
            self.ask(SetRank(client_id, rank))
        self.ask(Publish(command.number, command.attempt, digest, json.dumps(record), replica))

    def _merge(
        self, command: Aggregate, inputs: Sequence[EffectiveUpdate], total: MaskedSum | None
    ) -> AggregationResult:
        manifest = self.setup.manifest
        state = self.checkpoint.state
        previous = self.checkpoint.adapter
        options = manifest.aggregation.options
        balances = manifest.balances_slices
        momentum = momentum_of(command, manifest, lambda _: self.checkpoint.earlier or previous)
        if manifest.protection.is_masked:
            trained = {each.client_id: self._trained[each.client_id] for each in inputs}
            attempt = Attempt("", command.number, command.attempt)
            total = total or secure_sum(manifest, attempt, trained, state.change_bounds)
            is_balanced = balances and total.has_cores
            merged = RoundMerge(previous, total, options, state.rank_levels, momentum, is_balanced).run()
        else:
            rule = change_rule(manifest, state)
            run = self.setup.work.run if isinstance(self.setup.work, ParallelWork) else map
            merged = aggregate_adapters(
                previous, inputs, options, state.rank_levels, rule, run=run, momentum=momentum, balances=balances
            )
        return finish_round(merged, command, manifest, state.rank_levels, previous.tensors.__getitem__)

    def _next_drifts(self, merged: Adapter, replica: ReplicaRecord | None, inputs: Sequence[EffectiveUpdate]) -> Drifts:
        manifest = self.setup.manifest
        at = self.checkpoint
        if self.setup.is_private or not manifest.corrects_drift:
            return {}
        after = RoundTransfers(manifest, merged, replica, at.transfers) if self._transfers else merged
        return next_drifts(manifest, self._transfers or at.adapter, after, inputs)

    def _simulation_record(self, newest_change_bytes: int) -> SimulatedRecord:
        return SimulatedRecord(
            download_bytes=self._download_bytes,
            upload_bytes=self._upload_bytes,
            newest_change_bytes=newest_change_bytes,
            seconds=time.perf_counter() - self._started,
            positions=self.checkpoint.positions,
            **{name: digest_of(content) for name, content in self.checkpoint.files()},
        )


@dataclass(frozen=True, kw_only=True)
class SimulatedRecord:
    """The simulation's measurements, stored in a round's record next to the report."""

    download_bytes: int  # over all attempts of the round and all clients that fetched their task
    upload_bytes: int
    newest_change_bytes: int  # the size of this round's change to the base model
    base_digest: str = ""  # the digest of the accumulated base model change; empty if there is none
    seconds: float  # wall-clock time on this machine; informational only
    positions: Mapping[str, float]  # as in Checkpoint
    drifts_digest: str = ""  # the digest of the clients' drifts for the next round; empty if there are none
    transfers_digest: str = ""  # likewise, of the TransferFiles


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


def privacy_of(
    section: PrivacySection | None, plan: TrainingPlan, num_examples: int, num_rounds: int
) -> Privacy | None:
    """Return a client's DP-SGD parameters for each of `num_rounds` rounds, or None without a privacy budget."""
    if section is None or not section.epsilon:
        return None
    steps = steps_in(plan, num_examples)
    rate = min(1.0, plan.batch_size / num_examples)
    delta = section.delta or 1 / (10 * num_examples)
    noise = _noise(section.epsilon, delta, rate, steps * num_rounds)
    return Privacy(noise=noise, clip=section.clip, sampling_rate=rate, steps=steps)


@lru_cache(maxsize=4096)
def _noise(epsilon: float, delta: float, rate: float, steps: int) -> float:
    return noise_for(epsilon, delta, spent=(), planned=[(rate, steps)])
