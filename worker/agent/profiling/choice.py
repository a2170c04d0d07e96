"""The choice among the settings that save memory. `raflora probe` and `raflora plan` both follow it.

The highest rank wins, and then the shortest time. Settings are tried in the order of their likely cost: gradient
checkpointing, offloading, quantization, and last the blocks in main memory. Quantization changes the base model's
outputs, so it is tried only if nothing fits without slow offloading, and must then be clearly faster.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from raflora.worker.agent.profiling.measurement import Attempt, Quantization
from raflora.worker.device.offloading import OFFLOADS, Offload

_QUANTIZED_FACTOR = 1.25  # on the time of a quantized setting
_CLEAR_GAIN = 1.05  # of a setting over one that was tried earlier; less may be noise


@dataclass(frozen=True)
class MemorySetting:
    """The worker's settings that decide how much GPU memory a step of some rank and micro-batch takes."""

    quantization: Quantization
    gradient_checkpointing: bool
    offload: Offload = "none"

    @property
    def crosses_bus(self) -> bool:
        """Whether weights move between main memory and the GPU in every pass."""
        return self.offload in ("optimizer", "blocks")

    def at(self, lora_rank: int, micro_batch: int) -> Attempt:
        """Return the dry run with this setting."""
        return Attempt(lora_rank=lora_rank, micro_batch=micro_batch, **vars(self))


@dataclass(frozen=True)
class Trial:
    """What a setting has reached."""

    rank: int  # the largest that fits, or 0
    seconds: float = 0.0  # per example, at that rank and the largest micro-batch that fits
    needs_memory: bool = False  # more of it would allow a larger and faster micro-batch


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
    return sorted(found, key=lambda each: each.offload == "blocks" and _is_last_resort(each))


def next_setting(
    ordered: Sequence[MemorySetting], trials: Mapping[MemorySetting, Trial], full_rank: int
) -> MemorySetting | None:
    """Return the setting to try next, or None if no other is likely to beat those in `trials`."""
    untried = [each for each in ordered if each not in trials]
    best = best_setting(trials)
    if best is None:
        return next(iter(untried), None)
    if trials[best].rank < full_rank:
        allowed = (best.quantization, "4bit") if best.crosses_bus else (best.quantization,)
        return next((each for each in untried if each.quantization in allowed), None)
    full = {setting: trial for setting, trial in trials.items() if trial.rank >= full_rank}
    rivals = (each for each in untried if not _is_last_resort(each))
    return next((each for each in rivals if all(_may_be_faster(each, *known) for known in full.items())), None)


def best_setting(trials: Mapping[MemorySetting, Trial]) -> MemorySetting | None:
    """Return the fastest of the settings that reached the highest rank, or None if nothing fits."""
    highest = max((trial.rank for trial in trials.values()), default=0)
    costs = {
        setting: trial.seconds * (1 if setting.quantization == "none" else _QUANTIZED_FACTOR)
        for setting, trial in trials.items()
        if trial.rank == highest > 0
    }
    return next((setting for setting, cost in costs.items() if cost <= _CLEAR_GAIN * min(costs.values())), None)


def _is_last_resort(setting: MemorySetting) -> bool:
    """8-bit layers are slow, and unquantized blocks send four times the bytes of 4-bit ones over the bus."""
    return setting.quantization == "8bit" or (setting.offload == "blocks" and setting.quantization == "none")


def _may_be_faster(setting: MemorySetting, known: MemorySetting, trial: Trial) -> bool:
    """Return whether a setting may beat a known one that has reached the full rank."""
    if not known.crosses_bus:
        return trial.needs_memory and setting.quantization == known.quantization and not setting.crosses_bus
    offloads_less = OFFLOADS.index(setting.offload) < OFFLOADS.index(known.offload)
    return offloads_less or trial.needs_memory
