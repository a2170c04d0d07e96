"""The simulated workers of the soak test. They send noise instead of training, and faults can be injected into them."""

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from benchmarks.common.stand_in import Payload, StandIn, write_noise
from raflora.common.errors import RafloraError
from raflora.common.lora.adapter import AdapterSpec, ModuleShape, TensorShape
from raflora.common.lora.codec import Layout
from raflora.worker.agent.messages import Outcome, Task, TaskKind

SPEC = AdapterSpec(
    tuple(ModuleShape(f"layer.{i}", 256, 192) for i in range(4)), (TensorShape("classifier.weight", (3, 256)),)
)
RANKS = (2, 4, 8)
_PAUSE_SECONDS = 0.5  # before a call that failed is tried again
_POLL_SECONDS = 10.0
_OVER = frozenset({"stale_round", "unknown_task", "unknown_blob", "stale_slice", "upload_taken_over"})

Key = tuple[int, int, str, str]  # round, attempt, client id, digest


@dataclass
class Answers:
    """The coordinator's responses to all workers, and the counts of the injected faults."""

    acknowledged: set[Key] = field(default_factory=set)
    evaluations: int = 0
    refusals: Counter[str] = field(default_factory=Counter)  # by reason
    troubles: Counter[str] = field(default_factory=Counter)  # by kind


class TirelessWorker:
    """An asyncio task that simulates a worker process. It can be killed and started again."""

    def __init__(self, address: str, number: int, folder: Path, answers: Answers) -> None:
        self.client_id = f"worker-{number:02}"
        self.breaks_off_next = False  # the next upload ends in the middle
        self.spoils_next = False  # the next update holds a number that is not finite
        self.may_work = asyncio.Event()  # while this is cleared, the worker stalls
        self.may_work.set()
        self._identity = (address, self.client_id, RANKS[number % len(RANKS)], folder / self.client_id)
        self._tally = answers
        self._running: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start like a new worker process. Two running instances with the same identity would displace each other."""
        if self._running is None or self._running.done():
            self._running = asyncio.create_task(self._run())

    async def kill(self) -> None:
        """Stop immediately without notifying the coordinator."""
        if self._running is not None:
            self._running.cancel()
            await asyncio.wait({self._running})
            if not self._running.cancelled():
                self._running.result()

    async def _run(self) -> None:
        async with StandIn(*self._identity) as client:
            while True:
                try:
                    await client.take_place(SPEC)
                    await self._work(client)
                except RafloraError as error:
                    self._tally.refusals[error.reason] += 1
                    await asyncio.sleep(_PAUSE_SECONDS)

    async def _work(self, client: StandIn) -> None:
        """Process tasks until a call fails for a reason other than an expired task."""
        while True:
            await self.may_work.wait()
            for task in (await client.poll_task(_POLL_SECONDS)).tasks:
                try:
                    await self._do(client, task)
                except RafloraError as error:
                    if error.reason not in _OVER:
                        raise
                    self._tally.refusals[error.reason] += 1

    async def _do(self, client: StandIn, task: Task) -> None:
        await client.receive(task)
        await self.may_work.wait()
        if task.kind is TaskKind.EVALUATE:
            self._tally.evaluations += await client.evaluate(task) is Outcome.ACCEPTED
            return
        payload = await asyncio.to_thread(self._train, client.home / "update", task)
        if self.breaks_off_next:
            self.breaks_off_next = False
            (await client.stall(task, payload, payload.blob.size_bytes // 3)).cancel()
        await client.send(task, payload)
        if await client.submit(task, payload) in {Outcome.ACCEPTED, Outcome.DUPLICATE}:
            self._tally.acknowledged.add((task.round, task.attempt, self.client_id, payload.blob.digest))

    def _train(self, path: Path, task: Task) -> Payload:
        payload = write_noise(path, Layout(SPEC, task.lora_rank), task.plan.seed)
        if not self.spoils_next:
            return payload
        self.spoils_next = False
        with path.open("r+b") as file:
            file.seek(-4, 2)
            file.write(np.array([np.nan], dtype="<f4").tobytes())
        return Payload.of(path)
