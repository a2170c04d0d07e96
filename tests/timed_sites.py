"""How long a site with a given device and link takes for a round, and where it stops by the worker's rules."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import inf

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.epoch_parts import examples_in_round, plan_for_site
from raflora.common.recipe.partial_training import TimeLimit, stopping_points, training_seconds
from raflora.common.secure_aggregation.training_roster import steps_in
from raflora.coordinator.federation.rounds import PartialSteps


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
