"""Measure the coordinator's memory growth during large concurrent uploads: `python -m benchmarks.load.uploads`.

The federation is initialized and every client fetches its task. The coordinator is then restarted, so that the
measurement starts with a fresh process. All clients upload concurrently on separate connections, and then all submit.
The measurement includes hashing and validating every update. It excludes aggregation, because one more client never
submits and the round stays open. The test needs about (clients + 3) x megabytes of disk space.
"""

import argparse
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.common.processes import Coordinator, settings_of
from benchmarks.common.report import BenchReport, at_most, once, percentiles
from benchmarks.common.stand_in import (
    Payload,
    StandIn,
    closing,
    crowd,
    first_tasks,
    layers_for,
    layers_of,
    observing,
    write_zeros,
)
from benchmarks.common.usage import MIB, observed, usage_of
from benchmarks.load import command
from raflora.common.lora.adapter import AdapterSpec
from raflora.common.lora.codec import Layout
from raflora.worker.agent.messages import Outcome, Progress, Task

GROWTH_MIB = 64.0
RANK = 64
SIDE = 4096


def spec_of(megabytes: float, number_bytes: int = 4) -> AdapterSpec:
    """Return a spec with enough layers for an update of about this many megabytes."""
    return layers_of(max(1, layers_for(megabytes, SIDE, RANK, number_bytes)), SIDE)


@dataclass(frozen=True)
class Senders:
    """Clients that each hold a task and an update, and a freshly restarted coordinator."""

    coordinator: Coordinator
    clients: Sequence[StandIn]
    tasks: Sequence[Task]
    payloads: Sequence[Payload]
    founding_bytes: int  # the coordinator's memory growth during initialization

    @property
    def each(self) -> tuple[Sequence[StandIn], Sequence[Task], Sequence[Payload]]:
        """The clients and their uploads."""
        return self.clients, self.tasks, self.payloads


@asynccontextmanager
async def ready_to_send(
    folder: Path, num_clients: int, megabytes: int, program: Sequence[str] = ()
) -> AsyncIterator[Senders]:
    """Prepare the senders in an empty folder. `program` is passed to Coordinator."""
    spec = spec_of(megabytes)
    payloads = [write_zeros(folder / f"update-{i}", Layout(spec, RANK), i) for i in range(num_clients)]
    with Coordinator(folder / "coordinator", settings_of(RANK, num_clients + 1), program) as coordinator:
        begun = usage_of(coordinator.pid)
        names = [f"client-{i:04}" for i in range(num_clients + 1)]
        async with closing([StandIn(coordinator.address, name, RANK, folder / "clients") for name in names]) as clients:
            tasks = await first_tasks(clients, spec)
            founding_bytes = usage_of(coordinator.pid).peak_bytes - begun.rss_bytes
            coordinator.stop()
            coordinator.start()
            for client, task in zip(clients, tasks, strict=True):
                await client.reconnect()
                await client.heartbeat(task.lease_token, Progress("sending"))
            yield Senders(coordinator, clients[:-1], tasks[:-1], payloads, founding_bytes)


async def measure(folder: Path, num_clients: int, megabytes: int) -> BenchReport:
    """Run the test in an empty folder."""
    async with ready_to_send(folder, num_clients, megabytes) as ready, observing(ready.coordinator.address) as observer:
        await observer.look()
        pid = ready.coordinator.pid
        before = usage_of(ready.coordinator.pid)
        async with observer.looking() as looks:
            sending, _ = await observed(pid, crowd(StandIn.send, *ready.each))
            submitting, outcomes = await observed(pid, crowd(StandIn.submit, *ready.each))
        assert set(outcomes) == {Outcome.ACCEPTED}, outcomes
    size_bytes = ready.payloads[0].blob.size_bytes
    seen = [*sending.seen, *submitting.seen]
    part = f"{num_clients} uploads of {size_bytes / 1e6:,.0f} MB at once"
    gigabytes = num_clients * size_bytes / 1e9
    figure = partial(once, part)
    bound = at_most(GROWTH_MIB)
    peak_bytes = max(sending.after.peak_bytes, submitting.after.peak_bytes)
    figures = (
        figure("growth while all bytes arrive", sending.growth_mib, "MiB", bound),
        figure("growth while all are inspected and recorded", submitting.growth_mib, "MiB", bound),
        figure("growth from the first byte to the last answer", (peak_bytes - before.rss_bytes) / MIB, "MiB", bound),
        figure("kept afterwards", (submitting.after.rss_bytes - before.rss_bytes) / MIB, "MiB"),
        figure(
            "helper processes at the same time, all together", max(usage.helpers_bytes for usage in seen) / MIB, "MiB"
        ),
        figure("threads", max(usage.threads for usage in seen), ""),
        figure("open files", max(usage.handles for usage in seen), ""),
        figure("arrival", sending.own.wall_seconds, "s"),
        figure("arrival, coordinator's CPU", sending.cpu_seconds / gigabytes, "s/GB"),
        figure("inspection", submitting.own.wall_seconds, "s"),
        figure("inspection, coordinator's CPU", submitting.cpu_seconds / gigabytes, "s/GB"),
        *percentiles(part, "status call meanwhile", looks),
        figure("founding before (its adapter is one update's size)", ready.founding_bytes / MIB, "MiB"),
    )
    return BenchReport({"coordinator before": f"{before.rss_bytes / MIB:.0f} MiB"}, figures)


if __name__ == "__main__":
    options = argparse.ArgumentParser(prog="python -m benchmarks.load.uploads", description=__doc__.splitlines()[0])
    options.add_argument("--clients", type=int, default=8, help="number of concurrent uploads (default: 8)")
    options.add_argument("--megabytes", type=int, default=500, help="size of each upload (default: 500)")
    options.add_argument("--folder", type=Path, help="folder for temporary files (default: the system's)")
    command(options, lambda folder, given: measure(folder, given.clients, given.megabytes))
