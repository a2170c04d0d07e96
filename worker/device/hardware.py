"""Decisions about GPUs: whether there is one, its precision and memory limit, and the torch build that it needs.

This module never imports torch. The facts about devices come from torch's source and the vendors' documents.
"""

import re
from dataclasses import dataclass
from pathlib import Path

Capability = tuple[int, int]  # NVIDIA's compute capability, such as (7, 5) for a T4

UNTESTED_KINDS = ("mps", "xpu")  # Apple's and Intel's GPUs
HOST_RESERVE_BYTES = 3 << 29  # left to the trainer's heap and its cache of decoded images
DRIVER_RESERVE_BYTES = 1 << 28  # left to the kernels and workspaces that the driver loads later
_GPU_DEVICES = ("/dev/nvidiactl", "/dev/nvmap", "/dev/kfd", "/dev/dxg")  # NVIDIA, Jetson, AMD, WSL
_AMPERE: Capability = (8, 0)
TORCH_VERSION = "2.16.0"
CUDA_12_TORCH_VERSION = "2.14.1"  # the last release with a build for CUDA 12.6
_CUDA_12 = "cu126"
_CUDA_13 = "cu132"
# From PYTORCH_RELEASES_CODE_CC in torch/cuda/__init__.py.
_OLDEST_IN_CUDA_12 = (5, 0)
_OLDEST_IN_CUDA_13 = (7, 5)
_NEEDS_CUDA_13 = (10, 0)
_DRIVER_OF_CUDA_12 = 525
_DRIVER_OF_CUDA_13 = 580
_FIRST_L4T_OF_JETPACK_7 = 38


@dataclass(frozen=True)
class GpuSystem:
    """What the operating system knows about a GPU, without torch."""

    capability: Capability | None = None
    driver: int = 0  # the major version of NVIDIA's driver; 0: unknown
    l4t: int = 0  # the major release of a Jetson's Linux; 0: not a Jetson
    is_amd: bool = False


def install_command(build: str) -> str:
    """Return the command that installs the tested torch in a build such as "xpu"."""
    version = CUDA_12_TORCH_VERSION if build == _CUDA_12 else TORCH_VERSION
    return f"pip install --force-reinstall torch=={version} --index-url https://download.pytorch.org/whl/{build}"


OLDER_GPU_ADVICE = (
    f"for an NVIDIA GPU before the RTX 20 series, or a driver before {_DRIVER_OF_CUDA_13}: {install_command(_CUDA_12)}"
)


def install_advice(system: GpuSystem) -> str:
    """Return what to install so that torch computes on this GPU."""
    if system.l4t:
        if system.l4t >= _FIRST_L4T_OF_JETPACK_7:
            return install_command(_CUDA_13)
        return (
            f"this Jetson runs L4T R{system.l4t} (JetPack 6 or older), for which there is no torch with GPU support "
            "for Python 3.14; an Orin needs JetPack 7.2, and Xavier, TX2 and the first Nano are not supported"
        )
    if system.is_amd:
        return "install the ROCm build of torch: https://pytorch.org/get-started gives its --index-url"
    if system.capability is None and not system.driver:
        return f"install the build of torch for this GPU (`raflora docs devices`); {OLDER_GPU_ADVICE}"
    capability = system.capability or _OLDEST_IN_CUDA_13
    if capability < _OLDEST_IN_CUDA_12:
        return 'no build of torch supports this GPU; set model.device = "cpu"'
    has_old_driver = 0 < system.driver < _DRIVER_OF_CUDA_13
    is_cuda_12 = capability < _OLDEST_IN_CUDA_13 or (has_old_driver and capability < _NEEDS_CUDA_13)
    build, driver = (_CUDA_12, _DRIVER_OF_CUDA_12) if is_cuda_12 else (_CUDA_13, _DRIVER_OF_CUDA_13)
    upgrade = f"upgrade the NVIDIA driver to {driver} or newer, then: " if 0 < system.driver < driver else ""
    return f"{upgrade}{install_command(build)}"


def l4t_release(text: str) -> int:
    """Return the major release in the text of /etc/nv_tegra_release, or 0."""
    found = re.match(r"# R(\d+) ", text)
    return int(found[1]) if found else 0


def automatic_dtype(stored: str, *, has_bfloat16: bool, is_private: bool) -> str:
    """Return the dtype in which a GPU computes with weights of the dtype `stored`, if the site did not choose one."""
    dtype = "float16" if stored == "bfloat16" and not has_bfloat16 else stored
    # DP-SGD has no loss scaling, so float16 would round a single example's gradient to zero.
    return "float32" if dtype == "float16" and is_private else dtype


def has_flash_attention(capability: Capability, *, is_half_precision: bool) -> bool:
    """Return whether torch's flash attention can run on a CUDA device."""
    return is_half_precision and capability >= _AMPERE


def shared_memory_limit(*, available_bytes: int, reserved_bytes: int) -> int:
    """Return how much torch may hold on a GPU that uses the host's memory. `reserved_bytes` is what it holds now."""
    usable = available_bytes + reserved_bytes
    return max(usable - HOST_RESERVE_BYTES, usable // 2)


def available_bytes_in(meminfo: str) -> int:
    """Return MemAvailable from the text of /proc/meminfo, or 0."""
    found = re.search(r"^MemAvailable:\s+(\d+) kB", meminfo, re.MULTILINE)
    return int(found[1]) << 10 if found else 0


def has_gpu_device() -> bool:
    """Return whether the system has a GPU device file. Only torch can tell whether the GPU is usable."""
    return any(Path(device).exists() for device in _GPU_DEVICES)
