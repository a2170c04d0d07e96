"""The state of a simulated federation, and the driver that sends its requests to the service's state machine."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, cached_property
from typing import Any

from raflora.common.errors import NotFinite, OutOfBounds, RafloraError
from raflora.common.lora.adapter import Adapter
from raflora.common.lora.codec import digest_of
from raflora.common.modes import Protection
from raflora.coordinator.federation.events import Event
from raflora.coordinator.federation.requests import Claim, Outcome, Request, SubmitUpdate, Tick
from raflora.coordinator.federation.rounds import Assignment, Kind, OpenRound, Update
from raflora.coordinator.federation.state import Phase, State
from raflora.coordinator.federation.step import step
from raflora.coordinator.federation.transitions.due import next_deadline
from raflora.coordinator.manifest import Manifest, transfers_changes
from raflora.simulation.clients.distribution import AdapterDistributor, ReceivedAdapter
from raflora.simulation.clients.local_work import BaseChange, LocalWork, StatisticsWork
from raflora.simulation.data.population import SimulatedClient
from raflora.simulation.engine.base_change import base_content
from raflora.simulation.engine.drift import Drifts, drifts_content
from raflora.simulation.engine.traffic import BaseDownloads, download_bytes
from raflora.simulation.engine.transfers import RoundTransfers, TransferFiles
from raflora.simulation.experiment import PrivacySection
from raflora.worker.trainer_protocol import Diverged

MAX_WAITS = 3  # checks per attempt: the deadline, its extension, the end; more would indicate an endless loop
MAX_REASON_CHARS = 500  # the maximum length of a failure reason in the journal
DIVERGENCES = (Diverged, NotFinite, OutOfBounds)  # errors that mean training has diverged


@dataclass(frozen=True)
class Setup:
    """The immutable configuration of a simulated federation."""

    manifest: Manifest
    population: Sequence[SimulatedClient]
    work: LocalWork
    dropout: float = 0.0  # the probability that an invited client never responds
    privacy: PrivacySection | None = None  # applies to every client
    has_builtin_training: bool = True  # False: a custom training script trains the clients

    @property
    def is_private(self) -> bool:
        """Whether the clients have a privacy budget."""
        return self.privacy is not None and bool(self.privacy.epsilon)

    @property
    def sends_statistics(self) -> bool:
        """Whether the clients take part in the exchange before round 1, which scripts and DP-SGD sites do not."""
        can_collect = self.has_builtin_training and isinstance(self.work, StatisticsWork)
        uses_dp_sgd = self.is_private and self.manifest.protection is not Protection.PRIVATE
        return self.manifest.closed_form_layer is not None and can_collect and not uses_dp_sgd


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
    transfers: TransferFiles | None = None  # with `adapter.transfer = "changes"`
    best: Adapter | None = None  # if the clients evaluate

    @property
    def result(self) -> Adapter:
        """The adapter that the clients keep."""
        return self.best or self.adapter

    @property
    def is_over(self) -> bool:
        """Whether no further round will be published, because the federation has finished or paused itself."""
        return self.state.phase is Phase.FINISHED or self.state.is_paused

    def files(self) -> Iterator[tuple[str, bytes]]:
        """Yield what is stored beside the adapter, by the name of its digest in the round's record."""
        if self.base:
            yield "base_digest", base_content(self.base)
        if self.drifts:
            yield "drifts_digest", drifts_content(self.drifts)
        if self.transfers:
            yield "transfers_digest", self.transfers.content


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


class Driver:
    """A driver that sends requests to the state machine and collects the resulting state and events."""

    def __init__(self, setup: Setup, checkpoint: Checkpoint) -> None:
        self.setup = setup
        self.checkpoint = checkpoint
        self._events: list[tuple[float, Event]] = []
        self._download_bytes = 0  # since the last published round
        self._upload_bytes = 0

    @cached_property
    def _transfers(self) -> RoundTransfers | None:
        """The transfers of changes in this driver's round. They are first needed after any exchange."""
        manifest = self.setup.manifest
        at = self.checkpoint
        if not transfers_changes(manifest):
            return None
        return RoundTransfers(manifest, at.adapter, at.state.start_replica, at.transfers)

    def advance(self) -> CheckpointUpdate:
        """Return the present state with the events that led to it."""
        return CheckpointUpdate(self.checkpoint, tuple(self._events))

    def ask(self, request: Request) -> Outcome:
        """Apply one request. Raises the corresponding error if the request is rejected."""
        now = self.checkpoint.now
        before = self.checkpoint
        transition = step(before.state, request, now)
        downloads = before.downloads
        for event in transition.events:
            downloads = downloads.after(event, before.state.round)
        self.checkpoint = replace(before, state=transition.state, downloads=downloads)
        self._events += [(now, event) for event in transition.events]
        return transition.outcome

    def _claim(self, opened: OpenRound, assignment: Assignment, digest: str) -> int:
        client_id = assignment.client_id
        if opened.kind is Kind.TRAIN and self._transfers:
            self._download_bytes += self._transfers.download(client_id)
        else:
            self._download_bytes += download_bytes(self.setup.manifest, assignment.rank)
        self._download_bytes += self.checkpoint.downloads.missed_bytes(client_id, self.checkpoint.base)
        self.ask(Claim(client_id, opened.kind, opened.number, opened.attempt, digest))
        return self.checkpoint.state.last_lease_token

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

    def upload(self, opened: OpenRound, assignment: Assignment, digest: str, content: bytes) -> None:
        """Claim the task on the slice with this digest, and submit what the client has measured."""
        name = assignment.client_id
        token = self._claim(opened, assignment, digest)
        update = Update(digest_of(content), len(content), self.checkpoint.state.clients[name].profile.num_examples)
        self.ask(SubmitUpdate(name, token, opened.number, opened.attempt, digest, update))
        self._upload_bytes += len(content)

    def handed_out(
        self, assignments: Iterable[Assignment]
    ) -> Iterator[tuple[Assignment, SimulatedClient, ReceivedAdapter]]:
        """Yield each assignment with its client and what that receives of the published adapter."""
        clients = {client.client_id: client for client in self.setup.population}
        for_rank = cache(AdapterDistributor(self.setup.manifest, self.checkpoint.adapter).for_rank)
        self.setup.work.put_base(self.checkpoint.base)
        for assignment in assignments:
            yield assignment, clients[assignment.client_id], for_rank(assignment.rank)


def has_diverged(reason: str) -> bool:
    """Return whether a round was aborted because of divergence, and not only because of absent clients."""
    return any(f"{kind.reason}: " in reason for kind in DIVERGENCES)


def failure_reason(error: Exception) -> str:
    """Format an error as a failure reason that `has_diverged` can recognize."""
    reason = error.reason if isinstance(error, RafloraError) else type(error).__name__
    return f"{reason}: {error}"[:MAX_REASON_CHARS]
