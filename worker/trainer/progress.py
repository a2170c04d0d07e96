"""How far the trainer is with what it was asked, and how it hears that nobody wants it any more."""

import os
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from raflora.common.errors import RafloraError
from raflora.worker.trainer_protocol import Answer, ProgressMade

if TYPE_CHECKING:
    import torch

PROGRESS_SECONDS = 0.2  # between two lines of progress

Say = Callable[[Answer], None]
if TYPE_CHECKING:
    import torch


class Stopped(RafloraError):
    """The agent no longer wants this task."""

    reason = "stopped"


class Progress:
    """Says how far the work is, but not at every step of a tiny model. Raises Stopped if nobody wants it any more."""

    def __init__(
        self, say: Say, activity: str, stopping: threading.Event, device: "torch.device | None" = None
    ) -> None:
        self._say = say
        self._activity = activity
        self._device = device
        self._stopping = stopping
        self._said_at = float("-inf")
        self.step = self.total_steps = 0  # the last that were heard of

    def __call__(self, step: int, total_steps: int, train_loss: float) -> None:
        """After every step. Raises Stopped."""
        self.step, self.total_steps = step, total_steps
        if self._stopping.is_set():
            raise Stopped(f"{self._activity} was stopped at step {step} of {total_steps}")
        now = time.monotonic()
        if step < total_steps and now - self._said_at < PROGRESS_SECONDS:
            return
        self._said_at = now
        self._say(ProgressMade(self._activity, step, total_steps, train_loss, reserved_bytes(self._device)))


def memory_bytes(device: "torch.device") -> int:
    """Of the GPU, or of this machine where training runs on its processors."""
    if device.type == "cuda":
        import torch  # noqa: PLC0415

        return int(torch.cuda.get_device_properties(device).total_memory)
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def reserved_bytes(device: "torch.device | None") -> int:
    """Of the GPU's memory, by torch; 0 where there is none."""
    if device is None or device.type != "cuda":
        return 0
    import torch  # noqa: PLC0415

    return int(torch.cuda.memory_reserved(device))
