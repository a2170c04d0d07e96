"""Out-of-memory handling: retry with a smaller micro-batch, or raise an error that says what to change.

Gradient accumulation keeps the batch size that the federation requested. This module does not import torch, so the
trainer can answer before torch is loaded. Error messages contain no file names, because they leave the site.
"""

import gc
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

import structlog

from raflora.common.errors import RafloraError
from raflora.common.system.resource_limits import container_free_bytes, within_container_limit

_GIB = 1 << 30
# Substrings of the plain RuntimeErrors with which torch, Triton and the CUDA libraries report a lack of memory.
_OUT_OF_MEMORY_TEXTS = (
    "DefaultCPUAllocator",
    "std::bad_alloc",
    "Cannot allocate memory",  # a file could not be mapped
    "out of memory",
    "CUBLAS_STATUS_ALLOC_FAILED",
    "CUBLAS_STATUS_NOT_INITIALIZED",  # cuBLAS could not allocate its workspace
    "CUDNN_STATUS_ALLOC_FAILED",
    "NVML_SUCCESS == r",  # on Jetsons and MIG slices, torch's allocator fails while it writes its own message
    "Invalid buffer size",  # a tensor larger than an Apple GPU allows
)

log = structlog.get_logger()


class OutOfMemory(RafloraError):
    """The model, or a micro-batch of one example, does not fit in memory. The message says what to change."""

    reason = "out_of_memory"


class MicroBatch:
    """The micro-batch size, which starts at the full batch and is at least halved whenever memory runs out.

    A size that has failed is never tried again, because it would also fail in the next round.
    """

    def __init__(self, at_most: int | None = None, *, halvings: int = 0) -> None:
        """`halvings` is the number of earlier trainers that were killed, each of which halves the first size."""
        self.at_most = at_most  # None: the whole batch
        self._halvings = halvings

    def fit[Result](
        self, work: Callable[[int], Result], *, batch_size: int, doing: str, device: str
    ) -> tuple[Result, int]:
        """Return the result of `work(size)` and the size that fit, a divisor of `batch_size`. Raises OutOfMemory.

        `doing` describes the work and its rank, as in "training at LoRA rank 8". `work` may be called several times and
        must start from the beginning each time.
        """
        if self._halvings:
            self.at_most = max(1, min(batch_size, self.at_most or batch_size) >> self._halvings)
            self._halvings = 0
        earlier = self.at_most
        size = largest_divisor(batch_size, at_most=earlier or batch_size)
        while True:
            try:
                with failing_in_time(device):
                    return work(size), size
            except Exception as error:
                if not is_out_of_memory(error):
                    raise
                summary = f"{type(error).__name__}: {error}".partition("\n")[0]
            # Free memory outside the except block: the exception's frames keep the tensors alive.
            free_memory()
            if size == 1:
                self.at_most = earlier  # the failures say nothing about other work, such as a lower rank
                raise OutOfMemory(_out_of_memory_message(doing, device))
            smaller = largest_divisor(batch_size, at_most=size // 2)
            log.warning(
                "out of memory; again with fewer examples at once",
                doing=doing,
                micro_batch=smaller,
                before=size,
                batch_size=batch_size,
                error=summary,
            )
            self.at_most = size = smaller


def load_within_memory[Result](load: Callable[[], Result], *, lora_rank: int, device: str) -> Result:
    """Return the result of `load`. Raises OutOfMemory if the model with LoRA of this rank does not fit in memory."""
    try:
        return load()
    except Exception as error:
        if not is_out_of_memory(error):
            raise
        print(f"{type(error).__name__}: {error}".partition("\n")[0], file=sys.stderr)
    free_memory()
    raise OutOfMemory(
        f"the base model with LoRA of rank {lora_rank} does not fit into the memory of {device}{_memory_of(device)}; "
        'set model.quantization = "4bit", model.dtype = "auto", or a smaller rank, '
        "or stop other processes that use this memory; `raflora probe` measures what fits, also with offloading"
    )


def failing_in_time(device: str, mapped_bytes: int = 0) -> AbstractContextManager[None]:
    """Make a CPU run out of memory with an error within the context, before its container is killed.

    A GPU's driver maps address space that takes no memory, so its process is not limited.
    """
    return within_container_limit(mapped_bytes) if device == "cpu" else nullcontext()


def largest_divisor(number: int, *, at_most: int) -> int:
    """Return the largest divisor of `number` that is at most `at_most`. Both must be at least 1."""
    return next(part for part in range(min(number, at_most), 0, -1) if number % part == 0)


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether the error means that the device or the host ran out of memory."""
    if isinstance(error, MemoryError):
        return True
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(error, torch.OutOfMemoryError):
        return True
    return isinstance(error, RuntimeError) and any(sign in str(error) for sign in _OUT_OF_MEMORY_TEXTS)


def free_memory() -> None:
    """Release unreferenced memory. Call this outside any except block, whose exception keeps frames alive."""
    gc.collect()
    torch = sys.modules.get("torch")
    if torch is None:
        return
    for backend in (torch.cuda, torch.xpu):
        if backend.is_initialized():
            backend.empty_cache()
    if torch.backends.mps.is_available():
        torch.mps.empty_cache()


def _out_of_memory_message(doing: str, device: str) -> str:
    return (
        f"{doing}: even one example at a time does not fit into the memory of {device}{_memory_of(device)}; "
        'set a smaller rank, model.quantization = "4bit", model.gradient_checkpointing = true or '
        "a smaller data.max_length; `raflora probe` measures what fits, also with offloading to main memory"
    )


def _memory_of(device: str) -> str:
    torch = sys.modules.get("torch")
    if device == "cpu" and (left := container_free_bytes()) is not None:
        return f" ({left / _GIB:.1f} GiB free under the container's memory limit, which you may also raise)"
    if torch is None or not device.startswith(("auto", "cuda")) or not torch.cuda.is_available():
        return ""
    try:
        free, total = torch.cuda.mem_get_info(None if device == "auto" else device)
    except RuntimeError:  # the GPU is too full to create a CUDA context
        return ""
    return f" ({free / _GIB:.1f} of {total / _GIB:.1f} GiB free)"
