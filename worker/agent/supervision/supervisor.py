"""The supervisor of the trainer process or process group: it starts it, sends requests, detects crashes and kills it.

The trainer starts on demand and keeps the base model in memory, even when a task is dropped. It is killed if it does
not respond, when another worker needs a time-shared device, and when the worker exits. The next task starts a new one.
This module never imports torch.
"""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import structlog

from raflora.common.errors import RafloraError
from raflora.worker.agent.display import current_display
from raflora.worker.agent.gpu_sharing.scheduler import LOAD, DeviceRequest, DeviceScheduler, OnWait
from raflora.worker.agent.supervision.process import (
    DEFAULT_COMMAND,
    RunningTrainer,
    TaskFailed,
    TrainerDied,
    start_group,
    start_script,
    start_single,
)
from raflora.worker.config import LaunchConfig, ScriptConfig
from raflora.worker.trainer_protocol import (
    Answer,
    CheckFacts,
    CheckRetention,
    Collected,
    CollectRequest,
    DryRun,
    DryRunDone,
    End,
    Evaluate,
    Evaluated,
    Failed,
    Load,
    Loaded,
    Preview,
    Previewed,
    ProgressMade,
    Request,
    ScoreAnswers,
    Stop,
    Train,
    Trained,
    answer_from_line,
    to_line,
)

MAX_LOAD_SECONDS = 6 * 3600.0  # the base model may have to be downloaded over a slow link first
MAX_PERSONALIZATION_SECONDS = 7 * 86_400.0  # for personalization training, which no other site waits for
STOP_SECONDS = 20.0  # grace period between a Stop request and killing the trainer: one step of a slow model
SCRIPT_ENDS_SECONDS = 600.0  # time for a script that the worker started to save its results at the end

OnProgress = Callable[[ProgressMade], None]

log = structlog.get_logger()


def _ignore(*_: object) -> None:
    """Discard a report of progress or of the wait for a device. Without a task there is no lease to report it to."""


class TrainerProcess:
    """The supervisor of one trainer at a time.

    Canceling a task makes the trainer drop it. Canceling a load, or exceeding the time limit, kills the trainer.
    Requests raise TrainerDied, or TaskFailed with the trainer's own reason.
    """

    def __init__(
        self,
        max_task_seconds: float,
        command: Sequence[str] = DEFAULT_COMMAND,
        launch: LaunchConfig = LaunchConfig(),
        script: ScriptConfig = ScriptConfig(),
        turns: DeviceScheduler | None = None,
    ) -> None:
        """Create the supervisor. A `script` replaces `command`. Without `turns`, the device is not time-shared."""
        self.turns = turns or DeviceScheduler()
        self._max_task_seconds = max_task_seconds
        self._script = script
        self._command = tuple(command)
        self._launch = launch
        self._running: RunningTrainer | None = None
        self.order: Load | None = None  # the current one, which is repeated whenever the trainer restarts
        self._loaded: Loaded | None = None
        self._is_over = False
        self._halvings = 0  # as in Load

    async def load(self, order: Load) -> Loaded:
        """Load the model and data, unless a running trainer has already handled the same request."""
        if self.order != order:
            await self.stop()
            self.order = order
            self._loaded = None
        if self._running is None or self._loaded is None:
            async with self.turn(LOAD):
                return await self._start(order)
        return self._loaded

    @asynccontextmanager
    async def turn(self, kind: str, seconds_left: float = 0.0, on_wait: OnWait = _ignore) -> AsyncIterator[None]:
        """Wait for the time-shared device and hold it for one piece of work. The deadline affects the queue order."""
        federation = self.order.federation if self.order else ""
        async with self.turns.acquire(DeviceRequest(kind, federation, seconds_left), on_wait, self.stop):
            yield

    async def train(self, request: Train, on_progress: OnProgress) -> Trained:
        """Train one slice."""
        return await self._work(request, Trained, on_progress)

    async def evaluate(
        self, request: Evaluate | ScoreAnswers | CheckFacts | CheckRetention, on_progress: OnProgress
    ) -> Evaluated:
        """Evaluate one slice."""
        return await self._work(request, Evaluated, on_progress)

    async def collect(self, request: CollectRequest, on_progress: OnProgress) -> Collected:
        """Compute statistics of the records or answers to them, which the trainer writes to a file."""
        return await self._work(request, Collected, on_progress)

    async def dry_run(self, request: DryRun, on_progress: OnProgress) -> DryRunDone:
        """Profile training steps. The trainer loads the base model itself, and keeps it after running out of memory."""
        self._running = self._running or await start_single(self._command, self.turns.descriptors)
        return await self._send_request(request, DryRunDone, on_progress)

    async def preview(self, request: Preview) -> Previewed:
        """Summarize the site's data in a trainer that is stopped afterwards, except after a survey."""
        self._running = self._running or await start_single(self._command, self.turns.descriptors)
        try:
            return await self._send_request(request, Previewed, _ignore)
        finally:
            if not request.is_survey:
                await self.stop()

    async def while_there[Result](self, waiting: Coroutine[Any, Any, Result]) -> Result:
        """Await `waiting` while there is nothing to train. Subclasses also watch for the trainer's exit."""
        return await waiting

    async def conclude(self, ending: End) -> None:
        """Notify a custom training script that the federation has finished, and wait for the script to exit."""
        running = self._running
        if running is None or not self._script.script:
            return
        await send_end(running, ending)
        if running.process is not None:
            try:
                async with asyncio.timeout(SCRIPT_ENDS_SECONDS):
                    await running.process.wait()
                    if running.listening is not None:  # a child of the script that shares its output may still save
                        await asyncio.wait({running.listening})
            except TimeoutError:
                log.warning("the script did not end and is killed", seconds=SCRIPT_ENDS_SECONDS)

    def kill(self) -> None:
        """Kill the trainer immediately and permanently, so that canceling a task need not wait for its next step."""
        self._is_over = True
        if self._running is not None:
            self._running.kill()

    async def stop(self) -> None:
        """Kill the trainer. The next task starts a new one."""
        running = self._running
        self._running = None
        if running is not None:
            running.kill()
            await running.reap()
        if not self.turns.is_at_work:
            self.turns.give_back()

    async def _work[Expected: (Previewed, Loaded, Trained, Evaluated, Collected, DryRunDone)](
        self, request: Request, expected: type[Expected], on_progress: OnProgress
    ) -> Expected:
        if self.order is None:
            raise RuntimeError("load() must be called before any task")
        if not self.turns.has_turn:  # callers that report their waiting time acquire the device themselves
            async with self.turn(type(request).__name__.lower()):
                return await self._work(request, expected, on_progress)
        if self._running is None:
            await self._start(self.order)
        return await self._send_request(request, expected, on_progress)

    async def _start(self, order: Load) -> Loaded:
        """Start a new trainer and load the model and data."""
        await self.stop()
        self._running = await self._begin()
        try:
            loaded = await self._send_request(replace(_for_display(order), halvings=self._halvings), Loaded, _ignore)
        except TaskFailed:
            await self.stop()  # the trainer is alive, but useless to the next task without a model
            raise
        before = self._loaded
        self._loaded = loaded
        if before is not None and _identity_of(before) != _identity_of(loaded):
            await self.stop()
            raise TaskFailed("model_error", "the base model or its modules changed since this worker joined")
        return loaded

    async def _begin(self) -> RunningTrainer:
        """Start a trainer without loading anything."""
        if self._script.script:
            running = await start_script(self._script, self._launch)
        elif self._launch.is_group:
            running = await start_group(self._command, self._launch, self.turns.descriptors)
        else:
            running = await start_single(self._command, self.turns.descriptors)
        pid = running.process.pid if running.process else 0
        log.info("trainer started", pid=pid, is_group=self._launch.is_group)
        return running

    async def _give_up(self, running: RunningTrainer, request: Request) -> None:  # noqa: ARG002 (used by a subclass)
        """Handle a request that timed out."""
        await self.stop()

    async def _send_request[Expected: (Previewed, Loaded, Trained, Evaluated, Collected, DryRunDone)](
        self, request: Request, expected: type[Expected], on_progress: OnProgress
    ) -> Expected:
        """Send one request and return its answer. Any error other than a reported failure stops the trainer."""
        running = self._running
        if running is None:
            raise RuntimeError("no trainer is running")
        limit_seconds = self._limit_of(request)
        was_alive = not running.was_killed
        try:
            async with asyncio.timeout(limit_seconds):
                answer = await _exchange(running, request, on_progress)
        except TimeoutError:
            await self._give_up(running, request)
            what = type(request).__name__.lower()
            raise TaskFailed("time_limit", f"trainer: {what} took longer than {limit_seconds:g} s") from None
        except asyncio.CancelledError:
            await self._interrupt(running, request)
            raise
        except BaseException:
            if was_alive and running.was_killed and not isinstance(request, DryRun | Preview):
                self._halve_micro_batch()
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

    def _halve_micro_batch(self) -> None:
        """A trainer that is killed for lack of main memory gets no error, so it cannot do this itself."""
        if self._is_over or self._script.script:
            return
        self._halvings += 1
        log.warning(
            "the trainer was killed, probably for lack of memory; the next one takes fewer examples at once",
            micro_batch=f"1/{1 << self._halvings} of the usual one, and at least 1",
            advice="to start with it, lower batch_size; if single examples fail too, lower data.max_length or the rank",
        )

    def _limit_of(self, request: Request) -> float:
        """Return the time limit of a request. The site policy limits only the work that the coordinator assigns."""
        if isinstance(request, Load | DryRun | Preview):
            return MAX_LOAD_SECONDS
        is_personalization = isinstance(request, Train) and request.keeps_steps
        return MAX_PERSONALIZATION_SECONDS if is_personalization else self._max_task_seconds

    async def _interrupt(self, running: RunningTrainer, request: Request) -> None:
        """Tell the trainer to drop its current work, and kill it unless it confirms in time."""
        has_dropped = False
        try:
            if not isinstance(request, Load) and not self._is_over:
                async with asyncio.timeout(STOP_SECONDS):
                    answer = await _exchange(running, Stop(), _ignore)
                has_dropped = not (isinstance(answer, Failed) and answer.fatal)
        except (TimeoutError, TrainerDied) as error:
            log.warning("the trainer did not stop its task and is killed", why=str(error) or "no answer in time")
        finally:
            if not has_dropped:
                await self.stop()


async def send_end(running: RunningTrainer, ending: End) -> None:
    """Send the End message, if the script is still listening."""
    with contextlib.suppress(ConnectionError):
        running.stdin.write(to_line(ending))
        await running.stdin.drain()


async def _exchange(running: RunningTrainer, request: Request, on_progress: OnProgress) -> Answer:
    """Send a request and read until a message other than a progress report arrives. Raises TrainerDied."""
    try:
        running.stdin.write(to_line(request))
        await running.stdin.drain()
        while line := await running.stdout.readline():
            answer = answer_from_line(line)
            if not isinstance(answer, ProgressMade):
                return answer
            on_progress(answer)
            if display := current_display():
                display.advance(answer)
    except ConnectionError:
        pass  # the trainer has exited; its exit status and output are more informative than the pipe error
    except (ValueError, RafloraError) as error:
        log.warning("the trainer said something that is no message", error=str(error))
        raise TrainerDied("trainer: sent an invalid message; see the worker's log for details") from None
    raise TrainerDied(await running.epitaph())


def _for_display(order: Load) -> Load:
    """Have the trainer log JSON if a display reads its log. The request that is stored keeps the site's setting."""
    if current_display() is None:
        return order
    return replace(order, config_json=json.dumps(json.loads(order.config_json) | {"log_format": "json"}))


def _identity_of(loaded: Loaded) -> tuple[object, ...]:
    return loaded.base_model_digest, loaded.modules, loaded.tensors
