"""The trainer's progress reports, its reading of requests and stops, and device memory figures.

The memory functions import torch lazily; by the time that a caller has a device, torch is already loaded.
"""

import os
import queue
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, BinaryIO

from raflora.common.errors import RafloraError
from raflora.common.system.resource_limits import host_memory_bytes
from raflora.worker.trainer_protocol import MAX_LINE_BYTES, Answer, ProgressMade, Stop, to_line

if TYPE_CHECKING:
    import torch

PROGRESS_SECONDS = 0.2  # minimum interval between progress reports
MAX_WAITING_REQUESTS = 4  # the agent sends one request at a time, so a longer queue indicates a bug

SendAnswer = Callable[[Answer], None]
Report = Callable[[int, int, float], None]  # (step, total_steps, train_loss); raising an exception aborts the work


class Stopped(RafloraError):
    """The agent no longer wants this task."""

    reason = "stopped"


class Progress:
    """A rate-limited progress reporter, which raises Stopped once the agent has canceled the task."""

    def __init__(
        self, say: SendAnswer, activity: str, stopping: threading.Event, device: torch.device | None = None
    ) -> None:
        self._say = say
        self._activity = activity
        self._device = device
        self._stopping = stopping
        self._reported_at = float("-inf")
        self.step = self.total_steps = 0  # values of the most recent call

    def __call__(self, step: int, total_steps: int, train_loss: float) -> None:
        """Report a finished step. Raises Stopped."""
        self.step = step
        self.total_steps = total_steps
        if self._stopping.is_set():
            raise Stopped(f"{self._activity} was stopped at step {step} of {total_steps}")
        now = time.monotonic()
        if step < total_steps and now - self._reported_at < PROGRESS_SECONDS:
            return
        self._reported_at = now
        self._say(ProgressMade(self._activity, step, total_steps, train_loss, reserved_bytes(self._device)))


def read_requests(
    source: BinaryIO, stopping: threading.Event, *, exit_status: int, on_stop: Callable[[int], None] = lambda _: None
) -> queue.Queue[bytes]:
    """Queue the agent's requests in a thread, which exits the process when `source` closes.

    A Stop sets `stopping` at once, and calls `on_stop` with the number of its request.
    """
    requests: queue.Queue[bytes] = queue.Queue(maxsize=MAX_WAITING_REQUESTS)

    def read() -> None:
        stop = to_line(Stop())
        number = 0
        while line := source.readline(MAX_LINE_BYTES + 1):
            if line == stop:
                stopping.set()
                on_stop(number)
                continue
            # The previous request has been answered, so a Stop that arrived too late for it must not cancel this one.
            number += 1
            stopping.clear()
            requests.put(line)
        # Not sys.exit: the main thread may be in a training loop for hours, and there is nothing to clean up.
        os._exit(exit_status)

    threading.Thread(target=read, daemon=True).start()
    return requests


def memory_bytes(device: torch.device) -> int:
    """Return the GPU's total memory, or on a CPU the host's, within a container's limit."""
    if device.type != "cpu":
        import torch  # noqa: PLC0415

        if device.type == "mps":
            return int(torch.mps.recommended_max_memory())
        return int(torch.get_device_module(device).get_device_properties(device).total_memory)
    return host_memory_bytes()


def reserved_bytes(device: torch.device | None) -> int:
    """Return the GPU memory that torch has reserved, or 0 if the device is not a GPU."""
    if device is None or device.type == "cpu":
        return 0
    import torch  # noqa: PLC0415

    if device.type == "mps":
        return int(torch.mps.driver_allocated_memory())
    return int(torch.get_device_module(device).memory_reserved(device))
