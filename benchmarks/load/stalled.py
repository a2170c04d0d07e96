"""Measure stalled uploads and the latency of status calls meanwhile: `python -m benchmarks.load.stalled`.

Each client opens its own connection, sends one chunk and then stops. The test runs twice. With the default limits, the
excess uploads must be rejected immediately with "too_busy". With limits that admit all uploads, every stream keeps its
slot until the coordinator releases it after CHUNK_WAIT_SECONDS (60 s). The second run counts these timeouts.
"""

import argparse
import asyncio
from collections import Counter
from dataclasses import dataclass
from functools import partial
from itertools import repeat
from pathlib import Path

from benchmarks.common.processes import Coordinator, settings_of
from benchmarks.common.report import BenchReport, Figure, at_most, once, percentiles
from benchmarks.common.stand_in import (
    Payload,
    StandIn,
    Stream,
    closing,
    crowd,
    first_tasks,
    layers_of,
    observing,
    write_zeros,
)
from benchmarks.common.turns import Stopwatch
from benchmarks.common.usage import MIB, forget_peak, usage_of
from benchmarks.load import command
from raflora.common.errors import RafloraError
from raflora.common.lora.codec import Layout
from raflora.coordinator.incoming.intake import CHUNK_WAIT_SECONDS
from raflora.worker.agent.messages import Task

STATUS_MS = 100.0
SPEC = layers_of(1, 8192)
RANK = 32  # 2 MiB per client: two chunks, of which one is sent
_BEFORE_SECONDS = 2.0  # of status calls before anybody stalls
_WATCH_SECONDS = 20.0  # of status calls while all are stalled
_GRACE_SECONDS = 30.0  # beyond CHUNK_WAIT_SECONDS


@dataclass(frozen=True)
class Stall:
    """The outcome of one client's upload."""

    client: StandIn
    seconds: float  # until the upload got a slot or was rejected
    refusal: str = ""
    call: Stream | None = None  # if it was not refused

    async def end(self) -> str:
        """Wait for the coordinator to abort the upload, and return the reason."""
        return await self.client.end_of(self.call) if self.call else self.refusal


async def measure(folder: Path, num_streams: int) -> BenchReport:
    """Run both variants in an empty folder."""
    payload = write_zeros(folder / "update", Layout(SPEC, RANK), 0)
    as_it_comes = await _play(folder / "with-limits", num_streams, payload)
    with_room = await _play(folder / "with-room", num_streams, payload, has_room=True)
    return BenchReport({"streams": num_streams}, (*as_it_comes, *with_room))


async def _play(folder: Path, num_streams: int, payload: Payload, *, has_room: bool = False) -> list[Figure]:
    """Run one coordinator with its stalled streams."""
    part = f"{num_streams} uploads that stall, {'with room for all' if has_room else 'as it comes'}"
    server = {"max_uploads": num_streams + num_streams // 10} if has_room else {}
    with Coordinator(folder, {"server": server, **settings_of(RANK, num_streams)}) as coordinator:
        names = [f"client-{i:05}" for i in range(num_streams)]
        clients = [StandIn(coordinator.address, name, RANK, folder / "clients") for name in names]
        async with closing(clients), observing(coordinator.address) as observer:
            tasks = await first_tasks(clients, SPEC)
            async with observer.looking() as looks_before:
                await asyncio.sleep(_BEFORE_SECONDS)
            before = usage_of(coordinator.pid)
            forget_peak(coordinator.pid)
            stalls = await crowd(_stall, clients, tasks, repeat(payload))
            async with observer.looking() as looks:
                await asyncio.sleep(_WATCH_SECONDS)
            during = usage_of(coordinator.pid)
            # A slot can be lost between the announcement and the stream. The stream then reports the rejection.
            kept = [stall for stall in stalls if stall.call and not stall.call.done()]
            refused = Counter([await stall.end() for stall in stalls if stall not in kept])
            taken_back = await _ends(kept) if has_room else Counter()
    figure = partial(once, part)
    count = max(1, len(kept))
    refusal_seconds = [stall.seconds for stall in stalls if stall.refusal]
    busy = refused.pop("too_busy", 0)
    found = [
        figure("streams with a place", len(kept), ""),
        figure("refused with too_busy", busy, "", at_most(0) if has_room else None),
        figure("refused otherwise", refused.total(), "", at_most(0), note=", ".join(refused)),
        *(percentiles(part, "time to a refusal", refusal_seconds) if refusal_seconds else ()),
        *percentiles(part, "status call before", looks_before),
        *percentiles(part, "status call", looks, at_most(STATUS_MS)),
        figure("growth a stream", (during.rss_bytes - before.rss_bytes) / count / 1024, "KiB"),
        figure("peak growth", (during.peak_bytes - before.rss_bytes) / MIB, "MiB"),
        figure("open files a stream", (during.handles - before.handles) / count, ""),
        figure("threads", during.threads, ""),
    ]
    if has_room:
        back = taken_back["too_busy"]
        found.append(figure(f"places taken back after {CHUNK_WAIT_SECONDS:g} s", back, ""))
        found.append(figure("not taken back", len(kept) - back, "", at_most(0)))
    return found


async def _stall(client: StandIn, task: Task, payload: Payload) -> Stall:
    watch = Stopwatch()
    try:
        call = await client.stall(task, payload)
    except RafloraError as error:
        return Stall(client, watch.turn().wall_seconds, refusal=error.reason)
    return Stall(client, watch.turn().wall_seconds, call=call)


async def _ends(stalls: list[Stall]) -> Counter[str]:
    """Return the abort reasons of the uploads that were aborted in time."""
    waiting = [asyncio.create_task(stall.end()) for stall in stalls]
    done, silent = await asyncio.wait(waiting, timeout=CHUNK_WAIT_SECONDS + _GRACE_SECONDS)
    for task in silent:
        task.cancel()
    return Counter(task.result() for task in done)


if __name__ == "__main__":
    options = argparse.ArgumentParser(prog="python -m benchmarks.load.stalled", description=__doc__.splitlines()[0])
    options.add_argument("--streams", type=int, default=1000, help="number of stalled uploads (default: 1000)")
    command(options, lambda folder, given: measure(folder, given.streams))
