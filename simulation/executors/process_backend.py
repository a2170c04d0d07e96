"""Trainers as processes of this machine, for runs that are fewer than its cores."""

from collections.abc import Sequence
from multiprocessing.connection import Connection
from typing import Any

from raflora.common.system.processes import how_it_ended
from raflora.simulation.data.feature_files import Told
from raflora.simulation.executors.materials import RunPlace
from raflora.simulation.executors.pool import Device, TrainerLost
from raflora.simulation.executors.run_processes import SILENCE_SECONDS, Encoded, RunProcess, start_process
from raflora.simulation.executors.trainer import Order, Trainer

HERE = "this machine"
_END_SECONDS = 5.0  # that a killed process gets to be gone


class ProcessBackend:
    """See Fleet: so many processes, forked as those that play whole runs."""

    is_far = False

    def __init__(self, place: RunPlace, size: int) -> None:
        self._place = place
        self._size = size
        self._started = 0  # in all: each has a log of its own, also one that replaces another

    def devices(self) -> Sequence[Device]:
        """See Fleet."""
        return [Device("", number, "core", HERE) for number in range(self._size)]

    def trouble(self) -> str:
        """See Fleet."""
        return ""

    def start(self, _: Device) -> "LocalTrainer":
        """See Fleet."""
        self._started += 1
        return LocalTrainer(start_process(self._place, self._started - 1, _PipedTrainer))

    def close(self) -> None:
        """See Fleet: each has ended with its trainer."""


class LocalTrainer:
    """See FarTrainer."""

    def __init__(self, member: RunProcess) -> None:
        self._member = member

    def ask(self, order: Order, encoded: Told = lambda *_: None) -> Any:
        """See FarTrainer. One that is silent for too long is ended."""
        process, connection = self._member.process, self._member.connection
        try:
            connection.send(order)
            while connection.poll(SILENCE_SECONDS):
                said = connection.recv()
                if not isinstance(said, Encoded):
                    return said
                encoded(said.done, said.total)
        except (EOFError, OSError):
            process.join(_END_SECONDS)
            ended = how_it_ended(process.exitcode or 0)
            raise TrainerLost(f"its process {ended}; see {self._member.log}") from None
        raise TrainerLost(f"its process said nothing for {SILENCE_SECONDS:.0f} s; see {self._member.log}")

    def end(self) -> None:
        """See FarTrainer."""
        self._member.process.kill()
        self._member.process.join(_END_SECONDS)


class _PipedTrainer(Trainer):
    """At the other end of a pipe."""

    def __init__(self, connection: Connection, place: RunPlace) -> None:
        super().__init__(place, lambda done, total: connection.send(Encoded(done, total)))
