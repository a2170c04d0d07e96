"""A soak test that injects seeded faults into an endless federation and looks for leaks: `make soak`.

Every few seconds, a worker is killed or stalled, an upload is aborted or corrupted, or a client or observer joins or
leaves. The coordinator is occasionally killed or stopped, and restarted on the same state folder. Its memory, file
descriptors, threads, files and journal size are sampled. At the end, the test fits a line to each series and checks
that the journal holds every acknowledged update. `--figure FILE` plots the samples and needs matplotlib.
"""

import argparse
import asyncio
import random
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import grpc.aio

from benchmarks.common.processes import Coordinator, Settings, settings_of
from benchmarks.common.report import BenchReport
from benchmarks.common.stand_in import StandIn, observing
from benchmarks.common.turns import Stopwatch
from benchmarks.common.usage import usage_of
from benchmarks.load import command
from benchmarks.load.soak_verdicts import Sample, check_promises, draw, figures_of, sample_disk
from benchmarks.load.soak_workers import RANKS, SPEC, Answers, TirelessWorker
from raflora.common.errors import RafloraError
from raflora.v1 import status_pb2

LEASE_SECONDS = 4.0
_SAMPLE_SECONDS = 2.0
_TROUBLE_SECONDS = 2.0  # on average
_LIFE_SECONDS = 120.0  # the mean time between coordinator restarts
_FLAPPING_NAMES = 20  # names of short-lived clients; the journal keeps every name forever


@dataclass
class Soak:
    """The running federation and the samples collected so far."""

    coordinator: Coordinator
    workers: list[TirelessWorker]
    answers: Answers
    chance: random.Random
    began: float = field(default_factory=time.monotonic)
    life_began: float = field(default_factory=time.monotonic)
    rounds: int = 0
    samples: list[Sample] = field(default_factory=list)
    start_seconds: list[float] = field(default_factory=list)  # one per coordinator start
    restarting: asyncio.Future[None] | None = None

    @property
    def is_restarting(self) -> bool:
        """Whether the coordinator is currently restarting."""
        return self.restarting is not None and not self.restarting.done()


async def run(folder: Path, given: argparse.Namespace) -> BenchReport:
    """Run the soak test in an empty folder."""
    answers = Answers()
    watch = Stopwatch()
    with Coordinator(folder, _settings(given.workers)) as coordinator:
        workers = [TirelessWorker(coordinator.address, i, folder, answers) for i in range(given.workers)]
        soak = Soak(coordinator, workers, answers, random.Random(given.seed))  # noqa: S311 - repeatable, not secret
        soak.start_seconds.append(watch.turn().wall_seconds)
        for worker in workers:
            worker.start()
        try:
            async with asyncio.timeout(given.minutes * 60), asyncio.TaskGroup() as group:
                group.create_task(_sample(soak))
                group.create_task(_restart_now_and_then(soak))
                group.create_task(_make_trouble(soak, group))
        except TimeoutError:
            pass  # the requested duration has passed
        finally:
            await asyncio.gather(*(worker.kill() for worker in workers))
        if soak.restarting:
            await soak.restarting
        _restart(soak, coordinator.stop)
        coordinator.stop()
    promises = check_promises(coordinator.state / "journal.sqlite", "federation", answers.acknowledged)
    if given.figure is not None:
        with suppress(ImportError):
            draw(soak.samples, given.figure)
    part = f"soak of {given.minutes:g} min, seed {given.seed}, {given.workers} workers"
    borne = {"troubles": dict(answers.troubles), "refusals": dict(answers.refusals), "evaluations": answers.evaluations}
    return BenchReport(borne, figures_of(part, soak.samples, promises, soak.start_seconds))


# ---------------------------------------------------------------- sampling


async def _sample(soak: Soak) -> None:
    while True:
        async with observing(soak.coordinator.address) as observer:
            with suppress(grpc.aio.AioRpcError, OSError):  # the coordinator may be restarting
                while True:
                    status = await observer.look()
                    soak.rounds = max(soak.rounds, status.last_round.round)
                    if not soak.is_restarting:
                        soak.samples.append(await _sample_of(soak))
                        _say(soak)
                    await asyncio.sleep(_SAMPLE_SECONDS)
        await asyncio.sleep(_SAMPLE_SECONDS)


async def _sample_of(soak: Soak) -> Sample:
    now = time.monotonic()
    usage = usage_of(soak.coordinator.pid)
    disk_bytes, journal_bytes, blobs = await asyncio.to_thread(sample_disk, soak.coordinator.state)
    life_seconds = now - soak.life_began
    return Sample(
        now - soak.began, len(soak.start_seconds), life_seconds, soak.rounds, usage, disk_bytes, journal_bytes, blobs
    )


def _say(soak: Soak) -> None:
    if len(soak.samples) % 15 == 0:
        last = soak.samples[-1]
        print(
            f"{last.at_seconds / 60:5.1f} min  round {last.rounds}  {last.usage.rss_bytes >> 20} MiB  "
            f"{last.usage.handles} files  {last.usage.threads} threads  journal {last.journal_bytes >> 10} KiB  "
            f"{soak.answers.troubles.total()} troubles",
            file=sys.stderr,
            flush=True,
        )


# ---------------------------------------------------------------- fault injection


async def _restart_now_and_then(soak: Soak) -> None:
    while True:
        await asyncio.sleep(soak.chance.uniform(0.5, 1.5) * _LIFE_SECONDS)
        is_killed = soak.chance.random() < 0.5
        soak.answers.troubles["coordinator killed" if is_killed else "coordinator ended"] += 1
        end = soak.coordinator.kill if is_killed else soak.coordinator.stop
        soak.restarting = asyncio.ensure_future(asyncio.to_thread(_restart, soak, end))
        await asyncio.shield(soak.restarting)  # the restart must finish even if the time is up


def _restart(soak: Soak, end: Callable[[], None]) -> None:
    end()
    watch = Stopwatch()
    soak.coordinator.start()
    soak.start_seconds.append(watch.turn().wall_seconds)
    soak.life_began = time.monotonic()


async def _make_trouble(soak: Soak, group: asyncio.TaskGroup) -> None:
    kinds: dict[str, Callable[[Soak], Awaitable[None]]] = {
        "worker killed": _kill_worker,
        "worker stalled": _stall_worker,
        "upload broken off": _break_off,
        "update spoiled": _spoil,
        "client came and went": _flap,
        "observer came and went": _watch,
    }
    while True:
        await asyncio.sleep(soak.chance.uniform(0.0, 2.0) * _TROUBLE_SECONDS)
        kind = soak.chance.choice(sorted(kinds))
        soak.answers.troubles[kind] += 1
        group.create_task(_troubled(kinds[kind], soak))


async def _troubled(trouble: Callable[[Soak], Awaitable[None]], soak: Soak) -> None:
    with suppress(RafloraError, grpc.aio.AioRpcError):  # the coordinator may be down
        await trouble(soak)


async def _kill_worker(soak: Soak) -> None:
    worker = soak.chance.choice(soak.workers)
    await worker.kill()
    await asyncio.sleep(1.0)
    worker.start()


async def _stall_worker(soak: Soak) -> None:
    worker = soak.chance.choice(soak.workers)
    worker.may_work.clear()
    await asyncio.sleep(2 * LEASE_SECONDS)
    worker.may_work.set()


async def _break_off(soak: Soak) -> None:
    soak.chance.choice(soak.workers).breaks_off_next = True


async def _spoil(soak: Soak) -> None:
    soak.chance.choice(soak.workers).spoils_next = True


async def _flap(soak: Soak) -> None:
    name = f"flapping-{soak.chance.randrange(_FLAPPING_NAMES):02}"
    async with StandIn(soak.coordinator.address, name, RANKS[0], soak.coordinator.folder / name) as client:
        await client.take_place(SPEC)
        await client.poll_task(0.2)
        await client.leave(LEASE_SECONDS)


async def _watch(soak: Soak) -> None:
    async with observing(soak.coordinator.address) as observer:
        call = observer.stub.WatchStatus(status_pb2.WatchStatusRequest(), timeout=5.0)
        async for _ in call:
            break
        call.cancel()  # in the middle, as when a terminal is closed


def _settings(num_workers: int) -> Settings:
    rounds = {"quorum": 0.5, "round_deadline_seconds": 2.0, "lease_ttl_seconds": LEASE_SECONDS, "evaluate_every": 20}
    patience = {"num_rounds": 100_000, "max_attempts": 1_000_000, "max_failures": 1_000}
    settings = settings_of(max(RANKS), max(2, num_workers // 3), **rounds, **patience)
    settings["model"]["labels"].append("perhaps")
    settings["adapter"]["modules_to_save"] = ["classifier"]
    settings["training"]["decay"] = "constant"
    return settings


if __name__ == "__main__":
    options = argparse.ArgumentParser(prog="python -m benchmarks.load.soak", description=__doc__.splitlines()[0])
    options.add_argument("--minutes", type=float, default=60.0, help="duration (default: 60)")
    options.add_argument("--seed", type=int, default=1, help="seed of the injected faults (default: 1)")
    options.add_argument("--workers", type=int, default=12, help="number of workers (default: 12)")
    options.add_argument("--figure", type=Path, help="write a plot of the samples, as PNG or SVG")
    command(options, run)
