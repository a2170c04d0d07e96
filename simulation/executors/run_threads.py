"""Runs that share trainers: each is played by a thread here, and its clients are trained by whoever is free.

Says the same things to the runner as the processes of simulation/executors/run_processes.py, each of which plays a run by itself. Journals
and adapters are written here alone, so a trainer that dies takes nothing along.
"""

import queue
import threading
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from types import TracebackType
from typing import Protocol, Self

import threadpoolctl

from raflora.simulation.data.feature_files import Told
from raflora.simulation.engine.run import Material, play_on
from raflora.simulation.executors.inputs import Input, inputs_of
from raflora.simulation.executors.materials import RunPlace, material_of, sentence_of
from raflora.simulation.executors.pool import Backend, Job, NodeView, Pool
from raflora.simulation.executors.run_processes import (
    LISTEN_SECONDS,
    Encoded,
    Event,
    Prepare,
    Ready,
    Request,
    RequestFailed,
)
from raflora.simulation.executors.trainer import Load, Loaded
from raflora.simulation.executors.work import SpreadWork
from raflora.simulation.results import RunRow
from raflora.simulation.schedule import RunPlan

LOOK_SECONDS = 2.0  # between two looks for new devices
TELL_SECONDS = 0.25  # between two reports of who trains: a round of small clients brings hundreds of news a second
END_SECONDS = 30.0  # that the threads of runs get to finish the step that they are in


class Observer(Protocol):
    """Who is told who trains."""

    def staffed(self, nodes: Mapping[str, NodeView]) -> None:
        """By machine; told again and again."""
        ...

    def warned(self, sentence: str) -> None:
        """Why a trainer has gone and what comes of it, or what may soon end everything."""
        ...


@dataclass(eq=False)
class RunThread:
    """A thread that plays one run at a time, or has model and data made ready."""

    crew: "ThreadExecutor"
    order: Request | None = None

    def give(self, order: Request) -> None:
        """The next thing to do; the last one must be done."""
        assert self.order is None, "one order at a time"  # noqa: S101
        self.order = order
        self.crew.begin(self, order)


@dataclass
class ThreadExecutor:
    """As many runs at a time as there are trainers. Use as a context: at its end none is left."""

    place: RunPlace
    fleet: Backend
    onlooker: Observer
    members: list[RunThread] = field(default_factory=list)

    def __enter__(self) -> Self:
        # Bits can depend on the number of threads, and each run has a thread already.
        self._one_thread = threadpoolctl.threadpool_limits(1)
        self._news: queue.SimpleQueue[tuple[RunThread, Request, Event]] = queue.SimpleQueue()
        self._threads: list[threading.Thread] = []
        self._loaded: dict[str, tuple[tuple[Input, ...], Loaded]] = {}  # by material
        self._pool = Pool(self.fleet)
        self._size, self._looked, self._told = 1, 0.0, 0.0
        self._look()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._pool.close()
        for thread in self._threads:
            thread.join(END_SECONDS)
        self._one_thread.restore_original_limits()

    def idle(self) -> RunThread | None:
        """Who can take an order; None if there are as many as can be served."""
        for member in self.members:
            if member.order is None:
                return member
        if len(self.members) < self._size:
            self.members.append(RunThread(self))
            return self.members[-1]
        return None

    def news(self) -> Iterator[tuple[Request, Event]]:
        """What was said since the last call, with the order it is about; waits a moment for the first."""
        self._look()
        try:
            member, order, said = self._news.get(timeout=LISTEN_SECONDS)
        except queue.Empty:
            return
        if isinstance(said, Ready | RunRow | RequestFailed):
            member.order = None
        yield order, said

    def begin(self, player: RunThread, order: Request) -> None:
        """Carries an order out in a thread of its own."""
        thread = threading.Thread(target=self._carry_out, args=(player, order), daemon=True, name="run")
        self._threads = [each for each in self._threads if each.is_alive()] + [thread]
        thread.start()

    def _look(self) -> None:
        if self._pool.has_lost or time.monotonic() - self._looked > LOOK_SECONDS:
            if trouble := self.fleet.trouble():  # before the look, from which there may be no return
                self.onlooker.warned(trouble)
            self._size = max(1, self._pool.look())
            self._looked = time.monotonic()
        if time.monotonic() - self._told > TELL_SECONDS:
            self.onlooker.staffed(self._pool.nodes())
            self._told = time.monotonic()
        while not self._pool.complaints.empty():
            self.onlooker.warned(f"{self._pool.complaints.get()}; others take over")

    def _carry_out(self, player: RunThread, order: Request) -> None:
        try:
            said: Event = self._prepared(player, order) if isinstance(order, Prepare) else self._played(player, order)
        except Exception as error:  # one run's defect must not cost the others
            said = RequestFailed(sentence_of(error))
        self._news.put((player, order, said))

    def _prepared(self, player: RunThread, order: Prepare) -> Ready:
        inputs = inputs_of(order.experiment, self.place.experiment_folder) if self.fleet.is_far else ()
        load = Load(order.experiment, inputs)
        encoded: Told = lambda done, total: self._news.put((player, order, Encoded(done, total)))  # noqa: E731
        self._loaded[load.material] = inputs, self._pool.submit(Job(load, load, encoded=encoded)).result()
        return Ready()

    def _played(self, player: RunThread, plan: RunPlan) -> RunRow:
        inputs, loaded = self._loaded[material_of(plan.experiment)]
        load = Load(plan.experiment, inputs)
        material = Material(
            model=loaded.model,
            target_modules=loaded.target_modules,
            modules_to_save=loaded.modules_to_save,
            train_labels=loaded.train_labels,
            train_groups=loaded.train_groups,
            contents=loaded.contents,
            work=lambda _: SpreadWork(self._pool, load, loaded),
        )
        return play_on(plan, material, self.place.of_run(plan), lambda news: self._news.put((player, plan, news)))
