"""On what a worker has joined: the layers, the files' form and the numbers that every later task is held against."""

import asyncio
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cached_property

from raflora.common.lora.adapter import AdapterSpec
from raflora.common.lora.codec import Layout, WireDtype
from raflora.common.lora.core_matrix import core_spec, taught_spec
from raflora.common.telemetry.trackers import Trackers
from raflora.worker.config import WorkerConfig
from raflora.worker.guard import egress
from raflora.worker.supervision.supervisor import TrainerProcess
from raflora.worker.telemetry.metrics import Meter
from raflora.worker.telemetry.tracking import Course
from raflora.worker.transport.client import CoordinatorClient
from raflora.worker.transport.downloads import REMAINDERS, SLICES, Slices
from raflora.worker.transport.object_store import Transfers
from raflora.worker.transport.retry import Clock, Contact


@dataclass(frozen=True)
class JoinTerms:
    """On what this client has joined."""

    spec: AdapterSpec
    manifest_digest: str
    wire_dtype: WireDtype
    max_rank: int
    num_examples: int
    num_test_examples: int
    heartbeat_seconds: float
    global_rank: int = 0  # 0: nobody hands out more than slices
    data_stamp: str = ""  # of what is trained on; empty: it cannot be told from other data
    min_organisations: int = 0  # in every sum that the coordinator learns; 0: it gets each update as it is
    trains_core: bool = False  # of the global rank, in the place of LoRA factors
    core_beside: int = 0  # the rank of the core that is trained beside slices; 0: none

    def layout(self, rank: int) -> Layout:
        """How slices of this rank lie in their files."""
        return Layout(core_spec(self.spec, rank) if self.trains_core else self.spec, rank, self.wire_dtype)

    def update_layout(self, rank: int) -> Layout:
        """How updates do."""
        if not self.core_beside:
            return self.layout(rank)
        return Layout(taught_spec(self.spec, self.core_beside), rank, self.wire_dtype)


@dataclass(frozen=True)
class WorkerContext:
    """What a worker works with."""

    config: WorkerConfig
    client: CoordinatorClient
    trainer: TrainerProcess
    contact: Contact
    clock: Clock
    course: Course = field(default_factory=lambda: Course(Trackers(())))
    meter: Meter = field(default_factory=Meter)

    @property
    def slices(self) -> Slices:
        """The slices on disk."""
        return Slices(self.config.state_dir / SLICES, self.transfers, self.contact)

    @property
    def remainders(self) -> Slices:
        """What goes with them, where the federation hands out the whole adapter."""
        return Slices(self.config.state_dir / REMAINDERS, self.transfers, self.contact, "remainder")

    @cached_property
    def transfers(self) -> Transfers:
        """Of their bytes, and of updates."""
        return Transfers(self.client, self.config.coordinator.store)


async def record_departure(means: WorkerContext, departure: egress.Departure) -> None:
    """Writes down, durably, what is about to leave."""
    time = datetime.fromtimestamp(means.clock.wall_time(), UTC).isoformat(timespec="seconds")
    await asyncio.to_thread(egress.record, means.config.state_dir, departure, time=time)


async def record_refusal(means: WorkerContext, refusal: egress.Refusal) -> None:
    """Writes down, durably, what is not done."""
    time = datetime.fromtimestamp(means.clock.wall_time(), UTC).isoformat(timespec="seconds")
    await asyncio.to_thread(egress.record_refusal, means.config.state_dir, refusal, time=time)
