"""What `raflora probe` would choose on a GPU of a given size, by the probe's own order and the estimated footprints."""

from dataclasses import dataclass, replace
from typing import Any

from raflora.cli.planning.cost import footprint_at
from raflora.cli.planning.inputs import PlanInputs
from raflora.common.text.formatting import human_bytes
from raflora.worker.agent.profiling.choice import MemorySetting, Trial, best_setting, next_setting
from raflora.worker.agent.profiling.proposal import default_levels
from raflora.worker.device.footprint import FRAMEWORK_BYTES, Footprint
from raflora.worker.device.offloading import cost_of

# The time of a step at each level of offloading, as far as the order of the choices needs it. The probe measures it.
_ASSUMED_SECONDS = {"optimizer": 1.5, "blocks": 3.0}
_UNQUANTIZED_BLOCKS_SECONDS = 9.0


@dataclass(frozen=True)
class Gpu:
    """A site's GPU, and the settings that the site allows on it."""

    memory_bytes: int
    settings: tuple[MemorySetting, ...]  # by cost


@dataclass(frozen=True)
class GpuChoice:
    """The rank and the setting for a GPU, with one example at a time. If nothing fits, the smallest with rank 0."""

    gpu: Gpu
    rank: int
    setting: MemorySetting
    footprint: Footprint

    @property
    def sentence(self) -> str:
        """The choice and its cost in words."""
        card = f"A GPU of {human_bytes(self.gpu.memory_bytes)}"
        needed = human_bytes(self.footprint.total_bytes)
        if not self.rank:
            reserve = ", and ranks.memory_share keeps a reserve" * (self.footprint.total_bytes <= self.gpu.memory_bytes)
            return f"{card} is too small: a step takes at least {needed}{reserve}. Try fewer tokens or a smaller model."
        setting = self.setting
        how = [f"{setting.quantization} weights"] * (setting.quantization != "none")
        how += ["gradient checkpointing"] * setting.gradient_checkpointing
        trains = f"{card} trains rank {self.rank} in about {needed}{' with ' * bool(how)}{' and '.join(how)}"
        if setting.offload == "none":
            return f"{trains}."
        host = human_bytes(self.footprint.host_bytes)
        return f"{trains}. It needs about {host} of main memory for offloading: {cost_of(setting.offload)}."

    def to_json(self) -> dict[str, Any]:
        """Return the choice for JSON output."""
        return {
            "device_memory_bytes": self.gpu.memory_bytes,
            "lora_rank": self.rank,
            **vars(self.setting),
            "memory_bytes": self.footprint.total_bytes,
            "host_bytes": self.footprint.host_bytes,
        }


def choose_for_gpu(inputs: PlanInputs, gpu: Gpu) -> GpuChoice:
    """Return the highest rank that fits, with the cheapest setting for it. The base model's size must be known."""
    global_rank = inputs.config.adapter.global_rank
    levels = (global_rank,) if inputs.setting.trains_core else inputs.config.ranks.levels or default_levels(global_rank)
    # The probe limits what torch reserves, which does not include the CUDA context.
    limit = min(gpu.memory_bytes, inputs.config.ranks.memory_share * gpu.memory_bytes + FRAMEWORK_BYTES)
    trials: dict[MemorySetting, Trial] = {}
    while setting := next_setting(gpu.settings, trials, max(levels)):
        fitting = (rank for rank in levels if _footprint(inputs, rank, setting).total_bytes <= limit)
        trials[setting] = Trial(max(fitting, default=0), _assumed_seconds(setting))
    if best := best_setting(trials):
        return GpuChoice(gpu, trials[best].rank, best, _footprint(inputs, trials[best].rank, best))
    smallest = (GpuChoice(gpu, 0, each, _footprint(inputs, min(levels), each)) for each in trials)
    return min(smallest, key=lambda each: each.footprint.total_bytes)


def _assumed_seconds(setting: MemorySetting) -> float:
    if setting.offload == "blocks" and setting.quantization == "none":
        return _UNQUANTIZED_BLOCKS_SECONDS
    return _ASSUMED_SECONDS.get(setting.offload, 1.0)


def _footprint(inputs: PlanInputs, rank: int, setting: MemorySetting) -> Footprint:
    is_narrowed = setting.quantization != inputs.setting.quantization and inputs.setting.dtype == "float32"
    step = replace(
        inputs.setting,
        micro_batch=1,
        dtype="bfloat16" if is_narrowed else inputs.setting.dtype,
        quantization=setting.quantization,
        checkpoints_gradients=setting.gradient_checkpointing,
        offload=setting.offload,
    )
    return footprint_at(inputs, rank, step)
