"""A process of simulated workers that performs one round per request.

`python -m benchmarks.rounds.workers ADDRESS FOLDER WORKERS MODULES` replies to each input line with one line of JSON.
`prepare SEED` writes the updates that training would have left on disk. `round` downloads, verifies and stores the
slice, then hashes, uploads and submits the update, and then polls until the round is published and the next task
arrives. For an evaluation task, the workers only submit a result and poll for the next task.
"""

import asyncio
import json
import sys
from dataclasses import dataclass
from pathlib import Path

import structlog

from benchmarks.common.stand_in import NUM_EXAMPLES, Payload, StandIn, first_tasks, write_noise
from benchmarks.common.turns import Stopwatch
from benchmarks.rounds.ours import rank_of, spec_of
from raflora.common.lora.adapter import AdapterSpec
from raflora.common.lora.codec import Layout
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.common.system.memory import keep_memory_flat
from raflora.worker.agent.messages import MaskedTask, Outcome, Task, TaskKind
from raflora.worker.agent.secure_aggregation.participant import Participant
from raflora.worker.agent.secure_aggregation.vector import KeptTraining
from raflora.worker.policy_config import SitePolicy


@dataclass
class Player:
    """A simulated worker with its current task."""

    worker: StandIn
    spec: AdapterSpec
    task: Task

    @property
    def update(self) -> Path:
        """The worker's prepared update."""
        return self.worker.home / "update.safetensors"

    async def play(self) -> None:
        """Complete the current task and wait for the next one."""
        played = self.task.round
        while self.task.masked is not None and self.task.round == played:
            await self._take_step(self.task.masked)
            self.task = await self.worker.next_task()
        if self.task.round != played:
            return
        if self.task.kind is TaskKind.EVALUATE:
            outcome = await self.worker.evaluate(self.task)
            assert outcome is Outcome.ACCEPTED, outcome
        else:
            await self._hand_in(self.update)
        self.task = await self.worker.next_task()

    async def _take_step(self, asked: MaskedTask) -> None:
        """Perform one step of secure aggregation, as a worker does."""
        part = Participant(self.worker.home, self.worker.client_id, None, SitePolicy(), self.task, asked)
        if asked.step is MaskedStep.MASK:
            layout = Layout(self.spec, self.task.lora_rank)
            trained = KeptTraining(await self.worker.fetch(self.task), self.update, layout, self.task.scaling, None)
            await self._hand_in(await asyncio.to_thread(part.vector, trained))
            return
        if asked.step is MaskedStep.WORK:
            await self.worker.fetch(self.task)
            digest = (await asyncio.to_thread(Payload.of, self.update)).blob.digest
            content = await asyncio.to_thread(part.offer, digest, NUM_EXAMPLES)
        else:
            content = await asyncio.to_thread(part.share if asked.step is MaskedStep.SHARE else part.opening)
        await self.worker.answer_step(self.task, asked, content)

    async def _hand_in(self, path: Path) -> None:
        await self.worker.fetch(self.task)
        await self.worker.hand_in(self.task, await asyncio.to_thread(Payload.of, path))


async def serve(address: str, folder: Path, num_workers: int, num_modules: int) -> None:
    """Serve requests until the input ends."""
    spec = spec_of(num_modules)
    names = [f"worker-{i:04}" for i in range(num_workers)]
    workers = [StandIn(address, name, rank_of(num_modules), folder / name) for name in names]
    tasks = await first_tasks(workers, spec)
    players = [Player(worker, spec, task) for worker, task in zip(workers, tasks, strict=True)]
    _answer(ready=True)
    while order := (await asyncio.to_thread(sys.stdin.readline)).split():
        if order[0] == "prepare":
            for i, player in enumerate(players):  # each seed gives new values, so no upload is deduplicated
                write_noise(player.update, Layout(spec, player.task.lora_rank), int(order[1]) * num_workers + i)
            _answer(ready=True)
        else:
            watch = Stopwatch()
            await play_all(players)
            _answer(**vars(watch.turn()))
    for worker in workers:
        await worker.close()


async def play_all(players: list[Player]) -> None:
    """Run one round with all workers."""
    await asyncio.gather(*(player.play() for player in players))


def _answer(**values: float) -> None:
    print(json.dumps(values), flush=True)


def main(address: str, folder: str, num_workers: str, num_modules: str) -> None:
    """Run the worker process."""
    # The worker's messages must not mix with the JSON replies.
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    keep_memory_flat()
    asyncio.run(serve(address, Path(folder), int(num_workers), int(num_modules)))


if __name__ == "__main__":
    main(*sys.argv[1:])
