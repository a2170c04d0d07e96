"""One federation on this machine from its first process to its last round, followed as any observer would.

What is known of it comes over gRPC from the coordinator; the children's logs are read only for its port and when
something fails.
"""

import asyncio
import json
import time
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from raflora.cli.one_machine.fork_servers import nurseries
from raflora.cli.one_machine.processes import Child, Children, ForkServers, end, output_of, wait_for
from raflora.cli.results.origin import RECORD_FILE
from raflora.cli.support.connection import Connection
from raflora.cli.support.errors import Failed
from raflora.common.errors import Unavailable
from raflora.common.transport.connection import reach
from raflora.v1 import status_pb2, status_pb2_grpc
from raflora.worker.config import CUSTOM
from raflora.worker.personalization.history import recall
from raflora.worker.personalization.pipeline import Gain, last_gain
from raflora.worker.supervision.supervisor import SCRIPT_ENDS_SECONDS

LISTEN_SECONDS = 60.0  # for the coordinator to take calls
JOIN_SECONDS = 300.0  # from one worker that joins to the next: torch and the model, on a machine that is slow and busy
STILLNESS_SECONDS = 300.0  # without any change in a federation that has begun
GOODBYE_SECONDS = 60.0  # for workers that know that the federation is over
HOME_FACTOR = 4.0  # times what the rounds took: the most that sites may train on at home
EXPORT_SECONDS = 300.0  # with a model to look into it loads torch first
_CALL_SECONDS = 30.0
_LOOK_SECONDS = 0.2  # between two looks at the status
_PAGE = 100

Status = status_pb2.FederationStatus


@dataclass(frozen=True)
class Files:
    """One federation's settings files, and the folder for its processes' logs: NAME.log for each."""

    folder: Path
    coordinator: Path  # its settings file
    workers: Mapping[str, Path]  # theirs, by name
    coordinator_overrides: tuple[str, ...] = ()  # KEY=VALUE, on top of its file
    worker_overrides: tuple[str, ...] = ()  # likewise, of each
    tasks: tuple[str, ...] = ()  # what the workers train, as settings call it; it lets them start faster
    states: Mapping[str, Path] = field(default_factory=dict)  # state folders of workers that train on at home, by name


@dataclass(frozen=True)
class Export:
    """Where the trained adapter goes, and what its base model is loaded from."""

    folder: Path
    base_model: str = ""  # a folder or a hub id; empty: the name that the federation has for it
    worker: Path | None = None  # the settings of a site that trained, which say how a language model was asked


class Audience(Protocol):
    """Who is told while a federation runs."""

    def listens(self, address: str) -> None:
        """The coordinator answers there."""

    def waiting(self, sentence: str) -> None:
        """What is waited for before the first round."""

    def joined(self, client: status_pb2.ClientSummary) -> None:
        """A worker is here."""

    def begins(self, status: Status) -> None:
        """All are here, the first round is open."""

    def failed(self, assignment: status_pb2.AssignmentStatus) -> None:
        """A worker could not do its task; it may be given it again."""

    def moves(self, status: Status) -> None:
        """The state again, several times a second."""

    def at_home(self) -> None:
        """All rounds are over; the sites train for themselves."""

    def round_ended(self, summary: status_pb2.RoundSummary, status: Status) -> None:
        """A round is published and evaluated."""


@dataclass
class Story:
    """What happened in one federation."""

    method: str
    clients: list[status_pb2.ClientSummary] = field(default_factory=list)
    rounds: list[status_pb2.RoundSummary] = field(default_factory=list)  # of this run, not of earlier ones
    forecast: status_pb2.CollapseForecast = field(default_factory=status_pb2.CollapseForecast)
    start_seconds: float = 0.0  # until all had joined: imports, mostly
    total_seconds: float = 0.0
    ending: Status = field(default_factory=Status)  # the last look at it
    was_over: bool = False  # before anybody could train
    loading: tuple[str, ...] = ()  # lines of Python, and warnings, of what was exported
    gains: Mapping[str, Gain] = field(default_factory=dict)  # of the sites that can say what they gained, by name

    @property
    def last_round(self) -> status_pb2.RoundSummary:
        """The newest one, also if an earlier run had trained it; empty if there is none."""
        return self.rounds[-1] if self.rounds else self.ending.last_round


async def run_federation(
    method: str,
    files: Files,
    audience: Audience,
    *,
    export: Export | None = None,
    join_seconds: float = JOIN_SECONDS,
    loaded: ForkServers | None = None,
) -> Story:
    """One coordinator and its workers as processes, until the last round is evaluated and all of them are gone.

    With `export` the adapter is fetched with `raflora export`. `loaded` are nurseries that several federations share;
    else it has its own. Raises Failed if a process fails or nothing happens for too long.
    """
    started = time.monotonic()
    story = Story(method)
    own = nullcontext(loaded) if loaded else nurseries(files.folder, *files.tasks)
    async with own as there, Children(there) as children:
        audience.waiting("starting the coordinator")
        coordinator = await children.start(
            "the coordinator",
            *("coordinator", "--config", str(files.coordinator)),
            *(word for override in files.coordinator_overrides for word in ("--set", override)),
            log=files.folder / "coordinator.log",
        )
        address = await _address_of(coordinator)
        story.ending = await _status_at(address)
        story.was_over = story.ending.phase == status_pb2.PHASE_FINISHED
        audience.listens(address)
        started_here = {} if story.was_over else files.workers
        workers = [
            await children.start(
                f"worker {name}",
                *("worker", "--config", str(settings)),
                *(
                    word
                    for one in (f"coordinator.address={address}", *files.worker_overrides)
                    for word in ("--set", one)
                ),
                log=files.folder / f"{name}.log",
            )
            for name, settings in started_here.items()
        ]
        if not story.was_over:
            scene = _Scene(address, children, len(workers), _rounds_ended(story.ending), started, join_seconds)
            await _Follower(scene, story, audience).follow()
        if export is not None:
            story.loading = await exported(export, address, files.folder / "export.log", there.roles)
        story.total_seconds = time.monotonic() - started
        if workers and files.states:
            audience.at_home()
        # A script of a site's own may still look at its result; others train alone what they have trained together.
        rounds = story.last_round.round / max(1, len(story.rounds))
        home_seconds = HOME_FACTOR * rounds * story.total_seconds
        script_seconds = SCRIPT_ENDS_SECONDS if CUSTOM in files.tasks else 0.0
        await wait_for(workers, GOODBYE_SECONDS + script_seconds + home_seconds)
        story.gains = gains_in(files.states)
        await end([coordinator])
    return story


def gains_in(states: Mapping[str, Path]) -> Mapping[str, Gain]:
    """What the sites gained by the newest adapter that each was handed, and not by one of an earlier run."""
    said = {name: newest_gain(folder) for name, folder in states.items()}
    return {name: gain for name, gain in said.items() if gain is not None and gain.num_records}


def newest_gain(state_dir: Path) -> Gain | None:
    """What was said of the newest adapter that this site was handed, with numbers or without; None if nothing was."""
    past = recall(state_dir)
    return None if past is None else last_gain(state_dir, past)


async def exported(export: Export, address: str, log: Path, nursery: Path | None = None) -> tuple[str, ...]:
    """The lines that load what `raflora export` made, and what it warns of. Raises Failed."""
    command = ["-m", "raflora.cli.main", "export", str(export.folder), "--coordinator", address, "--format", "json"]
    if export.base_model:
        command += ["--model", export.base_model]
    if export.worker is not None:
        command += ["--worker", str(export.worker)]
    if (export.folder / RECORD_FILE).is_file():
        command.append("--overwrite")  # of an earlier export, and of nothing else
    try:
        said = json.loads(await output_of("raflora export", *command, log=log, seconds=EXPORT_SECONDS, nursery=nursery))
    except Failed as error:
        raise Failed(f"{error}\nThe adapter is trained and kept; the same command again only exports it.") from None
    return (*said["load"], *said["warnings"])


async def _status_at(address: str) -> Status:
    async with reach(Connection(coordinator=address, timeout_seconds=_CALL_SECONDS)) as channel:
        stub = status_pb2_grpc.StatusServiceStub(channel)
        return (await stub.GetStatus(status_pb2.GetStatusRequest(), timeout=_CALL_SECONDS)).status


async def _address_of(coordinator: Child) -> str:
    """Where it listens, from its log. Raises Failed if it ends or says nothing."""
    deadline = time.monotonic() + LISTEN_SECONDS
    while time.monotonic() < deadline:
        for line in coordinator.log.read_text(encoding="utf-8", errors="replace").splitlines():
            if '"event": "listening"' in line:
                return str(json.loads(line)["address"])
        if coordinator.has_ended:
            raise coordinator.failure(f"ended with exit code {coordinator.process.returncode} before it listened")
        await asyncio.sleep(_LOOK_SECONDS)
    raise coordinator.failure(f"did not listen within {LISTEN_SECONDS:g} s")


@dataclass(frozen=True)
class _Scene:
    """The processes of one federation."""

    address: str  # the coordinator's
    children: Children
    num_workers: int
    rounds_before: int  # that an earlier run had ended
    started: float  # by time.monotonic
    join_seconds: float  # without anybody who joins


class _Follower:
    """Asks the coordinator how things stand and tells the audience what is new."""

    def __init__(self, scene: _Scene, story: Story, audience: Audience) -> None:
        self._scene = scene
        self._story = story
        self._audience = audience
        self._changed_at = time.monotonic()
        self._standing: tuple[object, ...] = ()
        self._has_moved = False  # a round may be open from an earlier run while the workers still load
        self._told_failures: set[tuple[object, ...]] = set()

    async def follow(self) -> None:
        """Until the federation is finished. Raises Failed."""
        connection = Connection(coordinator=self._scene.address, timeout_seconds=_CALL_SECONDS)
        try:
            async with reach(connection) as channel:
                stub = status_pb2_grpc.StatusServiceStub(channel)
                while True:
                    answer = await stub.GetStatus(status_pb2.GetStatusRequest(), timeout=_CALL_SECONDS)
                    await self._tell(stub, answer.status)
                    if answer.status.phase == status_pb2.PHASE_FINISHED:
                        self._story.ending = answer.status
                        return
                    self._scene.children.check()
                    self._check_that_it_moves(answer.status)
                    await asyncio.sleep(_LOOK_SECONDS)
        except Unavailable:
            # Its own last words say more than a connection that is gone.
            await asyncio.sleep(_LOOK_SECONDS)
            self._scene.children.check()
            raise

    async def _tell(self, stub: "status_pb2_grpc.StatusServiceAsyncStub", status: Status) -> None:
        story = self._story
        if status.clients_known > len(story.clients):
            await self._tell_who_joined(stub)
        if not story.start_seconds:
            if not status.assignments and _rounds_ended(status) == self._scene.rounds_before:
                expected = self._scene.num_workers
                left = max(0, expected - status.clients_connected)
                self._audience.waiting(
                    f"{left} of {expected} workers are still preparing model and data; their logs say how far"
                )
                return
            story.start_seconds = time.monotonic() - self._scene.started
            story.forecast = status.forecast
            self._audience.begins(status)
        await self._tell_of_rounds(stub, status)
        self._tell_of_failures(status)
        self._audience.moves(status)

    async def _tell_who_joined(self, stub: "status_pb2_grpc.StatusServiceAsyncStub") -> None:
        known = {client.client_id for client in self._story.clients}
        page = await stub.ListClients(status_pb2.ListClientsRequest(page_size=_PAGE), timeout=_CALL_SECONDS)
        for client in page.clients:
            if client.client_id not in known:
                self._story.clients.append(client)
                self._audience.joined(client)

    async def _tell_of_rounds(self, stub: "status_pb2_grpc.StatusServiceAsyncStub", status: Status) -> None:
        ended = _rounds_ended(status)
        told = self._story.rounds[-1].round if self._story.rounds else self._scene.rounds_before
        if ended <= told:
            return
        request = status_pb2.ListRoundsRequest(page_size=_PAGE, after_round=told)
        page = await stub.ListRounds(request, timeout=_CALL_SECONDS)
        for summary in page.rounds:
            if summary.round <= ended:
                self._story.rounds.append(summary)
                self._audience.round_ended(summary, status)

    def _tell_of_failures(self, status: Status) -> None:
        for assignment in status.assignments:
            failure = (status.round, status.phase, assignment.client_id, assignment.failures)
            if assignment.failures and failure not in self._told_failures:
                self._told_failures.add(failure)
                self._audience.failed(assignment)

    def _check_that_it_moves(self, status: Status) -> None:
        if status.paused:
            raise Failed(f"the federation paused itself: {status.explanation}")
        now = time.monotonic()
        standing = (status.clients_known, status.phase, status.round, _steps_done(status))
        if standing != self._standing:
            self._has_moved = bool(self._standing)
            self._standing, self._changed_at = standing, now
        has_begun = self._story.start_seconds and self._has_moved
        if has_begun and now - self._changed_at > STILLNESS_SECONDS:
            raise Failed(f"nothing has happened for {STILLNESS_SECONDS:g} s: {status.explanation}")
        if not has_begun and now - self._changed_at > self._scene.join_seconds:
            raise Failed(
                f"nobody has joined for {self._scene.join_seconds:g} s: {status.explanation}; the workers' logs say "
                "what they do; loading a model that must be fetched first takes longer: --join-seconds"
            )


def _rounds_ended(status: Status) -> int:
    # The round that is being evaluated is published, but it has no accuracy yet.
    return status.last_round.round - (status.phase == status_pb2.PHASE_EVALUATING)


def _steps_done(status: Status) -> tuple[tuple[int, int], ...]:
    return tuple((assignment.state, assignment.step) for assignment in status.assignments)
