"""The parts of torch.cuda that stand_in.cpp does not implement itself.

STAND_IN_GPUS="16000,8000" defines two GPUs with that many MiB; CUDA_VISIBLE_DEVICES selects among them as usual.
Processes that name the same file in STAND_IN_MEMORY share the GPUs and compete for their memory.
"""

import os
from types import SimpleNamespace
from typing import Any

import stand_in_gpu as gpu  # the compiled part, beside this file
import torch


def visible() -> list[tuple[int, int]]:
    """Return the index and bytes of each visible GPU. As in CUDA, the list ends at the first invalid index."""
    sizes = [int(size) << 20 for size in os.environ["STAND_IN_GPUS"].split(",") if size]
    chosen = os.environ.get("CUDA_VISIBLE_DEVICES")
    if chosen is None:
        return list(enumerate(sizes))
    found = []
    for number in map(str.strip, chosen.split(",")):
        if not number.isdigit() or int(number) >= len(sizes):
            break
        found.append((int(number), sizes[int(number)]))
    return found


GPUS = visible()


def install() -> None:
    """Replace torch's CUDA functions."""
    gpu.begin([size for _, size in GPUS], [number for number, _ in GPUS])
    for owner, answers in (
        (torch.cuda, {**_devices(), **_memory(), **_seeds(), **_streams()}),
        (torch.cuda.memory, {name: _memory()[name] for name in ("empty_cache", "mem_get_info")}),
        (torch._C, _internals()),
    ):
        for name, answer in answers.items():
            setattr(owner, name, answer)
    torch.version.cuda = "12.8"
    torch.backends.cuda.is_built = lambda: True
    torch.Tensor.record_stream = lambda *_: None
    resize = torch.UntypedStorage.resize_
    torch.UntypedStorage.resize_ = lambda self, size: self if self.device.type == "cuda" else resize(self, size)
    _install_products()


def _begin() -> None:
    if not GPUS:
        raise RuntimeError("No CUDA GPUs are available")
    gpu.init()


def _index_of(device: Any = None) -> int:
    if isinstance(device, int) and device >= 0:
        index = device
    else:
        named = torch.device("cuda" if device is None or isinstance(device, int) else device)
        if named.type != "cuda":
            raise ValueError(f"Expected a cuda device, but got: {named}")
        index = gpu.get() if named.index is None else named.index
    if index >= len(GPUS):
        raise RuntimeError("CUDA error: invalid device ordinal")
    return index


def _set_device(device: Any) -> None:
    _begin()
    gpu.set(_index_of(device))


class _Chosen:
    """torch.cuda.device"""

    def __init__(self, device: Any) -> None:
        self.idx = _index_of(device)

    def __enter__(self) -> None:
        self.before = gpu.get()
        gpu.set(self.idx)

    def __exit__(self, *_: object) -> None:
        gpu.set(self.before)


def _properties_of(device: Any = None) -> SimpleNamespace:
    _begin()
    number, size = GPUS[_index_of(device)]
    capability = {"major": 8, "minor": 0, "multi_processor_count": 8, "warp_size": 32, "gcnArchName": ""}
    sizes = {"max_threads_per_multi_processor": 2048, "regs_per_multiprocessor": 1 << 16}
    shared = {"shared_memory_per_multiprocessor": 1 << 16}
    return SimpleNamespace(
        name=f"Stand-in GPU {number}", total_memory=size, uuid=f"uuid-{number}", **capability, **sizes, **shared
    )


def _devices() -> dict[str, Any]:
    return {
        "is_available": lambda: bool(GPUS),
        "device_count": lambda: len(GPUS),
        "_device_count_nvml": lambda: len(GPUS),
        "_is_compiled": lambda: True,
        "_lazy_init": _begin,
        "init": _begin,
        "is_initialized": gpu.is_init,
        "current_device": lambda: (_begin(), gpu.get())[1],
        "set_device": _set_device,
        "device": _Chosen,
        "device_of": lambda tensor: _Chosen(tensor.get_device() if tensor.is_cuda else None),
        "get_device_properties": _properties_of,
        "get_device_name": lambda device=None: _properties_of(device).name,
        "get_device_capability": lambda *_, **__: (8, 0),
        "is_bf16_supported": lambda *_, **__: True,
    }


def _mem_get_info(device: Any = None) -> tuple[int, int]:
    _begin()
    total, _, reserved, _, elsewhere = gpu.memory(_index_of(device))
    return total - elsewhere - reserved, total


def _memory() -> dict[str, Any]:
    return {
        "mem_get_info": _mem_get_info,
        "empty_cache": lambda: gpu.empty_cache() if gpu.is_init() else None,
        "memory_allocated": lambda device=None: gpu.memory(_index_of(device))[1],
        "memory_reserved": lambda device=None: gpu.memory(_index_of(device))[2],
        "max_memory_allocated": lambda device=None: gpu.memory(_index_of(device))[3],
        "max_memory_reserved": lambda device=None: gpu.memory(_index_of(device))[3],
        "reset_peak_memory_stats": lambda device=None: gpu.reset_peak(_index_of(device)),
        "ipc_collect": lambda: None,
    }


def _seeds() -> dict[str, Any]:
    """The CPU's generator is the only one."""
    ignored = ("manual_seed", "manual_seed_all", "set_rng_state", "set_rng_state_all")
    return {
        **dict.fromkeys(ignored, lambda *_, **__: None),
        "get_rng_state": lambda *_: torch.get_rng_state(),
        "get_rng_state_all": list,
    }


class _Event:
    """An event that is always complete, because all work is synchronous."""

    def __init__(self, *_: Any, **__: Any) -> None:
        self.record = self.wait = self.synchronize = lambda *_: None
        self.query = lambda: True
        self.elapsed_time = lambda _: 1.0


class _Stream:
    def __init__(self, device: Any = None, *_: Any, **__: Any) -> None:
        self.device = torch.device("cuda", _index_of(device))
        self.device_index = self.device.index
        self.device_type = 1
        self.cuda_stream = self.stream_id = 0
        self.wait_stream = self.wait_event = self.synchronize = lambda *_: None
        self.query = lambda: True
        self.record_event = lambda event=None: event or _Event()


class _OnStream:
    """torch.cuda.stream"""

    def __init__(self, _: Any) -> None:
        pass

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        pass


def _streams() -> dict[str, Any]:
    return {
        "Stream": _Stream,
        "Event": _Event,
        "stream": _OnStream,
        "current_stream": _Stream,
        "default_stream": _Stream,
        "is_current_stream_capturing": lambda: False,
        "synchronize": lambda device=None: _index_of(device) and None,
    }


def _internals() -> dict[str, Any]:
    def exchange(index: int) -> int:
        before = gpu.get()
        if index >= 0:
            gpu.set(index)
        return before

    return {
        "_cuda_getCurrentRawStream": lambda _: 0,
        "_cuda_getDevice": gpu.get,
        "_cuda_setDevice": gpu.set,
        "_cuda_getDeviceCount": lambda: len(GPUS),
        "_cuda_exchangeDevice": exchange,
        "_cuda_maybeExchangeDevice": exchange,
        "_cuda_isInBadFork": lambda: False,
    }


def _install_products() -> None:
    """Install half-precision matrix products with full-precision output, for which only CUDA has kernels."""

    def addmm(added: Any, left: Any, right: Any, dtype: Any, *, beta: float = 1, alpha: float = 1) -> Any:
        return beta * added.to(dtype) + alpha * (left.to(dtype) @ right.to(dtype))

    def addmm_out(added: Any, left: Any, right: Any, dtype: Any, *, beta: float = 1, alpha: float = 1, out: Any) -> Any:
        return out.copy_(addmm(added, left, right, dtype, beta=beta, alpha=alpha))

    def product(left: Any, right: Any, dtype: Any) -> Any:
        return left.to(dtype) @ right.to(dtype)

    library = torch.library.Library("aten", "IMPL")
    for name, kernel in {
        "addmm.dtype": addmm,
        "addmm.dtype_out": addmm_out,
        "mm.dtype": product,
        "bmm.dtype": product,
    }.items():
        library.impl(name, kernel, "CUDA")
    _KEPT.append(library)  # the kernels are unregistered if the library is collected


_KEPT: list[Any] = []
