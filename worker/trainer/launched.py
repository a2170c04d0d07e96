"""A site's launch settings applied to one process of a group: its device, its sharding, and the related log lines."""

from dataclasses import replace

import structlog

from raflora.worker.config import WorkerConfig
from raflora.worker.distributed.accelerate_file import read_launch_options
from raflora.worker.distributed.options import FullyShard, LaunchOptions
from raflora.worker.trainer.distributed.fsdp import Sharding
from raflora.worker.trainer.distributed.group import Group, process_device
from raflora.worker.trainer.model.adapter import AdaptedModel

_MOMENTS_BYTES = 8  # AdamW state per trainable parameter
_GRADIENT_BYTES = 4
_MEGA = 1e6

log = structlog.get_logger()


def process_settings(config: WorkerConfig, group: Group | None) -> tuple[WorkerConfig, LaunchOptions]:
    """Return the settings for this process and the options from its launch file. Raises ConfigError."""
    if group is None:
        return config, LaunchOptions()
    asked = read_launch_options(config.launch)
    if asked.sharding is None and group.is_to_shard:
        asked = replace(asked, sharding=FullyShard())
    device = process_device(config.model.device, group)
    return config.model_copy(update={"model": config.model.model_copy(update={"device": device})}), asked


def sharding_of(asked: LaunchOptions, group: Group | None) -> Sharding | None:
    """Return how the base model is sharded, or None if this process keeps a full copy."""
    return None if group is None or asked.sharding is None else Sharding(group, asked.sharding)


def log_ignored_options(asked: LaunchOptions, model: AdaptedModel, group: Group | None) -> None:
    """Log, in process 0 only, which options of the launch file were not applied and why."""
    if group is None or not group.is_first:
        return
    if asked.unused:
        log.info("keys of the launch file that are not needed here", keys=list(asked.unused))
    if asked.unknown:
        log.warning("keys of the launch file that are not known here, and do nothing", keys=list(asked.unknown))
    if asked.federations:
        log.warning("the federation decides this, not the launch file", said_there=dict(asked.federations))
    if asked.zero_stage or asked.offloads_optimizer:
        trained = sum(p.numel() for p in model.live.parameters() if p.requires_grad)
        log.info(
            "the optimizer's state is not divided: each process keeps that of all factors, and steps alike",
            stage=asked.zero_stage,
            offload_optimizer=asked.offloads_optimizer,
            would_save_mb=round(saved_bytes(asked, trained, group.size) / _MEGA, 3),
        )


def saved_bytes(asked: LaunchOptions, trained: int, processes: int) -> float:
    """Return the bytes per GPU that the ZeRO stage would save if the state of `trained` parameters were sharded."""
    if asked.offloads_optimizer:
        moments = float(_MOMENTS_BYTES * trained)
    else:
        moments = _MOMENTS_BYTES * trained * (1 - 1 / processes) if asked.zero_stage else 0.0
    gradients = _GRADIENT_BYTES * trained * (1 - 1 / processes) if asked.zero_stage > 1 else 0.0
    return moments + gradients
