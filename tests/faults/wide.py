"""A federation whose updates span several chunks, and its clients, for testing faults in the middle of a transfer."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from coordinators import BASE_MODEL, config_of

from raflora.common.lora.adapter import AdapterSpec, ModuleShape, initial_adapter
from raflora.common.lora.codec import Layout, digest_of, encode
from raflora.common.transport.transfer import CHUNK_BYTES
from raflora.common.version import PROTOCOL
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.agent.messages import Blob, JoinDetails, Outcome, RankProfile, Task, Update
from raflora.worker.agent.transport import uploads
from raflora.worker.agent.transport.client import CoordinatorClient, Credentials
from raflora.worker.agent.transport.downloads import SliceCache
from raflora.worker.agent.transport.retry import Clock, Retrier
from raflora.worker.config import CoordinatorAddress

RANK = 8
WIDE = AdapterSpec((ModuleShape("wide", 64_000, 48_000),))
CONTENT = encode(initial_adapter(WIDE, RANK, seed=3))
CHUNKS = len(CONTENT) // CHUNK_BYTES
assert CHUNKS == 3
assert len(CONTENT) % CHUNK_BYTES


def wide_config(folder: Path, **changes: Any) -> CoordinatorConfig:
    """Rounds of two clients, so that one alone closes none; `rounds__quorum=2` changes one key."""
    return config_of(folder, rounds__min_clients=2, adapter__modules_to_save=[], **changes)


def content(number: int) -> bytes:
    """Return a distinct update of the same size for each number."""
    header = len(Layout(WIDE, RANK).header)
    return CONTENT[:header] + number.to_bytes(2, "little") + CONTENT[header + 2 :]


async def at_once(seconds: float) -> None:
    """A replacement for `sleep` that does not wait."""
    await asyncio.sleep(0)


@dataclass
class WideClient:
    """The worker's real transfer code on one connection, without an agent."""

    rpc: CoordinatorClient
    folder: Path
    name: str

    @property
    def retrier(self) -> Retrier:
        return Retrier(self.folder, Clock(sleep=at_once))

    async def join(self) -> None:
        profile = RankProfile(RANK, "cpu", 1 << 30, 10)
        await self.rpc.join(JoinDetails(PROTOCOL, profile, BASE_MODEL, WIDE))

    async def task(self) -> Task:
        polled = await self.retrier.run(lambda: self.rpc.poll_task(30.0))
        return polled.tasks[0]

    async def fetch(self, task: Task) -> Path:
        return await SliceCache(self.folder / "slices", self.rpc, self.retrier).fetch(task.adapter)

    async def send(self, task: Task, update: bytes) -> Blob:
        path = self.folder / "update.safetensors"
        blob = Blob(digest_of(update), len(update))
        path.write_bytes(update)
        await uploads.send(uploads.Upload(path, blob, task.lease_token), self.rpc, self.retrier)
        return blob

    async def submit(self, task: Task, blob: Blob) -> Outcome:
        return await self.retrier.run(lambda: self.rpc.submit_update(Update(task, blob, 10, {}, 1.0)))


@asynccontextmanager
async def wide_client(address: str, folder: Path, name: str = "ada") -> AsyncIterator[WideClient]:
    """Yield a client with its own folder and connection. It has not joined yet."""
    home = folder / name
    home.mkdir(exist_ok=True)
    who = Credentials(name, f"key-of-{name}", "0")
    rpc = CoordinatorClient(CoordinatorAddress(address=address, rpc_timeout_seconds=10), who)
    try:
        yield WideClient(rpc, home, name)
    finally:
        await rpc.close()


@asynccontextmanager
async def beside(address: str, folder: Path) -> AsyncIterator[WideClient]:
    """Yield bob, who joins over a fault-free connection so that a round opens."""
    async with wide_client(address, folder, "bob") as bob:
        await bob.join()
        yield bob
