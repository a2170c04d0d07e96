"""State shared by a worker's tasks: the terms fixed when it joined, and its connections and services."""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cached_property

from raflora.common.lora.adapter import AdapterSpec
from raflora.common.lora.codec import Layout, WireDtype
from raflora.common.lora.core_matrix import slice_spec, update_spec
from raflora.common.lora.head_statistics import OutputLayer
from raflora.common.lora.target_range import TargetRange
from raflora.common.modes import Protection, TrainedParts
from raflora.common.reports.counts import CountsStatus
from raflora.common.reports.data_summary import DataSummary
from raflora.common.reports.quantities import QUANTITIES
from raflora.common.telemetry.trackers import Trackers
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.agent.telemetry.metrics import WorkerMetrics
from raflora.worker.agent.telemetry.tracking import CurveLogger
from raflora.worker.agent.transport.client import CoordinatorClient
from raflora.worker.agent.transport.downloads import REMAINDERS, SLICES, SliceCache
from raflora.worker.agent.transport.object_store import Transfers
from raflora.worker.agent.transport.retry import Clock, Retrier
from raflora.worker.config import WorkerConfig
from raflora.worker.site_state import egress

_ASYMMETRY = 4.0  # an uplink is assumed to be this much slower than the downlink, until it has been measured


@dataclass
class LinkSpeed:
    """Seconds per byte of the latest two uploads, and of the slowest download, by which training stops in time."""

    up: tuple[float, ...] = ()
    down: float = 0.0

    def note_upload(self, size_bytes: int, seconds: float) -> None:
        """Record a finished upload."""
        self.up = (*self.up[-1:], seconds / max(1, size_bytes))

    def note_download(self, size_bytes: int, seconds: float) -> None:
        """Record a finished download. One from the cache takes no time, so the slowest counts."""
        self.down = max(self.down, seconds / max(1, size_bytes))

    def upload_seconds(self, size_bytes: int) -> float:
        """Return the expected time of an upload of this size. A single slow one may have included an outage."""
        return size_bytes * min(self.up, default=_ASYMMETRY * self.down)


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
    extra_core_rank: int = 0  # rank of the core matrix trained in addition to the slice; 0: none
    statistics_layer: OutputLayer | None = None  # None: this site offered no head statistics
    class_counts: CountsStatus | None = None  # as in ReportOffer
    offered: Mapping[str, bool] = field(default_factory=dict)  # by the name of each quantity that is asked for
    is_summing: bool = False  # evaluations leave this site only in secure sums
    summary: DataSummary | None = None  # what it adds to each of them
    scale: TargetRange | None = None  # of a regression's metrics in them
    has_noised_sums: bool = False  # the federation is private
    noised_counts: tuple[int, int] | None = None  # of the training and the test split; None: the counts get no noise
    is_warm: bool = False  # the federation started from a trained adapter
    freezes_token_layers: bool = False  # whatever a task's plan says
    token_layers: frozenset[str] | None = None  # as in Loaded
    sends_retention: bool = False  # of the global adapter, when training has ended
    sends_clearance: bool = False  # likewise
    initial_findings: tuple[str, ...] = ()  # on the adapter of a warm start

    @property
    def num_public_examples(self) -> int:
        """The size of the training split from which everything that leaves the site follows."""
        return self.noised_counts[0] if self.noised_counts else self.num_examples

    @property
    def protection(self) -> Protection:
        """What the coordinator sees of this site's updates."""
        return Protection.of(is_masked=self.min_organisations > 0, is_noised=self.has_noised_sums)

    @property
    def trained_parts(self) -> TrainedParts:
        """What this site trains."""
        return TrainedParts.of(trains_core=self.trains_core, has_extra_core=self.extra_core_rank > 0)

    @property
    def sums(self) -> tuple[str, ...]:
        """The offered quantities that come with an evaluation in a format that all share."""
        return tuple(name for name, is_sent in self.offered.items() if is_sent and QUANTITIES[name].size)

    def layout(self, rank: int) -> Layout:
        """Return the file layout of a slice of this rank."""
        return Layout(slice_spec(self.spec, self.trained_parts, rank), rank, self.wire_dtype)

    def update_layout(self, rank: int) -> Layout:
        """Return the file layout of an update of this rank."""
        spec = update_spec(self.spec, self.trained_parts, self.extra_core_rank or rank)
        return Layout(spec, rank, self.wire_dtype)


@dataclass(frozen=True)
class WorkerContext:
    """The settings, connections and services that a worker's tasks use."""

    config: WorkerConfig
    client: CoordinatorClient
    trainer: TrainerProcess
    retrier: Retrier
    clock: Clock
    curve_logger: CurveLogger = field(default_factory=lambda: CurveLogger(Trackers(())))
    meter: WorkerMetrics = field(default_factory=WorkerMetrics)
    link: LinkSpeed = field(default_factory=LinkSpeed)

    @cached_property
    def slices(self) -> SliceCache:
        """The on-disk cache of rank slices."""
        return SliceCache(self.config.state_dir / SLICES, self.transfers, self.retrier)

    @cached_property
    def remainders(self) -> SliceCache:
        """The on-disk cache of remainders, used when the federation distributes the full adapter."""
        return SliceCache(self.config.state_dir / REMAINDERS, self.transfers, self.retrier, "remainder")

    @cached_property
    def transfers(self) -> Transfers:
        """The transport for slices, remainders and updates."""
        return Transfers(self.client, self.config.coordinator.store)

    @cached_property
    def egress_count(self) -> egress.EgressCount:
        """The counter of the results that this site has sent."""
        return egress.EgressCount(self.config.state_dir)

    def timestamp(self) -> str:
        """Return the current time for an entry in a log or in the ledger."""
        return datetime.fromtimestamp(self.clock.wall_time(), UTC).isoformat(timespec="seconds")


async def record_egress(context: WorkerContext, departure: egress.EgressEntry) -> None:
    """Durably record in the egress log what is about to leave the site."""
    signer = (tls.certificate, tls.key) if (tls := context.client.tls_credentials) else (None, None)
    await asyncio.to_thread(egress.record, context.config.state_dir, departure, time=context.timestamp(), signer=signer)


async def record_refusal(context: WorkerContext, refusal: egress.Refusal) -> None:
    """Durably record a refused request in the refusal log."""
    await asyncio.to_thread(egress.record_refusal, context.config.state_dir, refusal, time=context.timestamp())
