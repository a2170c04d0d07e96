"""The coordinator's operations and in-memory counters. Servicers translate gRPC calls; the engine decides."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from math import isfinite

import structlog

from raflora.common.changes.references import ChangeTransfer
from raflora.common.errors import (
    CorruptStore,
    CorruptTransfer,
    Evicted,
    IdentityConflict,
    InvalidRequest,
    NoBestAdapter,
    NothingPublished,
    UnknownBlob,
)
from raflora.common.lora.adapter import AdapterSpec
from raflora.common.lora.statistics_file import MAX_WIDTH
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.modes import Protection
from raflora.common.privacy.queries import SumRequest
from raflora.common.text.disclosure import describe_too_few
from raflora.common.text.formatting import plain
from raflora.common.transport.transfer import check_digest
from raflora.coordinator.adjustments import STEP_SETTINGS, kept_rounds
from raflora.coordinator.aggregation.forecast import CollapseForecast, forecast_collapse
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.engine import Engine
from raflora.coordinator.failover.leadership import Leadership
from raflora.coordinator.federation.explain import explain, explain_no_best
from raflora.coordinator.federation.ranks import rare_rank_reason
from raflora.coordinator.federation.requests import (
    ChangeRules,
    Claim,
    Fail,
    Join,
    Leave,
    NoteSilence,
    Outcome,
    ReportClearance,
    ReportGain,
    ReportRetention,
    check_join,
)
from raflora.coordinator.federation.rounds import Assignment, Kind, OpenRound, ReplicaRecord
from raflora.coordinator.federation.rules import part_of
from raflora.coordinator.federation.state import Client, Membership, Phase, Profile, State
from raflora.coordinator.federation.step import Command, Transition
from raflora.coordinator.federation.transitions.deadlines import time_limit_of
from raflora.coordinator.federation.transitions.members import enrolled, member
from raflora.coordinator.federation.transitions.upgrades import has_outdated_round
from raflora.coordinator.federation.workload import continued_round
from raflora.coordinator.global_adapter.change_files import check_complete
from raflora.coordinator.global_adapter.noised_sums import sum_request
from raflora.coordinator.global_adapter.publishing import PublishedAdapter, Publisher
from raflora.coordinator.global_adapter.slices import (
    BlobReference,
    asks_for_exact_slice,
    needs_exact_slice,
    unbuilt_slice,
)
from raflora.coordinator.global_adapter.warm_start import AdapterReader
from raflora.coordinator.identity.security import Security, security_of
from raflora.coordinator.incoming.intake import Intake
from raflora.coordinator.incoming.limits import check_adapter_size
from raflora.coordinator.initialization import CoordinatorContext, check_base_model, check_spec
from raflora.coordinator.manifest import Manifest, transfers_changes
from raflora.coordinator.membership.invitations import record_invited, watch_invited
from raflora.coordinator.membership.loading import PendingJoins
from raflora.coordinator.membership.preprocessing_check import PreprocessingDigests
from raflora.coordinator.membership.rate_limit import RateLimiter
from raflora.coordinator.membership.removal import Removal
from raflora.coordinator.membership.revocation import apply_revocations, watch_revocations
from raflora.coordinator.membership.sessions import Sessions, conflict_of
from raflora.coordinator.round_zero import initial_slice
from raflora.coordinator.secure_aggregation.relay import MaskedRounds, MaskedTask
from raflora.coordinator.settings_rules import caps_rare_ranks, rules_of
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.coordinator.stores.journal import Journal
from raflora.coordinator.stores.replay import Replayed

MAX_POLL_SECONDS = 45.0
MAX_FAILURE_CHARS = 500
_LARGE_COHORT = 100
_SHORTEST_LIMIT_SECONDS = 1e-3  # for a task whose time is already over, since 0 stands for no limit

log = structlog.get_logger()


@dataclass(frozen=True)
class Progress:
    """A worker's last progress report for its task."""

    activity: str = ""
    step: int = 0
    total_steps: int = 0
    train_loss: float = 0.0  # 0: withheld
    waiting_seconds: float = 0.0  # spent waiting for a device that is shared with the site's other federations
    is_advancing: bool = False  # since the report before; a new step shows that too


@dataclass
class Counters:
    """In-memory statistics about callers since this process started."""

    bytes_sent: int = 0  # adapter bytes on the wire, after any byte-plane encoding
    bytes_received: int = 0
    progress: dict[str, Progress] = field(default_factory=dict)
    loading: PendingJoins = field(default_factory=PendingJoins)
    readings: PreprocessingDigests = field(default_factory=PreprocessingDigests)


@dataclass(frozen=True)
class Task:
    """A task that has been leased to a client."""

    kind: Kind
    number: int
    attempt: int
    lease_token: int
    rank: int
    scaling: float
    slice: BlobReference
    plan: TrainingPlan
    deadline_seconds: float
    remainder: BlobReference | None = None  # the frozen rest of the adapter, if clients download the full adapter
    masked: MaskedTask | None = None  # set under secure aggregation
    steps_changed: bool = False  # the steps, epochs or batch size differ from those in the manifest
    rank_reason: str = field(default="", kw_only=True)  # why the rank is below the granted one, if it is
    sum_request: SumRequest | None = field(default=None, kw_only=True)  # in a private federation
    quantity: str = field(default="", kw_only=True)  # as in RoundOpened
    time_limit_seconds: float = field(default=0.0, kw_only=True)  # see `time_limit_of`; 0: none
    continues_round: int | None = field(default=None, kw_only=True)  # see `continued_round`
    transfer: ChangeTransfer | None = field(default=None, kw_only=True)  # None: slices and updates travel whole


@dataclass(frozen=True)
class PublishedSlice:
    """A published adapter, truncated to a rank."""

    reference: BlobReference
    rank: int
    round: int  # the round that published the adapter


class CoordinatorService:
    """The service for one federation. Slow work runs in threads, so that nothing blocks the event loop."""

    def __init__(
        self,
        config: CoordinatorConfig,
        journal: Journal,
        blobs: FileBlobs,
        on_published: Callable[[PublishedAdapter], None] | None = None,
        security: Security | None = None,
        *,
        on_best: Callable[[PublishedAdapter], None] | None = None,
        replayed: Replayed | None = None,
        read_adapter: AdapterReader | None = None,
    ) -> None:
        self.config = config
        self.security = security or security_of(config.server)
        self.blobs = blobs
        self.counters = Counters()
        self.sessions = Sessions()
        self.engine = Engine(config.name, journal, self._start_command, replayed=replayed)
        self._cached_explanation: tuple[object, str] | None = None  # (cache key, text), for large cohorts
        self.context = CoordinatorContext(config, self.engine, blobs, read_adapter)
        self.intake = Intake(self.context, self.known_member, self.security.organisation_of)
        self.masked = MaskedRounds(self.context, self.known_member, self.intake.ledger.check_examples)
        self._publisher = Publisher(self.context, on_published, on_best)
        self.removal = Removal(self.engine, self.security, self._publisher.after_removal)
        self._rate_limiter = RateLimiter(config.limits.changes)
        self._commands = asyncio.TaskGroup()  # an error in any task is fatal, as in the engine
        self.leadership: Leadership | None = None  # the leadership, if there can be several coordinators
        self.has_rules = asyncio.Event()  # set once the configured rules apply, or a full disk has prevented that

    async def run(self) -> None:
        """Run the engine until canceled, and initialize the federation if a spec file is set. Any error is fatal."""
        async with self._commands:
            self._commands.create_task(self.engine.run())
            self._commands.create_task(watch_revocations(self.engine, self.security.gate))
            if self.config.rounds.first_round_seconds:
                self._commands.create_task(watch_invited(self.engine, self.security.registry, self.counters.loading))
            self._commands.create_task(self._publisher.watch_best())
            self._commands.create_task(self._publisher.watch_attempts())
            await self.context.retry_while_storage_is_blocked("startup is not finished", self._start)

    def close(self) -> None:
        """Shut down the background processes and threads."""
        self.intake.close()
        self._publisher.close()
        self.context.close()

    async def _start(self) -> None:
        try:
            await self._apply_rules()
            await self.masked.check_stored_offers()
        finally:
            self.has_rules.set()
        await self.context.on_disk(self.blobs.settle, self.engine.state.required_blobs)
        await self.context.found_from_file()
        await self._publisher.sweep()

    def _start_command(self, command: Command) -> None:
        self._commands.create_task(self._merge(command))

    async def _merge(self, command: Command) -> None:
        if has_outdated_round(self.engine.state, is_migrated=self.context.known_manifest.retired.changes_uploads):
            return  # `_apply_rules` aborts this round
        # Apply revocations first: a site revoked before the round closed is never aggregated, even in a fast round.
        what = f"round {command.number} is closed but not yet aggregated"
        revoke = partial(apply_revocations, self.engine, self.security.gate)
        await self.context.retry_while_storage_is_blocked(what, revoke)
        await self._publisher.carry_out(command)

    # ------------------------------------------------------------ membership

    async def join(
        self, client_id: str, enrol_key: str, profile: Profile, spec: AdapterSpec, base_model_digest: str
    ) -> Client:
        """Enroll a client and return it with its granted rank. The first client may initialize the federation."""
        request = Join(client_id, enrol_key, profile)
        whose = f"client {client_id[:80]!r}"
        check_join(request)  # validate before the request can initialize the federation
        self.intake.ledger.check_examples(client_id, max(profile.num_examples, profile.num_eval_examples))
        check_digest(base_model_digest, whose)
        if self.context.manifest is None:
            check_adapter_size(self.config.limits, spec, self.config.adapter.global_rank, whose)
        await self.context.found_if_new(spec, base_model_digest, whose)
        check_base_model(self.context.known_manifest.base_model_digest, base_model_digest, whose)
        check_spec(self.context.known_manifest, spec, whose)
        request = replace(request, profile=self._with_checked_offer(client_id, profile))
        # Before this client can complete the first cohort.
        await record_invited(self.engine, self.security.registry, self.counters.loading)
        known = self.engine.state.clients.get(client_id)
        is_change = known is not None and enrolled(self.engine.state, request) != known
        transition = await (self.change(request) if is_change else self.engine.submit(request))
        self.engine.hear(client_id)
        self.counters.loading.ends(client_id)
        return transition.state.clients[client_id]

    async def release_client_id(self, client_id: str, enrol_key: str) -> None:
        """Release a client ID from its previous key, after the registry has assigned the ID to this key."""
        known = self.engine.state.clients.get(client_id)
        if known is None or known.membership in (Membership.LEFT, Membership.EVICTED):
            return
        try:
            member(self.engine.state, client_id, enrol_key)
        except IdentityConflict, Evicted:  # Evicted: the client had withdrawn and was invited again
            log.info("client comes back with a new key", client=client_id)
            await self.engine.submit(Leave(client_id))

    async def leave(self, client_id: str, enrol_key: str, reason: str = "") -> None:
        """Record that a client leaves. A client that gives up passes a reason, and may never have joined."""
        if not reason:
            self.counters.loading.ends(client_id)
        elif not self.counters.loading.declines(self.engine.state, client_id, enrol_key, reason, self.engine.now):
            return
        await self.known_member(client_id, enrol_key)
        await self.change(Leave(client_id, plain(reason, MAX_FAILURE_CHARS)))

    async def change(self, request: Join | Leave | Fail | ReportGain | ReportRetention | ReportClearance) -> Transition:
        """Submit a known member's request, subject to its rate limit."""
        self._check_rate_limit(request.client_id)
        transition = await self.engine.submit(request)
        if transition.outcome is Outcome.ACCEPTED:
            self._spend(request.client_id)
        return transition

    async def known_member(self, client_id: str, enrol_key: str) -> Client:
        """Authenticate a client and mark it as alive. Raises UnknownClient, Evicted or IdentityConflict."""
        client = member(self.engine.state, client_id, enrol_key)
        self.engine.hear(client_id)
        if client.membership is Membership.LOST:
            await self.engine.submit(NoteSilence(client_id, is_lost=False))
        return client

    # ------------------------------------------------------------ tasks

    async def next_task(
        self,
        client_id: str,
        enrol_key: str,
        wait_seconds: float,
        session: str = "",
        takes_configured: bool = False,
        *,
        takes_unbuilt: bool = False,
    ) -> Task | None:
        """Wait for the client's next task and lease it. Returns None on timeout, or if the federation has finished.

        Raises IdentityConflict if the client has a newer session, or if one starts during the wait.
        `takes_configured` says whether the worker decodes the remainder at the configured precision, and
        `takes_unbuilt` whether it needs no exact slice beside a replica.
        """
        await self.known_member(client_id, enrol_key)
        self.sessions.hear(client_id, session, self.engine.now)
        if not isfinite(wait_seconds):  # a NaN deadline would break the ordering of the event loop's timers
            raise InvalidRequest(f"client {client_id!r}: wait_seconds {wait_seconds}; a finite number is expected")
        deadline = self.engine.now + min(max(wait_seconds, 0.0), MAX_POLL_SECONDS)
        while True:
            version = self.engine.changes.version
            await self.known_member(client_id, enrol_key)
            if not self.sessions.is_newest(client_id, session):
                raise conflict_of(client_id)  # otherwise a dead caller would take the task from its successor
            opened = self.engine.state.open
            assignment = self.engine.state.takeable_by(client_id)
            if opened is not None and assignment is not None:
                task = await self._claim(opened, assignment, session, takes_configured, takes_unbuilt=takes_unbuilt)
                if task is not None:
                    return task
            left = deadline - self.engine.now
            if left <= 0 or self.engine.state.phase is Phase.FINISHED or self.engine.changes.is_over:
                return None
            # A polling client is alive, so wake up often enough to record that before its lease expires.
            longest = self.config.rounds.lease_ttl_seconds / 3
            await self.engine.changes.wait_for_news(client_id, version, min(left, longest))

    def holds_lease(self, client_id: str, lease_token: int, progress: Progress) -> bool:
        """Record a worker's progress, and return whether its lease is still valid."""
        opened = self.engine.state.open
        assignment = opened.assignment_of(client_id) if opened else None
        before = self.counters.progress.get(client_id, Progress())
        if progress.is_advancing or (progress.activity, progress.step) != (before.activity, before.step):
            self.engine.note_progress(client_id)
        self.counters.progress[client_id] = progress
        return (
            assignment is not None
            and not assignment.is_done
            and assignment.lease_token == lease_token
            and self.engine.state.phase is not Phase.AGGREGATING
        )

    async def fail_task(
        self, client_id: str, enrol_key: str, lease_token: int, failure: str, *, is_upload: bool = False
    ) -> bool:
        """Record a task failure, and return whether the client may be given the task again.

        If the client's slice kept arriving corrupt, the copy on disk is verified and rebuilt before this returns.
        """
        await self.known_member(client_id, enrol_key)
        failure = plain(failure, MAX_FAILURE_CHARS)
        has_waited = self.engine.lacks_room and is_upload  # the site gave up waiting for the coordinator's storage
        may_retry = has_waited or asks_for_exact_slice(self.engine.state, client_id, failure)
        transition = await self.change(Fail(client_id, lease_token, failure, may_retry))
        if transition.outcome is Outcome.ACCEPTED:
            log.warning("task failed", client=client_id, failure=failure)
        opened = transition.state.open
        assignment = opened.assignment_of(client_id) if opened else None
        # The downloaded bytes repeatedly failed to match their digest.
        if transition.outcome is Outcome.ACCEPTED and assignment and failure.startswith(f"{CorruptTransfer.reason}:"):
            await self._rebuild_slice(assignment)
        return assignment is not None and not assignment.is_failed

    # ------------------------------------------------------------ bytes

    async def slice_path(self, client_id: str, enrol_key: str, digest: str) -> str:
        """Check that the client may download this blob, and return its digest. Raises UnknownBlob."""
        await self.known_member(client_id, enrol_key)
        check_digest(digest, f"client {client_id!r}")
        state = self.engine.state
        if (replica := await self._replica(state)) and digest in replica.blobs:
            path = await self.context.path_of(digest)
            check_complete(path, self.context.known_manifest, is_patch=digest != replica.digest)
            return digest
        slices = self.context.slices
        assignment = state.open.assignment_of(client_id) if state.open else None
        if replica and assignment and digest == state.start_digest:
            exact = await slices.slice_of(digest, assignment.rank)
            if exact.digest != digest:
                raise UnknownBlob(f"client {client_id!r}: the exact slice comes with the next attempt at this task")
        # An assigned slice stays valid after a restart, when the slice cache is still empty.
        is_own = assignment is not None and (
            assignment.slice_digest == digest or await slices.goes_with(state.start_digest, assignment.rank, digest)
        )
        if not is_own and not slices.owns(digest):
            raise UnknownBlob(f"client {client_id!r}: {digest[:12]} is not a slice of the current adapter; poll again")
        return digest

    # ------------------------------------------------------------ observers

    def explanation(self, *, to_sites: bool = False) -> str:
        """Return one sentence that explains what the federation is waiting for."""
        if self.context.is_founding:
            return "initializing from adapter.spec"
        known = self.engine.state, self.engine.now
        return explain(*known) + self.counters.loading.beside(*known, to_sites=to_sites) + self._too_few_organizations()

    def explanation_to_sites(self) -> str:
        """Return the explanation for workers. For large cohorts it is slow to build, so it is cached for a second."""
        state = self.engine.state
        if state.open is None or len(state.open.assignments) < _LARGE_COHORT:
            return self.explanation(to_sites=True)
        key = state.open.number, state.attempt, state.phase, int(self.engine.now)
        if self._cached_explanation is None or self._cached_explanation[0] != key:
            self._cached_explanation = key, self.explanation(to_sites=True)
        return self._cached_explanation[1]

    def _too_few_organizations(self) -> str:
        """Return the end of an explanation if secure aggregation lacks organizations, or an empty string."""
        state = self.engine.state
        aggregation = self.config.aggregation
        is_evaluating = state.open is not None and state.open.kind is Kind.EVALUATE  # an audit outlasts the workers
        if not aggregation.masked or state.phase is Phase.FINISHED or is_evaluating:
            return ""
        found: set[str] = set()
        for client in state.enrolled_to_train:
            found.add(self.security.organisation_of(client.client_id))
            if len(found) == aggregation.min_organisations:
                return ""
        coming = map(self.security.organisation_of, self.counters.loading.preparing(state, self.engine.now))
        if len(found.union(coming)) >= aggregation.min_organisations:
            return ""
        return f"; {describe_too_few(len(found), aggregation.min_organisations, is_private=bool(aggregation.epsilon))}"

    def forecast(self) -> CollapseForecast:
        """Forecast the rank collapse that rank-agnostic averaging would cause with the current clients."""
        clients = self.engine.state.enrolled_to_train
        rounds = self.config.rounds
        cohort = max(rounds.min_clients, part_of(rounds.fraction, len(clients)))
        return forecast_collapse([(c.rank, c.profile.num_examples) for c in clients], cohort)

    async def published_slice(
        self, rank: int, *, best: bool = False, round: int = 0, initial: bool = False
    ) -> PublishedSlice:
        """Return the latest, best, initial or a kept round's adapter, truncated to `rank` (0 for the global rank).

        Raises NothingPublished, NoBestAdapter, InvalidRequest or WrongRank.
        """
        manifest = self.context.known_manifest
        state = self.engine.state
        rank = rank or manifest.adapter.global_rank
        if initial and (best or round):
            raise InvalidRequest("`initial` cannot be combined with `best` or `round`")
        if initial:
            return PublishedSlice(await initial_slice(self.context, rank), rank, 0)
        if state.round == 0 and manifest.warm_start is None:
            raise NothingPublished("round 1 is not finished, so there is no trained adapter yet")
        digest = state.adapter_digest
        number = state.adapter_round
        if best:
            if state.best is None:
                raise NoBestAdapter(explain_no_best(state))
            digest = state.best.adapter_digest
            number = state.best.round
        if round:
            if round not in (kept := kept_rounds(state, self.config.store.keep_rounds)):
                listed = ", ".join(map(str, filter(None, kept)))
                raise InvalidRequest(f"round {round} is not among the kept rounds, {listed} (store.keep_rounds)")
            digest = state.history[round - 1].adapter_digest
            number = round
        return PublishedSlice(await self.context.slices.to_keep(digest, rank), rank, number)

    # ------------------------------------------------------------ inside

    def _with_checked_offer(self, client_id: str, profile: Profile) -> Profile:
        """Keep a client's offer of head statistics only if the federation can use it, and note its organization."""
        layer = self.context.known_manifest.closed_form_layer
        has_use = layer is not None and layer.width <= MAX_WIDTH
        sends = profile.sends_statistics and has_use
        counts_organisations = self.config.rounds.skip_small_sites or caps_rare_ranks(self.config)
        needs_organisation = sends or self.config.recovery.max_rollbacks or counts_organisations
        organisation = self.security.organisation_of(client_id) if needs_organisation else ""
        return replace(profile, sends_statistics=sends, organisation=organisation)

    def _check_rate_limit(self, client_id: str) -> None:
        self._rate_limiter.check(client_id, self.engine.now, self.engine.state.round)

    def _spend(self, client_id: str) -> None:
        self._rate_limiter.spend(client_id, self.engine.now, self.engine.state.round)

    async def _apply_rules(self) -> None:
        """Apply the settings that may change with a restart, such as round scheduling."""
        manifest = self.context.manifest
        if manifest is not None:
            configured = Manifest.of(self.config, manifest.spec, manifest.base_model_digest)
            wanted = rules_of(replace(configured, warm_start=manifest.warm_start, retired=manifest.retired))
            if (await self.engine.submit(ChangeRules(wanted))).outcome is Outcome.ACCEPTED:
                log.info("rules changed", why=self.explanation())

    async def _rebuild_slice(self, assignment: Assignment) -> None:
        """Rebuild a corrupt slice, so that neither the retry nor other clients of this rank receive corrupt bytes."""
        try:
            await self.context.slices.mend(self.engine.state.start_digest, assignment.rank, assignment.slice_digest)
        except CorruptStore as error:  # from now on, every task request gets this error
            log.error("the global adapter is damaged, so no slice can be made of it", why=str(error))

    async def _claim(
        self, opened: OpenRound, assignment: Assignment, session: str, takes_configured: bool, *, takes_unbuilt: bool
    ) -> Task | None:
        manifest = self.context.known_manifest
        client_id = assignment.client_id
        held_token = self.sessions.lease_of(client_id, session)
        is_first = not assignment.lease_token and not assignment.failures
        if not is_first and assignment.lease_token != held_token:
            self._check_rate_limit(client_id)
        state = self.engine.state
        transfer = await self._transfer(state, opened, client_id)
        may_be_unbuilt = takes_unbuilt or assignment.slice_digest == state.start_digest  # a task keeps its digest
        if transfer is None or not may_be_unbuilt or needs_exact_slice(state, assignment):
            reference, remainder = await self._exact_slice(state, opened, assignment.rank, takes_configured)
        else:
            reference, remainder = unbuilt_slice(manifest, state.start_digest, assignment.rank)
        request = await self._sum_request(state, opened) if manifest.protection is Protection.PRIVATE else None
        masked = await self.masked.task(opened, client_id)
        transition = await self.engine.submit(
            Claim(client_id, opened.kind, opened.number, opened.attempt, reference.digest, held_token, assignment.step)
        )
        now_open = transition.state.open
        if transition.outcome not in (Outcome.ACCEPTED, Outcome.DUPLICATE) or now_open is None:
            return None
        leased = now_open.assignment_of(client_id)
        lease_token = leased.lease_token if leased else 0
        if transition.outcome is Outcome.ACCEPTED:
            self._spend(client_id)
            self.sessions.note_lease(client_id, session, lease_token)
        self.counters.progress[client_id] = Progress("fetching")
        self.engine.note_progress(client_id)
        plan = manifest.plan(
            state.round + 1 if opened.kind is Kind.STATISTICS else opened.number,
            client_id,
            num_rounds=opened.num_rounds,
            attempt=opened.attempt,
            head=state.head,
            training=opened.training,
            num_sites=len(opened.assignments),
        )
        return Task(
            kind=opened.kind,
            number=opened.number,
            attempt=opened.attempt,
            lease_token=lease_token,
            rank=assignment.rank,
            scaling=manifest.scaling(assignment.rank),
            slice=reference,
            remainder=remainder,
            plan=plan,
            steps_changed=any(getattr(plan, name) != getattr(manifest.training, name) for name in STEP_SETTINGS),
            deadline_seconds=max(0.0, now_open.deadline_at - self.engine.now),
            masked=masked,
            rank_reason=rare_rank_reason(state.known_rules, state.clients[client_id].rank, assignment.rank),
            sum_request=request,
            quantity=opened.quantity,
            time_limit_seconds=self._time_limit(transition.state, now_open),
            continues_round=continued_round(state, opened, client_id),
            transfer=transfer,
        )

    async def _exact_slice(
        self, state: State, opened: OpenRound, rank: int, takes_configured: bool
    ) -> tuple[BlobReference, BlobReference | None]:
        slices = self.context.slices
        reference = await slices.slice_of(state.start_digest, rank)
        if opened.kind is Kind.STATISTICS:  # statistics do not depend on the LoRA factors
            return reference, None
        return reference, await slices.remainder_of(state.start_digest, rank, takes_configured=takes_configured)

    async def _transfer(self, state: State, opened: OpenRound, client_id: str) -> ChangeTransfer | None:
        if (replica := await self._replica(state)) is None:
            return None
        inputs = state.history[-1].contributions if replica.patches else ()
        accepted = next((each.update.digest for each in inputs if each.client_id == client_id), "")
        return ChangeTransfer(replica.digest, replica.patches, accepted, opened.change_bounds)

    async def _replica(self, state: State) -> ReplicaRecord | None:
        """Return the replica of the open round, if any. Exchanges, scorings and leakage tests use the exact slice."""
        opened = state.open
        is_usual = opened is not None and opened.kind is not Kind.STATISTICS and not opened.quantity
        if not (is_usual and transfers_changes(self.context.known_manifest)):
            return None
        if state.start_replica is not None:
            return state.start_replica
        return ReplicaRecord((await self.context.slices.first_replica_of(state.start_digest)).digest)

    def _time_limit(self, state: State, opened: OpenRound) -> float:
        seconds = time_limit_of(state, opened, self.engine.now)
        return max(_SHORTEST_LIMIT_SECONDS, seconds) if isfinite(seconds) else 0.0

    async def _sum_request(self, state: State, opened: OpenRound) -> SumRequest:
        digest = state.head.statistics_digest if state.head and opened.kind is Kind.STATISTICS else ""
        whitening = await asyncio.to_thread(lambda: self.blobs.verify(digest).read_bytes()) if digest else b""
        return await asyncio.to_thread(sum_request, self.context.known_manifest, state, opened, whitening)
