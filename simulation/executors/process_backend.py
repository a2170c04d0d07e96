"""A backend of local trainer processes, for experiments with fewer runs than CPU cores."""

from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from typing import Any

from raflora.common.system.processes import describe_exit
from raflora.simulation.data.feature_files import EncodingCallback
from raflora.simulation.executors.pool import Device, TrainerLost
from raflora.simulation.executors.resources import ExperimentPaths
from raflora.simulation.executors.run_processes import (
    END_SECONDS,
    SILENCE_SECONDS,
    EncodingProgress,
    Heartbeat,
    RunProcess,
    start_process,
)
from raflora.simulation.executors.trainer import Trainer, TrainerRequest

HERE = "this machine"


class ProcessBackend:
    """A Backend with `size` local processes, forked in the same way as those of ProcessExecutor."""

    is_far = False

    def __init__(self, place: ExperimentPaths, size: int) -> None:
        self._place = place
        self._size = size
        self._started = 0  # total processes started; each gets its own log file, including replacements

    def devices(self) -> Sequence[Device]:
        """Return one CPU core per process."""
        return [Device("", number, "core", HERE) for number in range(self._size)]

    def trouble(self) -> str:
        """Return an empty string; this backend has no warnings."""
        return ""

    def start(self, _: Device) -> LocalTrainer:
        """Start a trainer process."""
        self._started += 1
        return LocalTrainer(start_process(self._place, self._started - 1, _trainer_handler))

    def close(self) -> None:
        """Do nothing; each process has already exited with its trainer."""


class LocalTrainer:
    """A RemoteTrainer in a local process, reached through a pipe."""

    def __init__(self, member: RunProcess) -> None:
        self._member = member

    def ask(self, order: TrainerRequest, encoded: EncodingCallback = lambda *_: None) -> Any:
        """Send a request and return the response. Raises TrainerLost if the process dies or times out."""
        process = self._member.process
        connection = self._member.connection
        try:
            connection.send(order)
            while connection.poll(SILENCE_SECONDS):
                response = connection.recv()
                if isinstance(response, EncodingProgress):
                    encoded(response.done, response.total)
                elif not isinstance(response, Heartbeat):
                    return response
        except EOFError, OSError:
            process.join(END_SECONDS)
            ended = describe_exit(process.exitcode or 0)
            raise TrainerLost(f"its process {ended}; see {self._member.log}") from None
        raise TrainerLost(f"its process did not respond for {SILENCE_SECONDS:.0f} s; see {self._member.log}")

    def end(self) -> None:
        """Kill the process."""
        self._member.process.kill()
        self._member.process.join(END_SECONDS)


def _trainer_handler(connection: Connection, place: ExperimentPaths) -> Callable[[TrainerRequest], Any]:
    return Trainer(place, lambda done, total: connection.send(EncodingProgress(done, total))).carry_out
