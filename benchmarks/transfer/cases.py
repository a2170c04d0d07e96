"""Transfer benchmarks with the worker's client and a real coordinator, compared with raw TCP."""

import asyncio
import tempfile
import time
from functools import partial
from pathlib import Path

from benchmarks.common.report import Figure, Say, at_most, once
from benchmarks.common.stand_in import StandIn, crowd
from benchmarks.common.turns import Median
from benchmarks.common.usage import observed
from benchmarks.load.uploads import ready_to_send
from benchmarks.transfer.alone import transfers
from benchmarks.transfer.on_the_wire import share_of_planes
from benchmarks.transfer.watched import lateness

PART = "transfer"
_CLIENTS = 8
_MEGABYTES_EACH = 500
_IDLE_SECONDS = 5.0
_WIRE_MEGABYTES = 32


def _alone(say: Say, repetitions: int) -> list[Figure]:
    say("initializing")
    with tempfile.TemporaryDirectory(prefix="raflora-transfer-") as folder:
        return transfers(Path(folder), repetitions, say)


def _many(say: Say, _: int) -> list[Figure]:
    """Measure concurrent uploads. They run only once, because they need four gigabytes of disk space."""
    with tempfile.TemporaryDirectory(prefix="raflora-transfer-") as folder:
        return asyncio.run(_arrival(Path(folder), say))


async def _arrival(folder: Path, say: Say) -> list[Figure]:
    """Measure the coordinator's memory growth and event loop lag during large concurrent uploads."""
    name = f"{_CLIENTS} uploads of {_MEGABYTES_EACH} MB at once"
    out = folder / "late"
    say(f"{name}: initializing")
    program = ("-m", "benchmarks.transfer.watched", str(out))
    async with ready_to_send(folder, _CLIENTS, _MEGABYTES_EACH, program) as ready:
        idle_since = time.monotonic()
        await asyncio.sleep(_IDLE_SECONDS)
        say(f"{name}: arriving")
        since = time.monotonic()
        uploads = crowd(StandIn.send, *ready.each)
        arrival, _ = await observed(ready.coordinator.pid, uploads)
        late = lateness(out, since, time.monotonic())
        idle_late = lateness(out, idle_since, since)
    figure = partial(once, PART)
    usual = sorted(late)[round(0.99 * (len(late) - 1))]
    sampled = (
        "one run; sampled inside the coordinator every 2 ms, the worst of every 0.1 s: median between least and most"
    )
    idle = "what the machine adds: every tenth of a second, median between least and most"
    return [
        figure(f"{name}: growth", arrival.growth_mib, "MiB", at_most(64, 32), note="one run"),
        figure(f"{name}: event loop late, worst", max(late), "ms", at_most(100, 20)),
        figure(f"{name}: event loop late, 99 of 100 tenths", usual, "ms"),
        Figure(PART, f"{name}: event loop late", Median.of(late), "ms", None, sampled),
        Figure(PART, "event loop late with nothing to do, just before", Median.of(idle_late), "ms", None, idle),
        figure(f"{name}: arrival", arrival.own.wall_seconds, "s", note="all bytes durable"),
    ]


def _wire(say: Say, _: int) -> list[Figure]:
    """Count the transferred bytes. One run is enough, because the count does not vary."""
    say("bytes on the wire")
    with tempfile.TemporaryDirectory(prefix="raflora-transfer-") as folder:
        share = asyncio.run(share_of_planes(Path(folder), _WIRE_MEGABYTES, seed=1))
    note = "all bytes of the connection over the file's; lora_A uniform, lora_B normal"
    return [once(PART, "bytes on the wire, bf16 as byte planes", share, "of the file", at_most(0.72, 0.67), note=note)]


CASES = {"alone": _alone, "many": _many, "wire": _wire}
