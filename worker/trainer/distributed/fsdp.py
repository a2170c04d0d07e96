"""A frozen base model that is divided among the processes of a group: each keeps a part of every layer's weights.

A layer is gathered when it is computed, forwards and again backwards, and let go (PyTorch's FSDP2; DeepSpeed's stage 3
is in zero3). LoRA's factors and what else is trained stay whole in every process, so that reading, writing and summing
them knows nothing of this. Nothing here trains, and no weight is ever written.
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

from raflora.worker.distributed.sharing import FullyShard, Zero3
from raflora.worker.trainer.distributed.group import Group
from raflora.worker.trainer.distributed.shard_units import kept_by_name, shared_parameters, units_of
from raflora.worker.trainer.distributed.zero3 import divide_by_deepspeed
from raflora.worker.trainer.model.base_model import is_quantized
from raflora.worker.trainer.tasks.task import ModelError

_C10D: Any = distributed  # it exports its groups, but as ones that may not be there

log = structlog.get_logger()


@dataclass(frozen=True)
class Division:
    """Over whom the frozen weights are divided, and by what."""

    group: Group
    how: FullyShard | Zero3


def check_shardable(base: Any, group: Group) -> None:
    """Raises ModelError if the weights cannot be divided."""
    if is_quantized(base):
        raise ModelError(
            f"launch: the weights of this {type(base).__name__} are quantised, and those cannot be sharded over the "
            f'{group.size} processes; choose one of the two: model.quantization = "none" and a checkpoint that is '
            "not quantised, or a group that does not shard (launch.shard_base = false)"
        )
    if not hasattr(FSDPModule, "reset_iter_state"):  # without it a second pass would trip over the first one's state
        raise ModelError(
            f"launch: torch {torch.__version__} is too old to share a base over processes; install 2.13 or newer"
        )


def shard_base(live: PeftModel, adapted: Sequence[str], device: torch.device, division: Division) -> None:
    """Divides the frozen weights, which lie on the CPU, over the group, and brings each part to where it stays.

    `adapted` names the layers with LoRA. What is trained is brought to the device whole. While weights are brought
    there, one unit of them is whole at a time. Raises ModelError if the site asks for what this base does not have.
    """
    base, kept = live.get_base_model(), _kept_whole(live)
    if isinstance(division.how, Zero3):
        divided = divide_by_deepspeed(base, kept, device, division.how, division.group)
    else:
        kept |= kept_by_name(base, division.how) | shared_parameters(base)
        units = units_of(base, division.how.wrap, adapted, kept)
        divided = _divide([base, *units], kept, device, division.how, division.group)
    for tensor in (*kept, *base.buffers()):  # fully_shard brings buffers along, DeepSpeed does not
        tensor.data = tensor.data.to(device)
    log.info("the frozen base is sharded", processes=division.group.size, **divided)


def _divide(
    units: list[Any], kept: set[nn.Parameter], device: torch.device, how: FullyShard, group: Group
) -> dict[str, Any]:
    """Divides the model, which comes first, and the units below it; what was done, for the log."""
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
    """All processes, or those of each machine; launchers number them machine by machine."""
    if how.machines == 1:
        return DeviceMesh.from_group(_C10D.group.WORLD, device.type)
    if group.size % how.machines:
        raise ModelError(f"launch: {group.size} processes cannot be {how.machines} machines with as many on each")
    places = torch.arange(group.size).reshape(how.machines, -1)
    return DeviceMesh(device.type, places, mesh_dim_names=("machines", "processes"))


def _kept_whole(live: PeftModel) -> set[nn.Parameter]:
    """What is trained, and what PEFT copies when it makes another adapter: the heads that are trained whole."""
    copied = [module for module in live.modules() if isinstance(module, ModulesToSaveWrapper)]
    return {p for p in live.parameters() if p.requires_grad} | {p for module in copied for p in module.parameters()}


def _weights_of(base: nn.Module) -> dict[str, int]:
    """How many frozen weights lie in this process, and how many there are."""
    parts = [p for p in base.parameters() if isinstance(p, DTensor)]
    return {"weights_here": sum(p.to_local().numel() for p in parts), "of": sum(p.numel() for p in parts)}


def _keep_in_step(units: list[Any], group: Group, *, reshards: bool) -> None:
    """Before every forward pass all processes agree to make one; who has none to make gathers along with the others."""
    root, below = units[0], units[1:]
    order: list[Any] = []  # in which a pass gathers, as the last one did

    def begin() -> None:
        if order:
            # FSDP forgets a pass after its backward, which in an evaluation never comes; nothing is gathered then.
            root.reset_iter_state()

    def before_pass(*_: Any) -> None:
        group.agree_to_pass()
        begin()
        order[:] = [root]

    def accompany() -> None:
        begin()
        for unit in order:
            unit.unshard()
            if reshards:  # else it stays gathered, as it does in the processes that compute
                unit.reshard()

    root.register_forward_pre_hook(before_pass, prepend=True)
    for unit in below:
        unit.register_forward_pre_hook(lambda module, _: order.append(module), prepend=True)
    group.accompany = accompany
