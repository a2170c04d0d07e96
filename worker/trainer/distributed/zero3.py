"""Sharding of the frozen base model with DeepSpeed ZeRO-3, as an alternative to PyTorch's `fully_shard`.

Only DeepSpeedZeRoOffload is used: the optimizer-independent part of stage 3 that partitions, offloads and gathers
weights. It is configured from the site's DeepSpeed file. DeepSpeed's engine, launcher and optimizers are not used, so
the libraries still see a single process, and gradients are summed as in group_training.py. DeepSpeed keeps the model in
global variables and replaces torch's linear function, so a trainer process loads only one model in its lifetime.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from pydantic import ValidationError
from torch import nn

from raflora.common.settings import deepspeed_environment
from raflora.common.validation import format_errors
from raflora.worker.distributed.options import Zero3
from raflora.worker.trainer.distributed.group import Group
from raflora.worker.trainer.distributed.shard_units import parameters_of_head
from raflora.worker.trainer.tasks.task import ModelError

_AUTO = "auto"
_SHARED_MEMORY = "deepspeed_shm_comm"


def shard_with_deepspeed(
    base: Any, kept: Collection[nn.Parameter], device: torch.device, how: Zero3, group: Group
) -> dict[str, Any]:
    """Shard all base model weights except `kept`, and return a summary for the log. Raises ModelError."""
    environment = partial(deepspeed_environment, device.type, device.index or 0)
    with environment(), _detached(base, kept):
        config = {"train_micro_batch_size_per_gpu": 1, "zero_optimization": _resolved(how, base), "aio": dict(how.aio)}
        try:
            offload = _offload(base, config, device)
        except ImportError as error:
            raise ModelError(f'stage 3 needs DeepSpeed ({error}): pip install "raflora[deepspeed]"') from None
        except ValidationError as error:  # from DeepSpeed's own validation of the section
            from deepspeed.runtime.zero.config import DeepSpeedZeroConfig  # noqa: PLC0415 # already imported by now

            raise ModelError(format_errors(error, f"{how.file}: zero_optimization", DeepSpeedZeroConfig)) from None
        except (ValueError, AssertionError) as error:
            raise ModelError(f"{how.file}: DeepSpeed refuses zero_optimization: {error}") from None
    coordinator = offload.get_param_coordinator()
    coordinator.reset_step = environment()(coordinator.reset_step)  # reads the environment at the start of each pass
    _keep_in_step(base, offload, group)
    parts = [p for p in base.parameters() if hasattr(p, "ds_numel")]
    return {
        "by": "DeepSpeed",
        "weights_here": sum(p.ds_tensor.ds_numel for p in parts),
        "of": sum(p.ds_numel for p in parts),
    }


def _resolved(how: Zero3, base: Any) -> dict[str, Any]:
    """Return the site's stage 3 options, with "auto" resolved as in transformers or left to DeepSpeed's default."""
    given = {key: value for key, value in how.zero_optimization.items() if value != _AUTO}
    hidden = getattr(base.config, "hidden_size", None)
    if hidden is not None:
        by_size = {
            "stage3_prefetch_bucket_size": int(0.9 * hidden * hidden),
            "stage3_param_persistence_threshold": 10 * hidden,
        }
        given |= {key: value for key, value in by_size.items() if how.zero_optimization.get(key) == _AUTO}
    return {**given, "stage": 3}


def _offload(base: nn.Module, config: dict[str, Any], device: torch.device) -> Any:
    import deepspeed  # noqa: PLC0415 # an optional dependency that takes seconds to import
    from deepspeed.runtime.config import DeepSpeedConfig  # noqa: PLC0415
    from deepspeed.runtime.zero.parameter_offload import DeepSpeedZeRoOffload  # noqa: PLC0415

    kind = deepspeed.accelerator.get_accelerator().device_name()
    if kind != device.type:
        raise ModelError(f"DeepSpeed runs on {kind} here, but this process on {device.type}; set DS_ACCELERATOR")
    if device.type == "cpu":
        # On CPUs, DeepSpeed would use the local compiler to build an all-reduce kernel that is not needed here.
        deepspeed.ops.__compatible_ops__[_SHARED_MEMORY] = False
    deepspeed.comm.init_distributed(dist_init_required=False, verbose=False)  # reuses the existing process group
    zero = DeepSpeedConfig(config).zero_config
    offload = DeepSpeedZeRoOffload(
        base,
        timers=None,
        ds_config=config,
        overlap_comm=bool(zero.overlap_comm),
        prefetch_bucket_size=zero.prefetch_bucket_size,
        max_reuse_distance=zero.max_reuse_distance,
        max_live_parameters=zero.max_live_parameters,
        param_persistence_threshold=zero.param_persistence_threshold,
        model_persistence_threshold=zero.model_persistence_threshold,
        offload_param_config=zero.offload_param,
        zero_quantized_weights=zero.zero_quantized_weights,
        zero_quantized_nontrainable_weights=zero.zero_quantized_nontrainable_weights,
        zero_module_granularity_threshold=zero.module_granularity_threshold,
        log_trace_cache_warnings=zero.log_trace_cache_warnings,
    )
    for parameter in parameters_of_head(base):
        deepspeed.zero.register_external_parameter(base, parameter)
    return offload


@contextmanager
def _detached(base: nn.Module, kept: Collection[nn.Parameter]) -> Iterator[None]:
    """Detach the modules that contain only `kept` parameters within the context, so that DeepSpeed skips them.

    DeepSpeed hooks into every module that it finds and shards all of that module's parameters.
    """
    inside = {id(parameter) for parameter in kept}
    places = [
        (parent, name, child)
        for parent in base.modules()
        for name, child in parent.named_children()
        if any(True for _ in child.parameters()) and all(id(p) in inside for p in child.parameters())
    ]
    for parent, name, _ in places:
        parent._modules[name] = None  # keeps the module's position among its siblings
    try:
        strays = [name for name, parameter in base.named_parameters() if id(parameter) in inside]
        if strays:
            raise ModelError(f"DeepSpeed cannot shard a layer whose weights are only partly trained: {strays[:3]}")
        yield
    finally:
        for parent, name, child in places:
            parent._modules[name] = child


def _keep_in_step(base: nn.Module, offload: Any, group: Group) -> None:
    """Synchronize before every forward pass, so that a process without a batch still takes part in the all-gathers.

    DeepSpeed tracks the module order across passes, so such a process must replay the same DeepSpeed hooks.
    """
    from deepspeed.runtime.zero.parameter_offload import FWD_MODULE_STACK  # noqa: PLC0415

    order: list[tuple[Callable[[nn.Module], None], nn.Module]] = []  # the hook calls of the last pass

    def noted(step: Callable[[nn.Module], None]) -> Callable[[nn.Module], None]:
        def noting(module: nn.Module) -> None:
            order.append((step, module))
            step(module)

        return noting

    offload.pre_sub_module_forward_function = noted(offload.pre_sub_module_forward_function)
    offload.post_sub_module_forward_function = noted(offload.post_sub_module_forward_function)

    def before_pass(*_: Any) -> None:
        group.agree_to_pass()
        offload.release_backward_leftovers()
        order.clear()

    def accompany() -> None:
        offload.release_backward_leftovers()
        depth = len(FWD_MODULE_STACK)
        if order:
            offload.get_param_coordinator().reset_step()
        for step, module in order:
            step(module)
        del FWD_MODULE_STACK[depth:]

    base.register_forward_pre_hook(before_pass, prepend=True)
    group.accompany = accompany
