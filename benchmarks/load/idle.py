"""Measure what idle workers cost the coordinator: `python -m benchmarks.load.idle`.

Each worker has its own TCP connection and keeps a long poll open, as real workers do. After an idle period, one more
client joins and the first round opens. All workers then fetch their task and submit a tiny update.
"""

import argparse
import asyncio
from collections.abc import Sequence
from functools import partial
from itertools import repeat
from pathlib import Path

from benchmarks.common.processes import Coordinator, settings_of
from benchmarks.common.report import BenchReport, Figure, at_most, once, percentiles
from benchmarks.common.stand_in import AT_ONCE, Observer, StandIn, closing, crowd, layers_of, observing, write_zeros
from benchmarks.common.turns import Stopwatch
from benchmarks.common.usage import MIB, usage_of
from benchmarks.load import command
from raflora.common.lora.codec import Layout
from raflora.v1 import status_pb2
from raflora.worker.agent.messages import Task

KIB_A_WORKER = 100.0
IDLE_CPU_PERCENT = 1.0  # of one core, for every 1,000 workers
STATUS_MS = 100.0
SPEC = layers_of(1, 16)
RANK = 4
_SETTLING_SECONDS = 2.0  # until every poll has arrived
_LOOKING_SECONDS = 10.0
_PUBLISH_SECONDS = 600.0


async def measure(folder: Path, num_workers: int, rest_seconds: float) -> BenchReport:
    """Run the test in an empty folder."""
    part = f"{num_workers} workers that wait, then a round for all"
    names = ["worker-last", *(f"worker-{i:05}" for i in range(num_workers))]
    with Coordinator(folder, settings_of(RANK, len(names), lease_ttl_seconds=180)) as coordinator:
        everybody = [StandIn(coordinator.address, name, RANK, folder / "workers") for name in names]
        async with closing(everybody), observing(coordinator.address) as observer:
            last, *workers = everybody
            await last.take_place(SPEC)  # initializes the federation and leaves, so the round waits for it
            await last.leave(_PUBLISH_SECONDS)
            empty = usage_of(coordinator.pid)
            watch = Stopwatch()
            await crowd(lambda worker: worker.take_place(SPEC), workers)
            join_seconds = watch.turn().wall_seconds
            waiting = [asyncio.create_task(worker.next_task()) for worker in workers]
            await asyncio.sleep(_SETTLING_SECONDS)
            joined = usage_of(coordinator.pid)
            await asyncio.sleep(rest_seconds)
            rested = usage_of(coordinator.pid)
            async with observer.looking() as looks:
                await asyncio.sleep(_LOOKING_SECONDS)
            round_figures = await _round(part, observer, everybody, waiting)
            ended = usage_of(coordinator.pid)
    figure = partial(once, part)
    idle_seconds = rested.cpu_seconds - joined.cpu_seconds
    memory = (rested.rss_bytes - empty.rss_bytes) / num_workers / 1024
    cpu_bound = max(1.0, num_workers / 1000) * IDLE_CPU_PERCENT
    figures = (
        figure("memory a waiting worker", memory, "KiB", at_most(KIB_A_WORKER)),
        figure("coordinator with nobody", empty.rss_bytes / MIB, "MiB"),
        figure("coordinator with all", rested.rss_bytes / MIB, "MiB"),
        figure("open files a worker", (rested.handles - empty.handles) / num_workers, "", at_most(1.1)),
        figure("threads", rested.threads, ""),
        figure("connecting and joining", join_seconds, "s"),
        figure("joins", num_workers / join_seconds, "/s"),
        figure("CPU of the wait", 100 * idle_seconds / rest_seconds, "%", at_most(cpu_bound)),
        *percentiles(part, "status call while all wait", looks, at_most(STATUS_MS)),
        *round_figures,
        figure(
            "round: coordinator's CPU a worker", 1000 * (ended.cpu_seconds - rested.cpu_seconds) / num_workers, "ms"
        ),
        figure("coordinator after the round", ended.rss_bytes / MIB, "MiB"),
    )
    return BenchReport({"workers": num_workers, "rest": f"{rest_seconds:g} s"}, figures)


async def _round(
    part: str, observer: Observer, workers: Sequence[StandIn], waiting: Sequence[asyncio.Task[Task]]
) -> list[Figure]:
    """Rejoin the first worker, which opens the round, and let all workers complete it."""
    payload = write_zeros(workers[0].home / "update", Layout(SPEC, RANK), 0)
    async with observer.looking() as looks:
        watch = Stopwatch()
        await workers[0].take_place(SPEC)
        tasks = [await workers[0].next_task(), *await asyncio.gather(*waiting)]
        opened = watch.turn().wall_seconds
        await crowd(StandIn.hand_in, workers, tasks, repeat(payload), at_once=AT_ONCE // 2)
        submitted = watch.turn().wall_seconds
        async for answer in observer.stub.WatchStatus(status_pb2.WatchStatusRequest(), timeout=_PUBLISH_SECONDS):
            if answer.status.phase == status_pb2.PHASE_FINISHED:
                break
        published = watch.turn().wall_seconds
    return [
        once(part, "round opens: until all hold their task", opened, "s"),
        once(part, "round: until all have submitted", submitted - opened, "s"),
        once(part, "round: until it is published", published - submitted, "s"),
        *percentiles(part, "status call in the round", looks),
    ]


if __name__ == "__main__":
    options = argparse.ArgumentParser(prog="python -m benchmarks.load.idle", description=__doc__.splitlines()[0])
    options.add_argument("--workers", type=int, default=2000, help="number of idle workers (default: 2000)")
    options.add_argument("--seconds", type=float, default=30.0, help="idle time before the round opens (default: 30)")
    command(options, lambda folder, given: measure(folder, given.workers, given.seconds))
