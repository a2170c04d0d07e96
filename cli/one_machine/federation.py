"""Running one federation on this machine, from starting its processes to the end of its last round.

Progress comes from the coordinator over gRPC, as for any other observer. The logs of the child processes are read only
to find the coordinator's port and to report failures.
"""

import asyncio
import json
import time
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path

from raflora.cli.one_machine.processes import (
    Child,
    Children,
    ForkServers,
    output_of,
    start_fork_servers,
    stop_children,
    wait_for,
)
from raflora.cli.one_machine.screen import LocalScreen
from raflora.cli.support.connection import Connection
from raflora.cli.support.errors import Failed
from raflora.common.errors import Unavailable
from raflora.common.transport.connection import fetch_status, reach
from raflora.v1 import status_pb2, status_pb2_grpc
from raflora.worker.adapter_files.model_record import RECORD_FILE
from raflora.worker.agent.personalization.gain import Gain
from raflora.worker.agent.personalization.history import read_history
from raflora.worker.agent.personalization.pipeline import last_gain
from raflora.worker.agent.supervision.supervisor import SCRIPT_ENDS_SECONDS
from raflora.worker.config import CUSTOM

LISTEN_SECONDS = 60.0  # for the coordinator to start accepting calls
JOIN_SECONDS = 300.0  # between two joins; covers loading torch and the model on a slow, busy machine
STALL_SECONDS = 300.0  # without any progress, once training has started
WORKER_EXIT_SECONDS = 60.0  # for workers to exit after the federation has finished
PERSONALIZATION_TIME_FACTOR = 4.0  # time limit for personalization, as a multiple of the duration of the rounds
EXPORT_SECONDS = 300.0  # the export imports torch if it has to inspect a base model
_CALL_SECONDS = 30.0
_POLL_SECONDS = 0.2  # between status polls
_PAGE = 100

Status = status_pb2.FederationStatus


@dataclass(frozen=True)
class Files:
    """One federation's settings files, and the folder in which each process writes NAME.log."""

    folder: Path
    coordinator: Path  # the coordinator's settings file
    workers: Mapping[str, Path]  # the workers' settings files, by name
    coordinator_overrides: tuple[str, ...] = ()  # KEY=VALUE, applied on top of the coordinator's file
    worker_overrides: tuple[str, ...] = ()  # KEY=VALUE, applied on top of each worker's file
    tasks: tuple[str, ...] = ()  # the workers' model.task values, preloaded for a faster start
    states: Mapping[str, Path] = field(default_factory=dict)  # state folders of the workers that personalize, by name


@dataclass(frozen=True)
class Export:
    """The destination of the trained adapter, and the source of its base model."""

    folder: Path
    base_model: str = ""  # a folder or Hub ID; empty means the federation's name for the model
    worker: Path | None = None  # a training site's settings file, which defines a language model's prompt format
    takes_latest: bool = False  # in place of the best round


@dataclass
class RunRecord:
    """The record of one federation run."""

    method: str
    clients: list[status_pb2.ClientSummary] = field(default_factory=list)
    rounds: list[status_pb2.RoundSummary] = field(default_factory=list)  # of this run only
    forecast: status_pb2.CollapseForecast = field(default_factory=status_pb2.CollapseForecast)
    start_seconds: float = 0.0  # until all workers had joined; mostly import time
    total_seconds: float = 0.0
    ending: Status = field(default_factory=Status)  # the final status
    was_over: bool = False  # the federation had already finished before this run
    loading: tuple[str, ...] = ()  # the export's Python loading lines and warnings
    gains: Mapping[str, Gain] = field(default_factory=dict)  # by site name, for the sites that measured a gain

    @property
    def last_round(self) -> status_pb2.RoundSummary:
        """The latest round, even if an earlier run trained it. Empty if there is none."""
        return self.rounds[-1] if self.rounds else self.ending.last_round


async def run_federation(
    method: str,
    files: Files,
    screen: LocalScreen,
    *,
    export: Export | None = None,
    join_seconds: float = JOIN_SECONDS,
    loaded: ForkServers | None = None,
) -> RunRecord:
    """Run a coordinator and its workers as processes, until the last round is evaluated and all of them have exited.

    If `export` is given, the adapter is fetched with `raflora export`. `loaded` lets several federations share fork
    servers; without it, this run starts its own. Raises Failed if a process fails or progress stalls.
    """
    started = time.monotonic()
    record = RunRecord(method)
    context = nullcontext(loaded) if loaded else start_fork_servers(files.folder, *files.tasks)
    async with context as servers, Children(servers) as children:
        screen.waiting("starting the coordinator")
        coordinator = await children.start(
            "the coordinator",
            *("coordinator", "--config", str(files.coordinator)),
            *(f"--set={override}" for override in files.coordinator_overrides),
            log=files.folder / "coordinator.log",
        )
        address = await _address_of(coordinator)
        record.ending = await fetch_status(Connection(coordinator=address, timeout_seconds=_CALL_SECONDS))
        record.was_over = record.ending.phase == status_pb2.PHASE_FINISHED
        screen.listens(address)
        started_here = {} if record.was_over else files.workers
        workers = [
            await children.start(
                f"worker {name}",
                *("worker", "--config", str(settings)),
                *(f"--set={one}" for one in (f"coordinator.address={address}", *files.worker_overrides)),
                log=files.folder / f"{name}.log",
            )
            for name, settings in started_here.items()
        ]
        if not record.was_over:
            run = _RunContext(address, children, len(workers), _rounds_ended(record.ending), started, join_seconds)
            await _StatusPoller(run, record, screen).follow()
        if export is not None:
            record.loading = await run_export(export, address, files.folder / "export.log", servers.roles)
        record.total_seconds = time.monotonic() - started
        if workers and files.states:
            screen.at_home()
        # A custom script may still be processing its result. Other workers repeat all rounds as a local-only baseline.
        rounds = record.last_round.round / max(1, len(record.rounds))
        home_seconds = PERSONALIZATION_TIME_FACTOR * rounds * record.total_seconds
        script_seconds = SCRIPT_ENDS_SECONDS if CUSTOM in files.tasks else 0.0
        await wait_for(workers, WORKER_EXIT_SECONDS + script_seconds + home_seconds)
        record.gains = gains_in(files.states)
        await stop_children([coordinator])
    return record


def gains_in(states: Mapping[str, Path]) -> Mapping[str, Gain]:
    """Return each site's gain for the latest adapter that it received, ignoring gains from earlier runs."""
    gains = {name: newest_gain(folder) for name, folder in states.items()}
    return {name: gain for name, gain in gains.items() if gain is not None and gain.num_records}


def newest_gain(state_dir: Path) -> Gain | None:
    """Return the gain recorded for this site's latest adapter, which may have no metrics, or None if there is none."""
    past = read_history(state_dir)
    return None if past is None else last_gain(state_dir, past)


async def run_export(export: Export, address: str, log: Path, nursery: Path | None = None) -> tuple[str, ...]:
    """Run `raflora export` and return its loading lines and warnings. Raises Failed if the export fails."""
    command = ["-m", "raflora.cli.main", "export", str(export.folder), "--coordinator", address, "--format", "json"]
    if export.takes_latest:
        command.append("--round=0")
    if export.base_model:
        command += ["--model", export.base_model]
    if export.worker is not None:
        command += ["--worker", str(export.worker)]
    if (export.folder / RECORD_FILE).is_file():
        command.append("--overwrite")  # only an earlier export is ever overwritten
    try:
        report = json.loads(
            await output_of("raflora export", *command, log=log, seconds=EXPORT_SECONDS, nursery=nursery)
        )
    except Failed as error:
        raise Failed(f"{error}\nThe trained adapter is saved. Rerun the command to retry only the export.") from None
    return (*report["load"], *report["warnings"])


async def _address_of(coordinator: Child) -> str:
    """Read the coordinator's address from its log. Raises Failed if it exits or does not log an address in time."""
    deadline = time.monotonic() + LISTEN_SECONDS
    while time.monotonic() < deadline:
        for line in coordinator.log.read_text(encoding="utf-8", errors="replace").splitlines():
            if '"event": "listening"' in line:
                return str(json.loads(line)["address"])
        if coordinator.has_ended:
            raise coordinator.failure(f"exited with code {coordinator.process.returncode} before it started listening")
        await asyncio.sleep(_POLL_SECONDS)
    raise coordinator.failure(f"did not start listening within {LISTEN_SECONDS:g} s")


@dataclass(frozen=True)
class _RunContext:
    """The processes and time limits of one federation run."""

    address: str  # of the coordinator
    children: Children
    num_workers: int
    rounds_before: int  # rounds that earlier runs completed
    started: float  # from time.monotonic()
    join_seconds: float  # the longest wait for the next worker to join


class _StatusPoller:
    """A poller of the coordinator's status that reports changes to the screen."""

    def __init__(self, run: _RunContext, record: RunRecord, screen: LocalScreen) -> None:
        self._run = run
        self._record = record
        self._screen = screen
        self._changed_at = time.monotonic()
        self._progress: tuple[object, ...] = ()
        self._has_progressed = False  # a round from an earlier run may be open while the workers are still loading
        self._reported_failures: set[tuple[object, ...]] = set()

    async def follow(self) -> None:
        """Poll until the federation is finished. Raises Failed if a process fails or progress stalls."""
        connection = Connection(coordinator=self._run.address, timeout_seconds=_CALL_SECONDS)
        try:
            async with reach(connection) as channel:
                stub = status_pb2_grpc.StatusServiceStub(channel)
                while True:
                    answer = await stub.GetStatus(status_pb2.GetStatusRequest(), timeout=_CALL_SECONDS)
                    await self._report(stub, answer.status)
                    if answer.status.phase == status_pb2.PHASE_FINISHED:
                        self._record.ending = answer.status
                        return
                    self._run.children.check()
                    self._check_progress(answer.status)
                    await asyncio.sleep(_POLL_SECONDS)
        except Unavailable:
            # If the coordinator crashed, the end of its log is more useful than a connection error.
            await asyncio.sleep(_POLL_SECONDS)
            self._run.children.check()
            raise

    async def _report(self, stub: status_pb2_grpc.StatusServiceAsyncStub, status: Status) -> None:
        record = self._record
        if status.clients_known > len(record.clients):
            await self._report_joins(stub)
        if not record.start_seconds:
            if not status.assignments and _rounds_ended(status) == self._run.rounds_before:
                expected = self._run.num_workers
                left = max(0, expected - status.clients_connected)
                self._screen.waiting(
                    f"{left} of {expected} workers are still loading the model and data; see their logs"
                )
                return
            record.start_seconds = time.monotonic() - self._run.started
            record.forecast = status.forecast
            self._screen.begins(status)
        await self._report_rounds(stub, status)
        self._report_failures(status)
        self._screen.moves(status)

    async def _report_joins(self, stub: status_pb2_grpc.StatusServiceAsyncStub) -> None:
        known = {client.client_id for client in self._record.clients}
        page = await stub.ListClients(status_pb2.ListClientsRequest(page_size=_PAGE), timeout=_CALL_SECONDS)
        for client in page.clients:
            if client.client_id not in known:
                self._record.clients.append(client)
                self._screen.joined(client)

    async def _report_rounds(self, stub: status_pb2_grpc.StatusServiceAsyncStub, status: Status) -> None:
        ended = _rounds_ended(status)
        reported = self._record.rounds[-1].round if self._record.rounds else self._run.rounds_before
        if ended <= reported:
            return
        request = status_pb2.ListRoundsRequest(page_size=_PAGE, after_round=reported)
        page = await stub.ListRounds(request, timeout=_CALL_SECONDS)
        for summary in page.rounds:
            if summary.round <= ended:
                self._record.rounds.append(summary)
                self._screen.round_ended(summary, status)

    def _report_failures(self, status: Status) -> None:
        for assignment in status.assignments:
            failure = (status.round, status.phase, assignment.client_id, assignment.failures)
            if assignment.failures and failure not in self._reported_failures:
                self._reported_failures.add(failure)
                self._screen.failed(assignment)

    def _check_progress(self, status: Status) -> None:
        if status.paused:
            raise Failed(f"the federation paused itself: {status.explanation}")
        now = time.monotonic()
        steps = [(assignment.state, assignment.step) for assignment in status.assignments]
        progress = (status.clients_known, status.phase, status.round, steps)
        if progress != self._progress or any(each.is_advancing for each in status.assignments):
            self._has_progressed = bool(self._progress)
            self._progress = progress
            self._changed_at = now
        has_begun = self._record.start_seconds and self._has_progressed
        if has_begun and now - self._changed_at > STALL_SECONDS:
            raise Failed(f"no progress for {STALL_SECONDS:g} s: {status.explanation}")
        if not has_begun and now - self._changed_at > self._run.join_seconds:
            raise Failed(
                f"no worker has joined for {self._run.join_seconds:g} s: {status.explanation}; check the workers' "
                "logs, and increase --join-seconds if the model must be downloaded first"
            )


def _rounds_ended(status: Status) -> int:
    # A round under evaluation is already published, but has no accuracy yet.
    return max(0, status.last_round.round - (status.phase == status_pb2.PHASE_EVALUATING))
