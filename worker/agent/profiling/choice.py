"""The order in which memory is saved before the rank is lowered. `raflora probe` and `raflora plan` both follow it.

Options that cost only time come first: gradient checkpointing, then offloading. Quantization changes the base model's
outputs, so it is tried only if nothing fits without it. Blocks in main memory cost the most time, and come last.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from raflora.worker.agent.profiling.measurement import Attempt, Quantization
from raflora.worker.offloading import Offload


@dataclass(frozen=True)
class MemorySetting:
    """The worker's settings that decide how much GPU memory a step of some rank and micro-batch takes."""

    quantization: Quantization
    gradient_checkpointing: bool
    offload: Offload = "none"

    def at(self, lora_rank: int, micro_batch: int) -> Attempt:
        """Return the dry run with this setting."""
        return Attempt(lora_rank=lora_rank, micro_batch=micro_batch, **vars(self))


def quantizations_for(*, is_private: bool) -> tuple[Quantization, ...]:
    """8-bit layers come last, as they keep their inputs even with gradient checkpointing. DP-SGD rejects them."""
    return ("none", "4bit") if is_private else ("none", "4bit", "8bit")


def settings_by_cost(
    quantizations: Sequence[Quantization], checkpointings: Sequence[bool], offloads: Sequence[Offload]
) -> list[MemorySetting]:
    """Return the combinations that are worth trying, the cheapest first. Each argument is in the order of its cost."""
    found = [
        MemorySetting(quantization, is_checkpointed, offload)
        for quantization in quantizations
        for offload in offloads
        for is_checkpointed in (checkpointings if offload == "none" else checkpointings[-1:])
        if quantization != "8bit" or offload == offloads[0]  # 8-bit layers cannot be offloaded
    ]
    # Blocks of 4 bits come first, as a quarter of the bytes cross the bus.
    return sorted(found, key=lambda each: 1 + (each.quantization != "4bit") if each.offload == "blocks" else 0)


def next_setting(
    ordered: Sequence[MemorySetting], ranks: Mapping[MemorySetting, int], full_rank: int
) -> MemorySetting | None:
    """Return the setting to try next, or None. `ranks` has the largest rank that fits for each one tried, or 0."""
    best = best_setting(ranks)
    if best is not None and ranks[best] >= full_rank:
        return None
    untried = (each for each in ordered if each not in ranks)
    return next((each for each in untried if best is None or each.quantization == best.quantization), None)


def best_setting(ranks: Mapping[MemorySetting, int]) -> MemorySetting | None:
    """Return the first setting that reached the highest rank, or None if nothing fits."""
    return max((each for each in ranks if ranks[each]), key=lambda each: ranks[each], default=None)
