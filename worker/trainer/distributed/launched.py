"""What a site's launch settings make of one process of a group: its device, its part of the base, and what is told."""

from dataclasses import replace

import structlog

from raflora.worker.config import WorkerConfig
from raflora.worker.distributed.accelerate_file import asked_of
from raflora.worker.distributed.sharing import Asked, FullyShard
from raflora.worker.trainer.distributed.fsdp import Division
from raflora.worker.trainer.distributed.group import Group, own_device
from raflora.worker.trainer.model.adapter import AdaptedModel

_MOMENTS_BYTES = 8  # of one trained number in AdamW's state
_GRADIENT_BYTES = 4
_MEGA = 1e6

log = structlog.get_logger()


def as_launched(config: WorkerConfig, group: Group | None) -> tuple[WorkerConfig, Asked]:
    """The settings for this process, and what else its launch file asks. Raises ConfigError."""
    if group is None:
        return config, Asked()
    asked = asked_of(config.launch)
    if asked.sharding is None and group.is_to_shard:
        asked = replace(asked, sharding=FullyShard())
    device = own_device(config.model.device, group)
    return config.model_copy(update={"model": config.model.model_copy(update={"device": device})}), asked


def division_of(asked: Asked, group: Group | None) -> Division | None:
    """Over whom the base is divided; None: this process keeps it whole."""
    return None if group is None or asked.sharding is None else Division(group, asked.sharding)


def tell_what_was_asked(asked: Asked, model: AdaptedModel, group: Group | None) -> None:
    """Says once what of the launch file was not done, and why that is well."""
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


def saved_bytes(asked: Asked, trained: int, processes: int) -> float:
    """What the stage would save of each GPU's memory, of so many trained numbers, if the state were divided."""
    if asked.offloads_optimizer:
        moments = float(_MOMENTS_BYTES * trained)
    else:
        moments = _MOMENTS_BYTES * trained * (1 - 1 / processes) if asked.zero_stage else 0.0
    gradients = _GRADIENT_BYTES * trained * (1 - 1 / processes) if asked.zero_stage > 1 else 0.0
    return moments + gradients
