"""Single transfers between the worker's client and a real coordinator, alternating with raw TCP."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from benchmarks.common.processes import Coordinator, settings_of
from benchmarks.common.report import Figure, Goal, Say
from benchmarks.common.stand_in import Payload, StandIn, first_tasks, write_noise
from benchmarks.common.turns import Median, Turn, cpu_ratio, take_turns, timed, wall_ratio
from benchmarks.common.usage import usage_of
from benchmarks.load.uploads import RANK, spec_of
from benchmarks.transfer.raw_tcp import RawServer
from raflora.common.lora.codec import Layout
from raflora.worker.agent.messages import Task

MEGABYTES = 256


def transfers(folder: Path, repetitions: int, say: Say) -> list[Figure]:
    """Measure an upload, a download to a file and a discarded download, in an empty folder."""
    spec = spec_of(MEGABYTES)
    update = folder / "update"
    found = []
    write_noise(update, Layout(spec, RANK), seed=1)
    with (
        asyncio.Runner() as runner,
        Coordinator(folder / "coordinator", settings_of(RANK, 2)) as coordinator,
        RawServer(folder / "raw") as raw,
    ):

        async def join() -> tuple[StandIn, Task]:
            # The second client never submits, so the round stays open.
            clients = [StandIn(coordinator.address, name, RANK, folder / name) for name in ("site", "another")]
            return clients[0], (await first_tasks(clients, spec))[0]

        (folder / "raw" / "served").hardlink_to(update)
        ends = Ends(runner.run, *runner.run(join()), coordinator, raw, update)
        for name, goal, ours, theirs in (
            ("upload of {} MB, hashed and durable", Goal(0.6, 0.9), ends.upload, ends.raw_upload),
            ("download of {} MB, hashed and in a file", Goal(0.6, 0.8), ends.download, ends.raw_download),
            ("download of {} MB into nothing", Goal(0.6, 0.8), ends.drain, ends.raw_drain),
        ):
            label = name.format(MEGABYTES)
            say(label)
            turns = take_turns({"raw TCP": theirs, "ours": ours}, repetitions)
            found += _compared(label, goal, turns["ours"], turns["raw TCP"])
    return found


def _compared(name: str, goal: Goal, ours: list[Turn], raw: list[Turn]) -> list[Figure]:
    took = [f"{Median.of(turn.wall_seconds for turn in turns).median:.2f} s" for turns in (ours, raw)]
    note = f"wall; medians {' against '.join(took)}"
    return [
        Figure("transfer", name, wall_ratio(raw, ours), "of raw TCP", goal, note),
        Figure("transfer", f"{name}: CPU", cpu_ratio(raw, ours), "of raw TCP", None, "CPU seconds of both ends"),
    ]


@dataclass
class Ends:
    """A worker with its coordinator, and a raw TCP connection, which both transfer the same bytes."""

    run: Callable[..., Any]  # in the one loop that the client's channel belongs to
    client: StandIn
    task: Task
    coordinator: Coordinator
    raw: RawServer
    update: Path
    sent: int = 0

    def upload(self) -> Turn:
        """Time an upload until the receiver has hashed and durably stored it."""
        self.sent += 1
        with self.update.open("r+b") as file:  # new content, because identical uploads are skipped
            file.seek(-8, 2)
            file.write(self.sent.to_bytes(8, "little"))
        payload = Payload.of(self.update)
        return _served(self.coordinator.pid, lambda: self.run(self.client.send(self.task, payload)))

    def raw_upload(self) -> Turn:
        """Time the same upload over raw TCP."""
        return _served(self.raw.pid, lambda: self.raw.put(self.update))

    def download(self) -> Turn:
        """Time a download that is hashed and written to a file. It is not synced, because it can be repeated."""
        turn = _served(self.coordinator.pid, lambda: self.run(self.client.fetch(self.task)))
        self.run(self.client.fetch(self.task)).unlink()  # otherwise the write-back would disturb the next turn
        return turn

    def raw_download(self) -> Turn:
        """Time the same download over raw TCP."""
        target = self.update.with_name("received")
        turn = _served(self.raw.pid, lambda: self.raw.get(self.task.adapter.size_bytes, target))
        target.unlink()
        return turn

    def drain(self) -> Turn:
        """Time a download whose data is discarded."""

        async def take() -> None:
            left = self.task.adapter.size_bytes
            async for chunk in self.client.download(self.task.adapter, 0):
                left -= len(chunk)
            assert left == 0, f"{left} bytes are missing"

        return _served(self.coordinator.pid, lambda: self.run(take()))

    def raw_drain(self) -> Turn:
        """Time the same discarded download over raw TCP."""
        return _served(self.raw.pid, lambda: self.raw.get(self.task.adapter.size_bytes, None))


def _served(pid: int, work: Callable[[], object]) -> Turn:
    """Time the work, including the CPU time of the serving process."""
    before = usage_of(pid).cpu_seconds
    turn = timed(work)()
    return replace(turn, cpu_seconds=turn.cpu_seconds + usage_of(pid).cpu_seconds - before)
