"""Failover under faults: the leader of two coordinators is killed, suspended or disconnected from the database.

    make takeovers SEED=7 TROUBLES=200

The seed determines a failpoint plan for every life of a coordinator. At the end, the shared journal is compared with
that of a fault-free federation with one coordinator and SQLite.
"""

import argparse
import asyncio
import contextlib
import math
import os
import random
import re
import shutil
import signal
import sys
import tempfile
import time
import tomllib
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import MappingProxyType
from typing import Any

from coordinators import to_toml
from faults.enrollment import free_port
from faults.kills import Nursery, Setting, nursery, undisturbed, write_settings
from faults.notes import read_notes
from faults.oracle import FEDERATION, History, breaches_at_the_end
from faults.proxy import FaultProxy
from faults.roles import BEGINS_ANEW, Order
from postgres import empty_database, postgres_server
from sqlalchemy.engine import make_url

from raflora.common.system.failpoints import parse_plan
from raflora.coordinator.stores.backup import copy_from_server
from raflora.coordinator.stores.leader_lock import folder_of

SETTING = Setting(rounds=12, ranks=(2, 4, 8, 16), evaluate_every=4)
MOST_EACH = 50  # faults per federation
STUCK_SECONDS = 60.0
WAKE_SECONDS = 3.0  # if there is no failover within this time, both coordinators are suspended
LONGEST_LIFE = 400  # steps
RECEIPTS_BETWEEN_CUTS = 12
SUSPECTED = (  # steps
    *("journal.committing", "journal.committed", "seat.locked", "seat.taken", "seat.moved", "room.linked"),
    *("blob.linking", "blob.unlinking", "update.stored", "adapter.stored", "round.published"),
)
_ALLOWED = re.compile(r"bytes of \w+ were durable, now")  # uploads restart if the old leader may still be writing


@dataclass
class Trouble:
    """The faults injected into a federation, and the violations found."""

    killed: Counter[str] = field(default_factory=Counter)  # by step
    slept: Counter[str] = field(default_factory=Counter)  # suspensions, by step
    cut: int = 0  # from the database
    began_anew: int = 0
    breaches: list[str] = field(default_factory=list)

    @property
    def count(self) -> int:
        """The total number of faults."""
        return self.killed.total() + self.slept.total() + self.cut


Plans = Mapping[str, Sequence[str]]  # coordinator, "a" or "b": the plans of its first lives; then the seed's


class Two:
    """One federation."""

    def __init__(
        self,
        place: Nursery,
        folder: Path,
        setting: Setting,
        url: str,
        *,
        plans: Plans = MappingProxyType({}),
        seed: str = "",
        most: int = 0,
    ) -> None:
        self.trouble = Trouble()
        self._place = place
        self._folder = folder
        self._setting = setting
        self._url = make_url(url)
        self._given = plans
        self._seed = seed
        self._most = most  # the number of random faults, after which the federation runs undisturbed
        self._lives: Counter[str] = Counter()
        self._plans: dict[str, str] = {}
        self._alive: set[str] = set()
        self._woken: set[tuple[str, int]] = set()  # lives
        self._lines: dict[str, FaultProxy] = {}
        self._first = ""
        self._chance = random.Random(f"{seed}/cuts")  # noqa: S311 - reproducible

    async def play(self, expected: History) -> Trouble:
        """Run the federation to its end or to the first violation."""
        async with contextlib.AsyncExitStack() as stack:
            for key in ("a", "b"):
                target = f"{self._url.host}:{self._url.port}"
                self._lines[key] = await stack.enter_async_context(FaultProxy(target))
            self._write_settings()
            try:
                self._start("a")
                while await self._next() != "ready":
                    pass
                for key in ("b", *self._setting.ranks_of):
                    self._start(key)
                receipts = 0
                while self._alive & self._setting.ranks_of.keys() and not self.trouble.breaches:
                    receipts += await self._next() == "receipt"
                    if receipts >= RECEIPTS_BETWEEN_CUTS:
                        receipts = self._chance.randrange(RECEIPTS_BETWEEN_CUTS)
                        self._cut_off()
                await self._end_in_peace()
            except TimeoutError:
                self.trouble.breaches.append(f"nothing happened for {STUCK_SECONDS:g} s; alive: {sorted(self._alive)}")
            finally:
                await self._kill_all()
        if not self.trouble.breaches:
            self._judge(expected)
        return self.trouble

    async def _next(self) -> str:
        for _ in range(round(STUCK_SECONDS / WAKE_SECONDS)):
            try:
                what, key, status = await self._place.event(WAKE_SECONDS)
                break
            except TimeoutError:
                if not self._given:  # given plans rely on a leader that stays suspended during the whole takeover
                    self._wake("a", "b")
        else:
            raise TimeoutError
        if what == "ready" and key in self._lines:
            self._first = key
            self._wake("b" if key == "a" else "a")
        elif what == "breach":
            notes = read_notes(self._folder / f"{key}.notes")
            sentences = [f"{key}: {note.sentence}" for note in notes if note.kind == "breach"]
            self.trouble.breaches += [sentence for sentence in sentences if not _ALLOWED.search(sentence)]
        elif what == "ended":
            self._bury(key, status)
        return what

    def _wake(self, *keys: str) -> None:
        """Resume these coordinators and restore their database connections."""
        for key in keys:
            self._lines[key].heal()
            life = (key, self._lives[key])
            if key in self._alive and life not in self._woken and (step := self._met(key, signal.SIGSTOP)):
                self.trouble.slept[step] += 1
                self._woken.add(life)
            self._place.signal(key, signal.SIGCONT)

    def _cut_off(self) -> None:
        """Disconnect the leader from the database, either briefly or until the standby takes over."""
        if self.trouble.count < self._most and self._first in self._alive:
            self.trouble.cut += 1
            if self._chance.randrange(2):
                self._lines[self._first].cut()
            else:
                self._lines[self._first].hold()

    def _bury(self, key: str, status: int) -> None:
        self._alive.discard(key)
        if key not in self._lines:
            if status != 0:
                self.trouble.breaches.append(f"{key} ended with {status}: {self._last_words(self._folder, key)}")
            return
        if status == -signal.SIGKILL and (step := self._met(key, signal.SIGKILL)):
            self.trouble.killed[step] += 1
        elif status == BEGINS_ANEW:
            self.trouble.began_anew += 1
        else:
            words = self._last_words(self._folder / key, key)
            self.trouble.breaches.append(f"coordinator {key} ended by itself with {status}: {words}")
            return
        self._start(key)

    def _met(self, key: str, sent: int) -> str:
        """Return this life's last step if its plan sends this signal there, otherwise an empty string."""
        trace = self._folder / key / f"{self._lives[key]}.trace"
        steps = [line.split()[1] for line in trace.read_text().splitlines()] if trace.exists() else []
        points = parse_plan(self._plans[key]).points if self._plans[key] else ()
        if not steps:
            return ""
        last = steps[-1]
        number = len(steps)
        hit = steps.count(steps[-1])
        return last if any(p.signal == sent and p.is_met(last, number, hit) for p in points) else ""

    def _start(self, key: str, *, in_peace: bool = False) -> None:
        self._lives[key] += 1
        self._alive.add(key)
        if key not in self._lines:
            self._place.start(Order(key, "worker", str(self._folder)))
            return
        given = self._given.get(key, ())[self._lives[key] - 1 : self._lives[key]]
        plan = given[0] if given else "" if in_peace or self.trouble.count >= self._most else self._plan_of(key)
        self._plans[key] = plan
        trace = f"trace={self._folder / key / f'{self._lives[key]}.trace'}"
        traced = ",".join(part for part in (plan, trace) if part)
        self._place.start(Order(key, "one of two", str(self._folder / key), traced, is_cleanup=in_peace))

    def _plan_of(self, key: str) -> str:
        chance = random.Random(f"{self._seed}/{key}/{self._lives[key]}")  # noqa: S311
        step = max(1, round(math.exp(chance.uniform(math.log(10), math.log(LONGEST_LIFE)))))
        what = "stop" if chance.randrange(4) == 0 else "kill"
        if chance.randrange(2):
            return f"{what}@{chance.choice(SUSPECTED)}:{chance.randrange(1, 6)},kill@{LONGEST_LIFE}"
        return f"{what}@{step}"

    async def _end_in_peace(self) -> None:
        """Stop both coordinators, then run one again to clean up after the last fault."""
        await self._kill_all()
        if self.trouble.breaches:
            return
        self._start("a", in_peace=True)
        while await self._next() != "ready":
            pass
        self._place.signal("a", signal.SIGTERM)
        what, _, status = await self._place.event(STUCK_SECONDS)
        self._alive.discard("a")
        if (what, status) != ("ended", 0):
            self.trouble.breaches.append(f"at SIGTERM the coordinator ended with {status}")

    async def _kill_all(self) -> None:
        for key in self._alive:
            self._place.signal(key, signal.SIGKILL)
        while self._alive:
            what, key, _ = await self._place.event(STUCK_SECONDS)
            if what == "ended":
                self._alive.discard(key)

    def _judge(self, expected: History) -> None:
        """Move the journal and the last term's folder to a single coordinator's layout, and run the oracle."""
        for key in self._lines:  # a running coordinator would clean this up shortly, but both have exited
            shutil.rmtree(self._folder / key / "export", ignore_errors=True)
        url = self._url.render_as_string(hide_password=False)
        state = self._folder / "state"
        if current := folder_of(url, FEDERATION):
            state.rename(self._folder / "earlier")
            (self._folder / "earlier" / current).rename(state)
            shutil.rmtree(self._folder / "earlier")
        copy_from_server(url, FEDERATION, state / "journal.sqlite")
        found = breaches_at_the_end(self._folder, expected)
        self.trouble.breaches += [sentence for sentence in found if not _ALLOWED.search(sentence)]

    def _write_settings(self) -> None:
        write_settings(self._folder, self._setting)
        addresses = {key: f"127.0.0.1:{free_port()}" for key in self._lines}
        federation = tomllib.loads((self._folder / "federation.toml").read_text())
        for key, line in self._lines.items():
            host, _, port = line.address.rpartition(":")
            journal = self._url.set(host=host, port=int(port)).render_as_string(hide_password=False)
            changes = {"server": {"listen": addresses[key]}, "store": {**federation["store"], "journal": journal}}
            (self._folder / key).mkdir()
            export = {"export_dir": str(self._folder / key / "export")}
            _write(self._folder / key / "federation.toml", {**federation, **changes, **export})
        for client in self._setting.ranks_of:
            site = tomllib.loads((self._folder / f"{client}.toml").read_text())
            _write(self._folder / f"{client}.toml", {**site, "coordinator": {"address": ",".join(addresses.values())}})

    @staticmethod
    def _last_words(folder: Path, key: str) -> str:
        file = folder / f"{key}.log"
        return file.read_text(errors="replace").strip()[-600:] if file.exists() else "none"


def _write(file: Path, settings: Mapping[str, Any]) -> None:
    file.write_text(to_toml(settings))


async def campaign(folder: Path, server: str, seed: int, troubles: int) -> list[Trouble]:
    """Run federations until this many faults were injected, or until a violation."""
    found: list[Trouble] = []
    (folder / "undisturbed").mkdir()
    async with nursery() as place:
        expected = await undisturbed(place, folder / "undisturbed", SETTING)
        while (count := sum(trouble.count for trouble in found)) < troubles:
            one = folder / f"federation-{len(found)}"
            one.mkdir()
            with empty_database(server, f"two_{os.getpid()}_{len(found)}") as url:
                most = min(MOST_EACH, troubles - count)
                found.append(await Two(place, one, SETTING, url, seed=f"{seed}/{len(found)}", most=most).play(expected))
            if found[-1].breaches:
                break
    return found


def main() -> int:
    """Return exit status 1 if a guarantee was violated."""
    parser = argparse.ArgumentParser(prog="make takeovers")
    parser.add_argument("--seed", type=int, default=7)
    parser.add_argument("--troubles", type=int, default=200)
    asked = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="raflora-takeovers-"))
    started = time.perf_counter()
    with postgres_server() as server:
        found = asyncio.run(campaign(folder, server, asked.seed, asked.troubles))
    killed = sum(t.killed.total() for t in found)
    slept = sum(t.slept.total() for t in found)
    cut = sum(t.cut for t in found)
    seconds = time.perf_counter() - started
    print(f"seed {asked.seed}: {len(found)} federations in {seconds:.0f} s; coordinators were killed {killed} times,")
    print(f"put to sleep {slept} times, and cut off from the database {cut} times")
    if found[-1].breaches:
        print(*found[-1].breaches, f"what is left is in {folder}", sep="\n")
        return 1
    shutil.rmtree(folder)
    print("no breach")
    return 0


if __name__ == "__main__":
    sys.exit(main())
