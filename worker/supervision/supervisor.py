"""Owns the trainer process, or the group of them: starts it, speaks to it, notices its death, kills it.

The trainer is started when it is needed and stays, with the base model in memory, also when a task is dropped. It
is killed if it does not answer, when another worker has its turn on the device, and when the worker ends; the next task
then starts it afresh.
Nothing here imports torch.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from typing import Any, TypeVar

import structlog

from raflora.common.errors import RafloraError
from raflora.worker.config import LaunchConfig, ScriptConfig
from raflora.worker.gpu_sharing.turn import LOAD, DeviceRequest, OnWait, Turns
from raflora.worker.supervision.process import (
    DEFAULT_COMMAND,
    Running,
    TaskFailed,
    TrainerDied,
    start_alone,
    start_group,
    start_script,
)
from raflora.worker.trainer_protocol import (
    Answer,
    DryRun,
    DryRunDone,
    End,
    Evaluate,
    Evaluated,
    Failed,
    Load,
    Loaded,
    ProgressMade,
    Request,
    Stop,
    Train,
    Trained,
    answer_from_line,
    to_line,
)

MAX_LOAD_SECONDS = 6 * 3600.0  # a base model may have to come over a slow line first
MAX_OWN_SECONDS = 7 * 86_400.0  # of a training for this site alone, which nobody waits for
STOP_SECONDS = 20.0  # between telling the trainer to drop a task and killing it: one step of a slow model
SCRIPT_ENDS_SECONDS = 600.0  # in which a script that was started here can save its results when all is over

Expected = TypeVar("Expected", Loaded, Trained, Evaluated, DryRunDone)
Result = TypeVar("Result")
OnProgress = Callable[[ProgressMade], None]

log = structlog.get_logger()


def _alone(kind: str, seconds: float) -> None:
    """Who has no task has nobody to tell that it waits."""


class TrainerProcess:
    """One trainer at a time. Cancelling a task makes it drop the task; cancelling a load, or taking too long, kills it.

    Raises TrainerDied, or TaskFailed with the trainer's own reason.
    """

    def __init__(
        self,
        max_task_seconds: float,
        command: Sequence[str] = DEFAULT_COMMAND,
        launch: LaunchConfig = LaunchConfig(),
        script: ScriptConfig = ScriptConfig(),
        turns: Turns | None = None,
    ) -> None:
        """With a script the site's own code takes the place of `command`. Without turns nobody shares the device."""
        self.turns = turns or Turns()
        self._max_task_seconds = max_task_seconds
        self._script = script
        self._command = tuple(command)
        self._launch = launch
        self._running: Running | None = None
        self._order: Load | None = None
        self._loaded: Loaded | None = None
        self._is_over = False

    @property
    def order(self) -> Load | None:
        """What it has loaded, or loads again when it is needed."""
        return self._order

    async def load(self, order: Load) -> Loaded:
        """Loads model and data; the same order is not carried out twice by a trainer that lives."""
        if self._order != order:
            await self.stop()
            self._order, self._loaded = order, None
        if self._running is None or self._loaded is None:
            async with self.turn(LOAD):
                return await self._start(order)
        return self._loaded

    @asynccontextmanager
    async def turn(self, kind: str, seconds_left: float = 0.0, on_wait: OnWait = _alone) -> AsyncIterator[None]:
        """The device for a piece of work of that kind, as soon as it is this worker's turn; its deadline counts."""
        federation = self._order.federation if self._order else ""
        async with self.turns.acquire(DeviceRequest(kind, federation, seconds_left), on_wait, self.stop):
            yield

    async def train(self, request: Train, on_progress: OnProgress) -> Trained:
        """Trains one slice."""
        return await self._work(request, Trained, on_progress)

    async def evaluate(self, request: Evaluate, on_progress: OnProgress) -> Evaluated:
        """Evaluates one slice."""
        return await self._work(request, Evaluated, on_progress)

    async def dry_run(self, request: DryRun, on_progress: OnProgress) -> DryRunDone:
        """Measures on a base model that the trainer loads by itself; a trainer that failed is not used again."""
        if self._running is None:
            self._running = await start_alone(self._command, self.turns.descriptors)
        try:
            return await self._ask(request, DryRunDone, on_progress)
        except TaskFailed:
            await self.stop()  # what an out-of-memory left behind would be measured too
            raise

    async def while_there(self, waiting: Coroutine[Any, Any, Result]) -> Result:
        """What is waited for while there is nothing to train."""
        return await waiting

    async def conclude(self, ending: End) -> None:
        """Tells a script of the site's own that all is over, and lets it come to its end."""
        running = self._running
        if running is None or not self._script.script:
            return
        await tell(running, ending)
        if running.process is not None:
            try:
                async with asyncio.timeout(SCRIPT_ENDS_SECONDS):
                    await running.process.wait()
            except TimeoutError:
                log.warning("the script did not end and is killed", seconds=SCRIPT_ENDS_SECONDS)

    def kill(self) -> None:
        """Kills the trainer for good and at once: who cancels a task afterwards need not wait for its next step."""
        self._is_over = True
        if self._running is not None:
            self._running.kill()

    async def stop(self) -> None:
        """Kills the trainer; the next task starts a new one."""
        running, self._running = self._running, None
        if running is not None:
            running.kill()
            await running.reap()
        if not self.turns.is_at_work:
            self.turns.give_back()

    async def _work(self, request: Request, expected: type[Expected], on_progress: OnProgress) -> Expected:
        if self._order is None:
            raise RuntimeError("load() comes before any task")
        if not self.turns.has_turn:  # who asks for one by itself can tell that it waits
            async with self.turn(type(request).__name__.lower()):
                return await self._work(request, expected, on_progress)
        if self._running is None:
            await self._start(self._order)
        return await self._ask(request, expected, on_progress)

    async def _start(self, order: Load) -> Loaded:
        """A fresh trainer with model and data loaded."""
        await self.stop()
        self._running = await self._begin()
        try:
            loaded = await self._ask(order, Loaded, _ignore)
        except TaskFailed:
            await self.stop()  # it lives, but without a model it is of no use to the next task
            raise
        before, self._loaded = self._loaded, loaded
        if before is not None and _identity_of(before) != _identity_of(loaded):
            await self.stop()
            raise TaskFailed("model_error", "the base model or its modules changed since this worker joined")
        return loaded

    async def _begin(self) -> Running:
        """A trainer that has loaded nothing yet."""
        if self._script.script:
            running = await start_script(self._script, self._launch)
        elif self._launch.is_group:
            running = await start_group(self._command, self._launch, self.turns.descriptors)
        else:
            running = await start_alone(self._command, self.turns.descriptors)
        pid = running.process.pid if running.process else 0
        log.info("trainer started", pid=pid, is_group=self._launch.is_group)
        return running

    async def _give_up(self, running: Running, request: Request) -> None:  # noqa: ARG002 (another kind must know them)
        """After a request that took too long."""
        await self.stop()

    async def _ask(self, request: Request, expected: type[Expected], on_progress: OnProgress) -> Expected:
        """One request and its answer; whatever goes wrong but an orderly failure, the trainer is gone afterwards."""
        running = self._running
        if running is None:
            raise RuntimeError("there is no trainer to ask")
        limit_seconds = self._limit_of(request)
        try:
            async with asyncio.timeout(limit_seconds):
                answer = await _converse(running, request, on_progress)
        except TimeoutError:
            await self._give_up(running, request)
            what = type(request).__name__.lower()
            raise TaskFailed("time_limit", f"trainer: {what} took longer than {limit_seconds:g} s") from None
        except asyncio.CancelledError:
            await self._interrupt(running, request)
            raise
        except BaseException:
            await self.stop()
            raise
        if isinstance(answer, Failed):
            if answer.fatal:
                await self.stop()
            raise TaskFailed(answer.reason, answer.message)
        if not isinstance(answer, expected):
            await self.stop()
            raise TrainerDied(f"trainer: answered {type(answer).__name__} to {type(request).__name__}")
        return answer

    def _limit_of(self, request: Request) -> float:
        """The site's policy bounds what others ask of it."""
        if isinstance(request, Load | DryRun):
            return MAX_LOAD_SECONDS
        is_own = isinstance(request, Train) and request.keeps_steps
        return MAX_OWN_SECONDS if is_own else self._max_task_seconds

    async def _interrupt(self, running: Running, request: Request) -> None:
        """Makes the trainer drop what it does; it lives on if it says so in time."""
        has_dropped = False
        try:
            if not isinstance(request, Load) and not self._is_over:
                async with asyncio.timeout(STOP_SECONDS):
                    answer = await _converse(running, Stop(), _ignore)
                has_dropped = not (isinstance(answer, Failed) and answer.fatal)
        except (TimeoutError, TrainerDied) as error:
            log.warning("the trainer did not stop its task and is killed", why=str(error) or "no answer in time")
        finally:
            if not has_dropped:
                await self.stop()


async def tell(running: Running, ending: End) -> None:
    """Says it to whoever still listens."""
    with contextlib.suppress(ConnectionError):
        running.stdin.write(to_line(ending))
        await running.stdin.drain()


async def _converse(running: Running, request: Request, on_progress: OnProgress) -> Answer:
    """Writes the request and reads until something other than progress comes. Raises TrainerDied."""
    try:
        running.stdin.write(to_line(request))
        await running.stdin.drain()
        while line := await running.stdout.readline():
            answer = answer_from_line(line)
            if not isinstance(answer, ProgressMade):
                return answer
            on_progress(answer)
    except ConnectionError:
        pass  # it is gone, and what it left behind says more than the pipe
    except (ValueError, RafloraError) as error:
        log.warning("the trainer said something that is no message", error=str(error))
        raise TrainerDied("trainer: said something that is no message; the worker's log says more") from None
    raise TrainerDied(await running.epitaph())


def _identity_of(loaded: Loaded) -> tuple[object, ...]:
    return loaded.base_model_digest, loaded.modules, loaded.tensors


def _ignore(progress: ProgressMade) -> None:
    """Loading has no steps that anybody counts."""
