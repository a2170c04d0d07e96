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
import sys
from collections.abc import Iterator
from contextlib import contextmanager

_MIB = 1 << 20
# Constants from glibc's <malloc.h>. The first value is the largest that glibc accepts.
_OPTIONS = (
    (-3, 32 * _MIB),  # M_MMAP_THRESHOLD: smaller buffers come from the heap and stay mapped when freed
    (-1, 64 * _MIB),  # M_TRIM_THRESHOLD: free memory kept at the top of the heap for the next message
    (-2, 4 * _MIB),  # M_TOP_PAD: the step by which the heap grows
    (-8, 1),  # M_ARENA_MAX: one heap, because buffers cross threads and per-thread heaps would retain freed memory
)


def keep_memory_flat() -> bool:
    """Tune the allocator for passing large messages between threads, and return whether that succeeded."""
    if not sys.platform.startswith("linux"):
        return False
    library = ctypes.CDLL(None)
    if not hasattr(library, "gnu_get_libc_version"):  # musl's allocator is not configurable
        return False
    return all([library.mallopt(option, value) == 1 for option, value in _OPTIONS])


def freeze_imports() -> None:
    """Exclude all existing objects from garbage collection for good. Call this after all imports.

    Otherwise every full collection traverses all modules and functions, and blocks the event loop while it does.
    """
    gc.collect()
    gc.freeze()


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
