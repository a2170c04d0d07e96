"""The choice of a GPU, and the settings of torch that depend on it. Nothing here changes how a CPU computes.

`raflora.worker.device.hardware` makes the decisions; this module collects their inputs and applies them.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import structlog
import torch

from raflora.common.system.resource_limits import container_free_bytes
from raflora.worker.device.hardware import (
    DRIVER_RESERVE_BYTES,
    OLDER_GPU_ADVICE,
    UNTESTED_KINDS,
    available_bytes_in,
    has_flash_attention,
    has_gpu_device,
    shared_memory_limit,
)

MEMINFO = Path("/proc/meminfo")
WSL_GPU = Path("/dev/dxg")

log = structlog.get_logger()


def automatic_kind() -> str:
    """Return the device type that "auto" stands for: cuda or cpu. The untested types must be set explicitly."""
    return "cuda" if torch.cuda.is_available() else "cpu"


def finds_gpu() -> bool:
    """Return whether torch finds a GPU of any type, including those that "auto" does not choose."""
    return torch.cuda.is_available() or torch.accelerator.is_available()


def num_devices(kind: str) -> int:
    """Return the number of devices of this type that torch counts."""
    return int(torch.get_device_module(kind).device_count())


def warn_about_device(wanted: str, device: torch.device) -> None:
    """Warn of an untested type of GPU, and of a GPU that "auto" cannot use."""
    if device.type in UNTESTED_KINDS:
        log.warning("this type of GPU is untested", device=str(device), check="raflora doctor --self-test")
    elif wanted == "auto" and device.type == "cpu" and has_gpu_device():
        log.warning(
            "this machine has a GPU that torch cannot use, so training runs on the CPU",
            torch=str(torch.__version__),
            advice=f"`raflora doctor --self-test` names the build to install; {OLDER_GPU_ADVICE}",
        )


def emulates_bfloat16(device: torch.device) -> bool:
    """Return whether the device emulates bfloat16, which is many times slower than other dtypes.

    This applies to GPUs before Ampere (T4, RTX 20) and to CPUs without bfloat16 instructions.
    """
    if device.type == "cuda":
        return not torch.cuda.is_bf16_supported(including_emulation=False)
    if device.type == "xpu":
        return not getattr(torch.xpu.get_device_properties(device), "has_bfloat16_conversions", True)
    if device.type == "mps":
        return not torch.backends.mps.is_macos_or_newer(14, 0)
    has_kernels = getattr(torch.ops.mkldnn, "_is_mkldnn_bf16_supported", None)
    # With plain AVX-512, torch has kernels too, but they convert every value to float32.
    converts = torch.cpu._is_avx512_supported() and not torch.cpu._is_avx512_bf16_supported()
    return device.type == "cpu" and (converts or not (has_kernels and has_kernels()))


def shares_memory(device: torch.device) -> bool:
    """Return whether the device computes in the host's memory, as a CPU, a Jetson and Apple's GPUs do."""
    if device.type in ("cpu", "mps"):
        return True
    return bool(getattr(torch.get_device_module(device).get_device_properties(device), "is_integrated", False))


def limit_memory(device: torch.device) -> None:
    """Make torch raise an out-of-memory error on GPUs whose driver would not.

    An integrated GPU (Jetson, DGX Spark) allocates host memory until the kernel kills the process, and WSL2 spills to
    host memory, which is slow. The limit follows the memory that is free now, so call this before each piece of work.
    """
    if (limit := usable_bytes(device)) is not None:
        total = torch.cuda.get_device_properties(device).total_memory
        torch.cuda.set_per_process_memory_fraction(min(1.0, limit / total), device)


def usable_bytes(device: torch.device) -> int | None:
    """Return what `limit_memory` would let torch hold now, or None if it sets no limit on this device."""
    if device.type != "cuda":
        return None
    reserved = torch.cuda.memory_reserved(device)
    if shares_memory(device) and (available := available_bytes_in(MEMINFO.read_text("ascii"))):
        in_container = container_free_bytes()
        available = available if in_container is None else min(available, in_container)
        return shared_memory_limit(available_bytes=available, reserved_bytes=reserved)
    if WSL_GPU.exists():
        return reserved + max(0, torch.cuda.mem_get_info(device)[0] - DRIVER_RESERVE_BYTES)
    return None


@contextmanager
def tensor_cores(device: torch.device) -> Iterator[None]:
    """Let a CUDA device multiply float32 matrices in TF32 within the context.

    It is not set for the whole process, because DP-SGD's norms and the checks at loading need full precision.
    """
    if device.type != "cuda":
        yield
        return
    before = torch.get_float32_matmul_precision()
    torch.set_float32_matmul_precision("high")
    try:
        yield
    finally:
        torch.set_float32_matmul_precision(before)


def avoid_attention_plans() -> None:
    """Keep torch from choosing cuDNN's attention, as it does on an H100 or a B200.

    cuDNN builds a plan for every new shape, and nearly every micro-batch has its own length.
    """
    torch.backends.cuda.enable_cudnn_sdp(False)


@cache
def avoid_quadratic_attention() -> None:
    """Make transformers repeat grouped keys and values on CUDA devices where flash attention cannot run.

    There, only the kernel that stores all tokens x tokens scores accepts grouped heads. transformers' own decision is
    wrapped, because models look for the name "sdpa" and would treat a newly registered attention differently.
    """
    from transformers.integrations import sdpa_attention  # noqa: PLC0415 - slow, and not needed to choose a device

    uses_groups = sdpa_attention.use_gqa_in_sdpa

    def with_flash_only(attention_mask: Any, key: torch.Tensor, *others: Any, **named: Any) -> bool:
        if key.device.type == "cuda":
            capability = torch.cuda.get_device_capability(key.device)
            if not has_flash_attention(capability, is_half_precision=key.dtype != torch.float32):
                return False
        return uses_groups(attention_mask, key, *others, **named)

    sdpa_attention.use_gqa_in_sdpa = with_flash_only
