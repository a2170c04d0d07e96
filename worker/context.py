"""State shared by a worker's tasks: the terms fixed when it joined, and its connections and services."""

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
    """The adapter layers, wire format and limits that were fixed at join time. Every task is checked against them."""

    spec: AdapterSpec
    manifest_digest: str
    wire_dtype: WireDtype
    max_rank: int
    num_examples: int
    num_test_examples: int
    heartbeat_seconds: float
    global_rank: int = 0  # 0: only rank slices are distributed
    data_stamp: str = ""  # fingerprint of the training data; empty: the data cannot be identified
    min_organisations: int = 0  # per secure aggregation sum; 0: no secure aggregation
    trains_core: bool = False  # train core matrices of the global rank instead of LoRA factors
    core_beside: int = 0  # rank of the core matrix trained in addition to the slice; 0: none

    def layout(self, rank: int) -> Layout:
        """Return the file layout of a slice of this rank."""
        return Layout(core_spec(self.spec, rank) if self.trains_core else self.spec, rank, self.wire_dtype)

    def update_layout(self, rank: int) -> Layout:
        """Return the file layout of an update of this rank."""
        if not self.core_beside:
            return self.layout(rank)
        return Layout(taught_spec(self.spec, self.core_beside), rank, self.wire_dtype)


@dataclass(frozen=True)
class WorkerContext:
    """The settings, connections and services that a worker's tasks use."""

    config: WorkerConfig
    client: CoordinatorClient
    trainer: TrainerProcess
    contact: Contact
    clock: Clock
    course: Course = field(default_factory=lambda: Course(Trackers(())))
    meter: Meter = field(default_factory=Meter)

    @property
    def slices(self) -> Slices:
        """The on-disk cache of rank slices."""
        return Slices(self.config.state_dir / SLICES, self.transfers, self.contact)

    @property
    def remainders(self) -> Slices:
        """The on-disk cache of remainders, used when the federation distributes the full adapter."""
        return Slices(self.config.state_dir / REMAINDERS, self.transfers, self.contact, "remainder")

    @cached_property
    def transfers(self) -> Transfers:
        """The transport for slices, remainders and updates."""
        return Transfers(self.client, self.config.coordinator.store)


async def record_departure(means: WorkerContext, departure: egress.Departure) -> None:
    """Durably record in the egress log what is about to leave the site."""
    time = datetime.fromtimestamp(means.clock.wall_time(), UTC).isoformat(timespec="seconds")
    await asyncio.to_thread(egress.record, means.config.state_dir, departure, time=time)


async def record_refusal(means: WorkerContext, refusal: egress.Refusal) -> None:
    """Durably record a refused request in the refusal log."""
    time = datetime.fromtimestamp(means.clock.wall_time(), UTC).isoformat(timespec="seconds")
    await asyncio.to_thread(egress.record_refusal, means.config.state_dir, refusal, time=time)
