"""Installs the stand-in GPU when torch is imported, in every process that has this folder on its PYTHONPATH.

gloo replaces NCCL, and bitsandbytes uses plain torch, as it does without a GPU.
"""

import ctypes
import importlib.abc
import importlib.machinery
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
Execute = Callable[[Any, Any], None]  # a module's own loader, and the module


class _Loader(importlib.abc.Loader):
    def __init__(self, loader: Any, execute: Execute) -> None:
        self._loader = loader
        self._execute = execute

    def create_module(self, spec: Any) -> Any:
        return self._loader.create_module(spec)

    def exec_module(self, module: Any) -> None:
        self._execute(self._loader, module)


class _Finder(importlib.abc.MetaPathFinder):
    """Finds one module and lets it be executed in another way. A library may look for it long before its import."""

    def __init__(self, name: str, execute: Execute, before: Callable[[Any], None] = lambda _: None) -> None:
        self._name = name
        self._execute = execute
        self._before = before

    def find_spec(self, name: str, path: Any = None, _: Any = None) -> Any:
        if name != self._name:
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        if spec is not None:
            self._before(spec)
            spec.loader = _Loader(spec.loader, self._execute)
        return spec


def _load_libraries(spec: Any) -> None:
    """Load the library that registers itself as CUDA before torch looks for it."""
    for name in ("libc10.so", "libtorch_cpu.so", "libtorch.so", "libtorch_python.so"):
        ctypes.CDLL(str(Path(spec.origin).parent / "lib" / name), ctypes.RTLD_GLOBAL)
    ctypes.CDLL(str(HERE / "stand_in_gpu.so"))


def _torch(loader: Any, module: Any) -> None:
    loader.exec_module(module)
    import stand_in_cuda  # noqa: PLC0415 - it imports torch

    stand_in_cuda.install()


def _distributed(loader: Any, module: Any) -> None:
    loader.exec_module(module)
    begin = module.init_process_group
    module.init_process_group = lambda backend=None, **given: begin(
        backend=backend and backend.replace("nccl", "gloo"), **given
    )


def _bitsandbytes(loader: Any, module: Any) -> None:
    import torch  # noqa: PLC0415 - imported only when needed

    seen = torch.cuda.is_available
    version = torch.version.cuda
    torch.cuda.is_available = lambda: False
    torch.version.cuda = None
    try:
        loader.exec_module(module)
    finally:
        torch.cuda.is_available = seen
        torch.version.cuda = version


if os.environ.get("STAND_IN_GPUS"):
    sys.meta_path[:0] = [
        _Finder("torch", _torch, _load_libraries),
        _Finder("torch.distributed", _distributed),
        _Finder("bitsandbytes", _bitsandbytes),
    ]
