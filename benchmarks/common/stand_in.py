"""Simulated workers without a model. They use the worker's real gRPC client and send synthetic updates.

Each simulated worker has its own connection. Calls raise the errors of raflora.common.errors, as in a real worker.
"""

import asyncio
import hashlib
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, Self

import grpc.aio
import ml_dtypes  # noqa: F401  numpy knows bfloat16 by its name once this is imported
import numpy as np

from raflora.common.errors import RafloraError
from raflora.common.lora.adapter import AdapterSpec, ModuleShape
from raflora.common.lora.codec import Layout
from raflora.common.transport.channel import client_channel
from raflora.common.transport.chunk_message import Chunk
from raflora.common.transport.transfer import CHUNK_BYTES
from raflora.common.version import PROTOCOL
from raflora.v1 import federation_pb2, status_pb2, status_pb2_grpc
from raflora.worker.agent.messages import Blob, Evaluation, JoinDetails, Outcome, RankProfile, Task, Update
from raflora.worker.agent.transport import uploads
from raflora.worker.agent.transport.client import CoordinatorClient, Credentials
from raflora.worker.agent.transport.downloads import SliceCache
from raflora.worker.agent.transport.retry import Clock, Retrier
from raflora.worker.config import CoordinatorAddress

BASE_MODEL = hashlib.sha256(b"no base model").hexdigest()
NUM_EXAMPLES = 100
AT_ONCE = 64  # concurrent calls; clients and coordinator share one machine
_RPC_SECONDS = 300.0  # the first call may initialize an adapter of 500 MB on a busy machine
_STALL_SECONDS = 600.0
_LOOK_SECONDS = 0.05  # between two status calls

type Stream = grpc.aio.StreamUnaryCall[Chunk, federation_pb2.UploadAdapterResponse]


@dataclass(frozen=True)
class Payload:
    """The file of one update."""

    path: Path
    blob: Blob

    @classmethod
    def of(cls, path: Path) -> Payload:
        """Describe the file's current content."""
        with path.open("rb") as file:
            return cls(path, Blob(hashlib.file_digest(file, "sha256").hexdigest(), path.stat().st_size))


def write_zeros(path: Path, layout: Layout, number: int) -> Payload:
    """Write a valid update of zeros as a sparse file. Each `number` gives different bytes."""
    with path.open("wb") as file:
        file.write(layout.header + np.array([number + 1], dtype="<f4").tobytes())
        file.truncate(layout.size_bytes)
    return Payload.of(path)


def write_noise(path: Path, layout: Layout, seed: int) -> Payload:
    """Write a valid update with values typical of LoRA: a uniform lora_A and a normal lora_B."""
    noise = np.random.default_rng(seed)
    with path.open("wb") as file:
        file.write(layout.header)
        for name, shape in sorted(layout.shapes.items()):
            size = int(np.prod(shape))
            numbers = noise.uniform(-1, 1, size) / 64 if name.endswith("lora_A") else noise.normal(0.0, 1e-3, size)
            file.write(numbers.astype(layout.dtype.value).tobytes())
        file.flush()
        os.fsync(file.fileno())  # otherwise the write-back would disturb the measurement
    return Payload.of(path)


def layers_of(number: int, side: int) -> AdapterSpec:
    """Return the spec of this many square layers."""
    return AdapterSpec(tuple(ModuleShape(f"layer.{i:04}", side, side) for i in range(number)), ())


def layers_for(megabytes: float, side: int, rank: int, number_bytes: int = 4) -> int:
    """Return the number of square layers that make an update of about this many megabytes."""
    return round(megabytes * 1e6 / (2 * side * rank * number_bytes))


class StandIn(CoordinatorClient):
    """One simulated worker. `home` is its state folder."""

    def __init__(
        self,
        address: str,
        client_id: str,
        rank: int,
        home: Path,
        encoding: Literal["identity", "byte-planes"] = "identity",
    ) -> None:
        where = CoordinatorAddress(address=address, rpc_timeout_seconds=_RPC_SECONDS, encoding=encoding)
        super().__init__(where, Credentials(client_id, f"key-of-{client_id}", "0"))
        home.mkdir(exist_ok=True)
        self.home = home
        self.rank = rank
        self._retrier = Retrier(home, Clock())
        self._slices = SliceCache(home / "slices", self, self._retrier)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def take_place(self, spec: AdapterSpec) -> None:
        """Join the federation. The first client to join initializes it."""
        profile = RankProfile(self.rank, "cpu", 0, NUM_EXAMPLES, num_eval_examples=NUM_EXAMPLES)
        await self.join(JoinDetails(PROTOCOL, profile, BASE_MODEL, spec))

    async def next_task(self) -> Task:
        """Wait for the next task."""
        while not (polled := await self.poll_task()).tasks:
            assert not polled.is_finished, "the federation has ended"
        return polled.tasks[0]

    async def fetch(self, task: Task) -> Path:
        """Download the slice, verify it and store it, as a worker does."""
        return await self._slices.fetch(task.adapter)

    async def receive(self, task: Task) -> bytes:
        """Download the slice into memory without writing it to disk."""
        return b"".join([bytes(chunk) async for chunk in self.download(task.adapter, 0)])

    async def send(self, task: Task, payload: Payload) -> None:
        """Upload an update, as a worker does."""
        await uploads.send(uploads.Upload(payload.path, payload.blob, task.lease_token), self, self._retrier)

    async def submit(self, task: Task, payload: Payload) -> Outcome:
        """Commit the uploaded update."""
        return await self.submit_update(Update(task, payload.blob, NUM_EXAMPLES, {}, 0.0))

    async def hand_in(self, task: Task, payload: Payload) -> None:
        """Upload and commit an update that must be accepted."""
        await self.send(task, payload)
        outcome = await self.submit(task, payload)
        assert outcome is Outcome.ACCEPTED, outcome

    async def evaluate(self, task: Task) -> Outcome:
        """Commit a synthetic evaluation."""
        return await self.submit_evaluation(Evaluation(task, NUM_EXAMPLES, {"accuracy": 0.5, "eval_loss": 1.0}))

    async def stall(self, task: Task, payload: Payload, num_bytes: int = CHUNK_BYTES) -> Stream:
        """Announce an upload, send part of it and then stop sending."""
        await self.begin_upload(task.lease_token, payload.blob)
        metadata = (
            *((f"raflora-{key.replace('_', '-')}", value) for key, value in self._me.items()),
            ("raflora-digest", payload.blob.digest),
            ("raflora-offset", "0"),
        )
        with payload.path.open("rb") as file:
            chunk = Chunk(file.read(num_bytes))
        async with self._calling() as line:
            call = line.upload_adapter(metadata=metadata, timeout=_STALL_SECONDS)
            await call.write(chunk)
        return call

    async def end_of(self, call: Stream) -> str:
        """Return the reason for which the coordinator aborted a stalled upload."""
        try:
            async with self._calling():
                await call
        except RafloraError as error:
            return error.reason
        return "ok"


@asynccontextmanager
async def closing(clients: Sequence[StandIn]) -> AsyncIterator[Sequence[StandIn]]:
    """Close the clients' connections on exit."""
    try:
        yield clients
    finally:
        await asyncio.gather(*(client.close() for client in clients))


async def crowd[Answer](
    work: Callable[..., Awaitable[Answer]], *each: Iterable[Any], at_once: int = AT_ONCE
) -> list[Answer]:
    """Apply an async function like `map`, with limited concurrency."""
    places = asyncio.Semaphore(at_once)

    async def one(*arguments: Any) -> Answer:
        async with places:
            return await work(*arguments)

    return await asyncio.gather(*map(one, *each, strict=False))


async def first_tasks(clients: Sequence[StandIn], spec: AdapterSpec) -> list[Task]:
    """Join all clients and wait for each one's first task."""
    await clients[0].take_place(spec)  # initializes the federation
    await crowd(lambda client: client.take_place(spec), clients[1:])
    return await asyncio.gather(*(client.next_task() for client in clients))


class Observer:
    """A client that polls the federation's status."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.stub = status_pb2_grpc.StatusServiceStub(channel)

    async def look(self) -> status_pb2.FederationStatus:
        """Request the current status."""
        return (await self.stub.GetStatus(status_pb2.GetStatusRequest(), timeout=_RPC_SECONDS)).status

    @asynccontextmanager
    async def looking(self) -> AsyncIterator[list[float]]:
        """Poll the status while the context is open, and collect the latency of each call."""
        seconds: list[float] = []

        async def look() -> None:
            while True:
                started = time.monotonic()
                await self.look()
                seconds.append(time.monotonic() - started)
                await asyncio.sleep(_LOOK_SECONDS)

        looking = asyncio.create_task(look())
        try:
            yield seconds
        finally:
            looking.cancel()
            await asyncio.wait({looking})
            if not looking.cancelled():
                looking.result()  # raises if a status call failed


@asynccontextmanager
async def observing(address: str) -> AsyncIterator[Observer]:
    """Open an observer with its own connection."""
    async with client_channel(address, None) as channel:
        yield Observer(channel)
