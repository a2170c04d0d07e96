"""What a site is told about the size of its basis sketch, when it joins and when it probes."""

from collections.abc import Iterator

from raflora.common.moments_and_sketches.basis_sketch import sketch_host_bytes, sketch_rank
from raflora.common.reports.quantities import BASIS_SKETCH
from raflora.common.text.formatting import human_bytes
from raflora.worker.agent.guard.report_offer import offer_by_settings
from raflora.worker.agent.messages import HandshakeResult
from raflora.worker.config import WorkerConfig

_VALUE_BYTES = 2  # the least that a value takes on the wire; a handshake does not tell the dtype
_GIB = 1 << 30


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
