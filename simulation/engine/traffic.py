"""What a round costs a simulated client: the bytes that the method needs, and the time. Pure."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import inf, prod

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.epoch_parts import examples_in_round, plan_for_site
from raflora.common.recipe.partial_training import TimeLimit, stopping_points, training_seconds
from raflora.common.secure_aggregation.training_roster import steps_in
from raflora.common.secure_aggregation.vectors import vector_bytes
from raflora.coordinator.federation.events import AdapterPublished, Event, TaskClaimed
from raflora.coordinator.federation.rounds import PartialSteps
from raflora.coordinator.manifest import Manifest
from raflora.simulation.clients.local_work import BaseChange
from raflora.simulation.engine.base_change import weight_bytes


@dataclass(frozen=True)
class Speed:
    """A client's device and link."""

    examples_per_second: float
    bytes_per_second: float = inf
    uploads_partial_updates: bool = True  # False: it always takes all steps, as with DP-SGD


@dataclass(frozen=True)
class RoundTiming:
    """How one client's round goes."""

    seconds: float  # from the opening until its update has arrived
    training_seconds: float
    partial: PartialSteps | None


def traffic_bytes(manifest: Manifest, rank: int) -> int:
    """Return the size of a slice or update. A frozen lora_A is not counted, because the seed determines it."""
    layout = manifest.layout(rank)
    if not manifest.freezes_lora_A:
        return layout.size_bytes
    numbers = sum(prod(shape) for shape in layout.shapes.values())
    itemsize = (layout.size_bytes - len(layout.header)) // numbers
    return layout.size_bytes - itemsize * sum(rank * module.in_features for module in manifest.spec.modules)


def download_bytes(manifest: Manifest, rank: int) -> int:
    """Return the number of bytes of an adapter that a client of this rank downloads."""
    return traffic_bytes(manifest, rank) + manifest.remainder_bytes(rank)


def upload_bytes(manifest: Manifest, rank: int, *, has_moments: bool = False, is_narrow: bool = False) -> int:
    """Return the number of bytes that a client of this rank uploads, including any core matrices."""
    if is_narrow:
        return vector_bytes(manifest.update_spec, rank, is_narrow=True)
    if manifest.uploads_changes:
        return manifest.update_bytes(rank)
    update_bytes = manifest.update_layout(rank, has_moments=has_moments).size_bytes
    return traffic_bytes(manifest, rank) + update_bytes - manifest.layout(rank).size_bytes


@dataclass(frozen=True)
class BaseDownloads:
    """The base model changes that each client has downloaded. Like the state, it is a fold over the journal."""

    change_bytes: tuple[int, ...] = ()  # per published round; all zero for most methods
    followed: Mapping[str, int] = field(default_factory=dict)  # by client: the latest round whose change it has

    def missed_bytes(self, client_id: str, base: BaseChange) -> int:
        """Return the number of bytes that a client must download to have the accumulated change `base`.

        This is every round's change since the client last fetched a task, or the changed weights if they are smaller.
        """
        return min(sum(self.change_bytes[self.followed.get(client_id, 0) :]), weight_bytes(base))

    def after(self, event: Event, published: int) -> "BaseDownloads":
        """Return the state after an event that occurred when `published` rounds had been published."""
        match event:
            case TaskClaimed(client_id=client_id) if any(self.change_bytes):
                return replace(self, followed={**self.followed, client_id: published})
            case AdapterPublished(report_json=report_json):
                newest = json.loads(report_json)["simulation"]["newest_change_bytes"]
                return replace(self, change_bytes=(*self.change_bytes, newest))
            case _:
                return self


def timing_of(
    speed: Speed,
    plan: TrainingPlan,
    num_examples: int,
    *,
    transfer_bytes: tuple[int, int],
    time_limit: float,
    is_masked: bool = False,
    block_ends: Sequence[int] = (),
) -> RoundTiming:
    """Return the timing of a client that downloads and uploads so many bytes, and stops as a worker does."""
    download, upload = (size / speed.bytes_per_second for size in transfer_bytes)
    plan = plan_for_site(plan, num_examples)
    done = planned = block_ends[-1] if block_ends else steps_in(plan, examples_in_round(plan, num_examples))
    step_seconds = plan.batch_size / speed.examples_per_second
    if speed.uploads_partial_updates:
        seconds = training_seconds(time_limit, left=time_limit - download, upload_seconds=0.0 if is_masked else upload)
        points = stopping_points(TimeLimit(seconds, is_masked=is_masked), planned, block_ends)
        done = next((step for step, more in points.items() if (step + more) * step_seconds > seconds), planned)
    partial = PartialSteps(done, planned) if done < planned else None
    return RoundTiming(download + done * step_seconds + upload, done * step_seconds, partial)
