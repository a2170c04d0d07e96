"""The sizes of input moments and of a basis sketch: in a plan, and as a site is told when it joins or probes."""

from collections.abc import Iterator
from dataclasses import dataclass

from raflora.cli.planning.inputs import PlanInputs
from raflora.common.lora.adapter import AdapterSpec
from raflora.common.lora.codec import Layout, WireDtype
from raflora.common.moments_and_sketches.basis_sketch import sketch_host_bytes, sketch_layout, sketch_rank
from raflora.common.moments_and_sketches.moments import with_moments
from raflora.common.reports.quantities import BASIS_SKETCH
from raflora.common.secure_aggregation.training_roster import core_refinement, steps_in
from raflora.common.secure_aggregation.vectors import vector_bytes, wide_core_bytes
from raflora.common.text.formatting import human_bytes
from raflora.coordinator.manifest import Manifest
from raflora.worker.agent.guard.report_offer import offer_by_settings
from raflora.worker.agent.messages import HandshakeResult
from raflora.worker.config import WorkerConfig

_VALUE_BYTES = 2  # the least that a value takes on the wire; a handshake does not tell the dtype
_GIB = 1 << 30


@dataclass(frozen=True)
class FurtherSize:
    """A size that is 0 in a default federation, with its names in the plan's JSON and table."""

    key: str
    title: str
    size_bytes: int


def update_bytes_with_moments(inputs: PlanInputs, trained: AdapterSpec, rank: int) -> int:
    """Return the size of an update of these shapes with its input moments. A site of unknown size counts as large."""
    config = inputs.config
    spec = with_moments(trained, config.adapter.global_rank)
    if not config.aggregation.masked:
        return Layout(spec, rank, WireDtype(config.adapter.wire_dtype)).size_bytes
    plan = Manifest.of(config, inputs.spec, "").plan(1, "")
    largest = max(site.profile.num_examples if site.knows_examples else 1 << 30 for site in inputs.sites)
    has_wide_cores = config.aggregation.wide_cores and core_refinement(plan, steps_in(plan, largest)) > 1
    return vector_bytes(spec, rank) + wide_core_bytes(inputs.spec, config.adapter.global_rank) * has_wide_cores


def sketch_sizes(inputs: PlanInputs, rank: int) -> tuple[FurtherSize, FurtherSize]:
    """Return what a site uploads for bases from the data, and the host memory for it. With DP-SGD, it sends nothing."""
    adapter = inputs.config.adapter
    upload = host = 0
    if adapter.has_data_bases and not inputs.setting.is_private:
        layout = sketch_layout(inputs.spec, rank, adapter.global_rank, adapter.wire_dtype)
        upload = vector_bytes(layout.spec, layout.rank) if inputs.config.aggregation.masked else layout.size_bytes
        host = sketch_host_bytes(inputs.trained_spec.per_rank, rank, adapter.global_rank)
    return (
        FurtherSize("sketch_bytes", "basis sketch, once", upload),
        FurtherSize("sketch_host_bytes", "host memory, sketch", host),
    )


def sketch_advice(config: WorkerConfig, handshake: HandshakeResult, per_rank: int, rank: int) -> Iterator[str]:
    """State the host memory of the sketch at this rank, and any refusal. `per_rank` counts LoRA parameters."""
    if per_rank and _sends_sketch(config, handshake):
        size_bytes = sketch_host_bytes(per_rank, rank, handshake.model.global_rank)
        yield f"before round 1, the basis sketch also takes about {human_bytes(size_bytes)} of host memory per process"
        yield from sketch_refusal(config, handshake, per_rank, rank)


def sketch_refusal(config: WorkerConfig, handshake: HandshakeResult, per_rank: int, rank: int) -> Iterator[str]:
    """Warn if the site's policy would refuse its own sketch. A `rank` of 0 is not chosen yet."""
    global_rank = handshake.model.global_rank
    limit = config.policy.max_update_bytes
    ranks = range(1, min(rank or global_rank, config.policy.max_rank) + 1)
    sizes = {each: _VALUE_BYTES * per_rank * sketch_rank(each, global_rank) for each in ranks}
    refused = [each for each in ranks if sizes[each] >= limit]
    if refused and _sends_sketch(config, handshake):
        largest = sizes[refused[-1]]
        yield (
            f"from rank {refused[0]} on, this site refuses to send its basis sketch, which has up to "
            f"{human_bytes(largest)} in 16 bits while its policy allows {human_bytes(limit)}; without any sketch, the "
            f"bases stay random (to send it: --set policy.max_update_bytes={(largest // _GIB + 1) * _GIB})"
        )


def _sends_sketch(config: WorkerConfig, handshake: HandshakeResult) -> bool:
    return BASIS_SKETCH.name in offer_by_settings(config, handshake).sent
