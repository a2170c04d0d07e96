"""Tuning of the C memory allocator and Python's garbage collector.

gRPC allocates and frees a buffer for every message. By default, glibc returns buffers of a few hundred kilobytes to
the kernel immediately and faults them in again for the next message, which costs several times the CPU of the transfer
itself. It also keeps one heap per thread, so memory use grows with what many threads have freed. Allocators other than
glibc's are left unchanged.

Only a program's entry point may call these functions; they never run on import. Processes that the program starts are
not affected.
"""

import ctypes
import gc
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

_MIB = 1 << 20
# Constants from glibc's <malloc.h>.
_MMAP_THRESHOLD = -3  # smaller buffers come from the heap and stay mapped when freed
_TRIM_THRESHOLD = -1  # free memory that is kept at the top of the heap
_TOP_PAD = -2  # the step by which the heap grows
_ARENA_MAX = -8  # the number of heaps
_LARGEST_HEAP_BUFFER = 32 * _MIB  # that glibc accepts


def keep_memory_flat() -> bool:
    """Tune the allocator for passing large messages between threads, and return whether that succeeded."""
    # Buffers cross threads, and per-thread heaps would retain freed memory.
    return _tune({_MMAP_THRESHOLD: _LARGEST_HEAP_BUFFER, _TRIM_THRESHOLD: 64 * _MIB, _TOP_PAD: 4 * _MIB, _ARENA_MAX: 1})


def keep_freed_tensors() -> None:
    """Tune the allocator for a trainer, which would otherwise fault in the pages of every tile of logits anew."""
    _tune({_MMAP_THRESHOLD: _LARGEST_HEAP_BUFFER, _TRIM_THRESHOLD: 256 * _MIB})


def freeze_imports() -> None:
    """Exclude all existing objects from garbage collection for good. Call this after all imports.

    Otherwise every full collection traverses all modules and functions, and blocks the event loop while it does.
    """
    gc.collect()
    gc.freeze()


def skip_final_collection() -> None:
    """Keep Python from scanning the libraries' objects for a second before it exits. Register this with `atexit`.

    Triton, which comes with PyPI's torch, would then report its uncollected objects as leaks, so stderr ends here.
    """
    gc.freeze()
    if "triton" in sys.modules:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)


@contextmanager
def paused_collection() -> Iterator[None]:
    """Collect no garbage within the context. Importing torch and transformers would scan their objects many times."""
    gc.disable()
    try:
        yield
    finally:
        if not gc.get_freeze_count():  # this moves the new objects to the oldest generation, without a scan
            gc.freeze()
            gc.unfreeze()
        gc.enable()


def _tune(options: Mapping[int, int]) -> bool:
    if not sys.platform.startswith("linux"):
        return False
    library = ctypes.CDLL(None)
    if not hasattr(library, "gnu_get_libc_version"):  # musl's allocator is not configurable
        return False
    return all([library.mallopt(option, value) == 1 for option, value in options.items()])
