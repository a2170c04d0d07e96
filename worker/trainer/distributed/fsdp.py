"""Sharding of the frozen base model over a process group: each process keeps a shard of every layer's weights.

A layer is gathered for its forward pass and again for its backward pass, and released afterward (PyTorch's FSDP2;
DeepSpeed ZeRO-3 is in zero3.py). The LoRA factors and other trainable parameters are replicated in every process, so
the code that reads, writes and sums them is unaware of sharding. This module neither trains nor modifies weights.

Quantized weights are not sharded: 8-bit ones would lose their scales, and 4-bit ones would first be loaded in full.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import structlog
import torch
from peft import PeftModel
from peft.utils import ModulesToSaveWrapper
from torch import distributed, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import CPUOffloadPolicy, FSDPModule, fully_shard
from torch.distributed.tensor import DTensor

from raflora.worker.distributed.options import FullyShard, Zero3
from raflora.worker.trainer.distributed.group import Group
from raflora.worker.trainer.distributed.shard_units import kept_by_name, shared_parameters, units_of
from raflora.worker.trainer.distributed.zero3 import shard_with_deepspeed
from raflora.worker.trainer.modes import is_quantized
from raflora.worker.trainer.tasks.task import ModelError

_C10D: Any = distributed  # torch exports its process groups, but types them as optional

log = structlog.get_logger()


@dataclass(frozen=True)
class Sharding:
    """The process group over which the frozen weights are sharded, and the sharding method."""

    group: Group
    how: FullyShard | Zero3


def check_shardable(base: Any, group: Group) -> None:
    """Raise ModelError if the base model's weights cannot be sharded."""
    if is_quantized(base):
        raise ModelError(
            f"launch: the weights of this {type(base).__name__} are quantized and cannot be sharded over the "
            f'{group.size} processes; either use model.quantization = "none" with a checkpoint that is not '
            "quantized, or disable sharding (launch.shard_base = false)"
        )
    if not hasattr(FSDPModule, "reset_iter_state"):  # needed to clear the state of one pass before the next
        raise ModelError(f"launch: torch {torch.__version__} is too old to shard a base model; install 2.13 or newer")


def shard_base(live: PeftModel, adapted: Sequence[str], device: torch.device, division: Sharding) -> None:
    """Shard the frozen weights, which start on the CPU, over the group and move each shard to its final device.

    `adapted` names the layers with LoRA. Trainable parameters move to the device unsharded. During the move, only one
    unit is unsharded at a time. Raises ModelError if the site's settings name modules that the base model lacks.
    """
    base = live.get_base_model()
    kept = _replicated_parameters(live)
    if isinstance(division.how, Zero3):
        divided = shard_with_deepspeed(base, kept, device, division.how, division.group)
    else:
        kept |= kept_by_name(base, division.how) | shared_parameters(base)
        units = units_of(base, division.how.wrap, adapted, kept)
        divided = _shard_units([base, *units], kept, device, division.how, division.group)
    for tensor in (*kept, *base.buffers()):  # fully_shard moves buffers, but DeepSpeed does not
        tensor.data = tensor.data.to(device)
    log.info("the frozen base is sharded", processes=division.group.size, **divided)


def _shard_units(
    units: list[Any], kept: set[nn.Parameter], device: torch.device, how: FullyShard, group: Group
) -> dict[str, Any]:
    """Shard the root module, `units[0]`, and the units inside it. Return a summary for the log."""
    base, *below = units
    options: dict[str, Any] = {
        "mesh": _mesh(device, how, group),
        "reshard_after_forward": how.reshards,
        "ignored_params": kept,
    }
    if how.offloads:
        options["offload_policy"] = CPUOffloadPolicy(pin_memory=device.type == "cuda")
    for unit in (*below, base):
        fully_shard(unit, **options)
    _keep_in_step(units, group, reshards=how.reshards)
    return {"by": "fully_shard", "units": len(units), **_weights_of(base)}


def _mesh(device: torch.device, how: FullyShard, group: Group) -> DeviceMesh:
    """Return a mesh that shards over all processes, or within each machine. Launchers assign ranks by machine."""
    if how.machines == 1:
        return DeviceMesh.from_group(_C10D.group.WORLD, device.type)
    if group.size % how.machines:
        raise ModelError(f"launch: {group.size} processes cannot be split evenly over {how.machines} machines")
    places = torch.arange(group.size).reshape(how.machines, -1)
    return DeviceMesh(device.type, places, mesh_dim_names=("machines", "processes"))


def _replicated_parameters(live: PeftModel) -> set[nn.Parameter]:
    """Return the parameters to replicate: trainable ones, and the modules_to_save that PEFT copies per adapter."""
    copied = [module for module in live.modules() if isinstance(module, ModulesToSaveWrapper)]
    return {p for p in live.parameters() if p.requires_grad} | {p for module in copied for p in module.parameters()}


def _weights_of(base: nn.Module) -> dict[str, int]:
    """Count the sharded weights in this process and in total."""
    parts = [p for p in base.parameters() if isinstance(p, DTensor)]
    return {"weights_here": sum(p.to_local().numel() for p in parts), "of": sum(p.numel() for p in parts)}


def _keep_in_step(units: list[Any], group: Group, *, reshards: bool) -> None:
    """Synchronize before every forward pass, so that a process without a batch still takes part in the all-gathers."""
    root = units[0]
    below = units[1:]
    order: list[Any] = []  # the units in the order in which the last pass gathered them

    def begin() -> None:
        if order:
            # FSDP resets its state after the backward pass, which evaluation never runs; it would then gather nothing.
            root.reset_iter_state()

    def before_pass(*_: Any) -> None:
        group.agree_to_pass()
        begin()
        order[:] = [root]

    def accompany() -> None:
        begin()
        for unit in order:
            unit.unshard()
            if reshards:  # otherwise the unit stays gathered, as it does in the processes that compute
                unit.reshard()

    root.register_forward_pre_hook(before_pass, prepend=True)
    for unit in below:
        unit.register_forward_pre_hook(lambda module, _: order.append(module), prepend=True)
    group.accompany = accompany
