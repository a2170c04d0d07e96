"""The DP-SGD mechanism, independent of how gradients are computed: sampling, clipping and noise.

Each step selects records by Poisson sampling, clips each record's gradient by its norm over all layers, adds Gaussian
noise, and divides by the expected batch size rather than the actual one. The randomness comes from the operating
system, never from the plan's seed, which the coordinator knows. Rounds are therefore not reproducible.
"""

import os
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from raflora.worker.trainer.dp.per_sample_gradients import NotPrivate
from raflora.worker.trainer.modes import computing_dtype
from raflora.worker.trainer_protocol import Privacy

RandomBytes = Callable[[int], bytes]
Samples = np.ndarray[Any, np.dtype[np.float64]]

BLOCK_SAMPLES = 1 << 18
MAX_BLOCKS_AHEAD = 256  # 512 MiB
_NOISE_THREADS = 4


class NormalStream:
    """Standard normal samples that threads draw ahead, while the GPU computes. No sample is returned twice."""

    def __init__(self, random_bytes: RandomBytes) -> None:
        self._random_bytes = random_bytes
        self._threads = ThreadPoolExecutor(_NOISE_THREADS, "noise")  # they end when the stream is collected
        self._blocks: deque[Future[Samples]] = deque()
        self._rest: Samples = np.empty(0)

    def draw_ahead(self, count: int) -> None:
        """Start drawing the next `count` samples, as far as the memory limit allows."""
        while len(self._blocks) < min(MAX_BLOCKS_AHEAD, -((len(self._rest) - count) // BLOCK_SAMPLES)):
            self._blocks.append(self._threads.submit(normal, BLOCK_SAMPLES, self._random_bytes))

    def take(self, count: int) -> Samples:
        """Return the next `count` samples."""
        taken = np.empty(count)
        filled = 0
        while filled < count:
            if not len(self._rest):
                self.draw_ahead(count - filled)
                self._rest = self._blocks.popleft().result()
            part = self._rest[: count - filled]
            self._rest = self._rest[count - filled :]
            taken[filled : filled + len(part)] = part
            filled += len(part)
        return taken


@dataclass(frozen=True)
class Mechanism:
    """The sampling and noise for all steps of one round."""

    privacy: Privacy
    num_examples: int
    random_bytes: RandomBytes = os.urandom

    def draw(self) -> Any:
        """Sample the example indices for one step. An empty batch still counts as a step."""
        return np.flatnonzero(uniform(self.num_examples, self.random_bytes) < self.privacy.sampling_rate)

    def put_gradients(self, sums: Mapping[torch.Tensor, torch.Tensor]) -> None:
        """Set each parameter's gradient to the noised sum of clipped gradients, over the expected batch size."""
        on_gpu = remaining = sum(total.numel() for total in sums.values() if total.device.type != "cpu")
        for parameter, total in sums.items():
            if total.device.type == "cpu":  # no core is idle, so threads would gain nothing
                drawn = normal(total.numel(), self.random_bytes)
            else:
                self._stream.draw_ahead(remaining)
                drawn = self._stream.take(total.numel())
                remaining = remaining - total.numel()
            where = total.device if total.device.type == "cuda" else "cpu"  # other GPUs may lack float64
            noise = torch.from_numpy(drawn).view(total.shape).to(where)
            noised = total.to(where).double() + self.privacy.noise * self.privacy.clip * noise
            parameter.grad = (
                (noised / (self.privacy.sampling_rate * self.num_examples)).to(parameter.dtype).to(parameter)
            )
        if on_gpu:
            self._stream.draw_ahead(on_gpu)  # for the next step

    @cached_property
    def _stream(self) -> NormalStream:
        return NormalStream(self.random_bytes)


def clip_factors(norms: torch.Tensor, clip: float) -> torch.Tensor:
    """Return the factor for each gradient that limits its norm to `clip`."""
    # A non-finite gradient gets the factor 0, so that it cannot corrupt the sum.
    return torch.where(norms.isfinite(), (clip / norms.clamp_min(1e-12)).clamp_max(1.0), 0.0)


def check_model(live: nn.Module) -> None:
    """Put the model in training mode. Raises NotPrivate if the model cannot give per-example gradients for any task."""
    if computing_dtype(live) == torch.float16:
        raise NotPrivate(
            "policy.privacy: in float16 the gradient of a single example is lost to rounding; load the model in "
            "bfloat16 or float32 (model.dtype), or this GPU cannot train with DP-SGD"
        )
    check_quantization(live)
    live.train()
    for name, layer in live.named_modules():
        if isinstance(layer, _BatchNorm) and layer.training:
            raise NotPrivate(
                f"policy.privacy: {name} is a {type(layer).__name__}, which uses batch statistics, so each example "
                "affects the gradients of the others; use another base model"
            )


def check_quantization(live: nn.Module) -> None:
    """Raise NotPrivate if the model has LLM.int8 layers, which choose their outlier columns over the whole batch.

    The effect depends on the records, so a trial batch cannot rule it out. 4-bit layers quantize only the weights.
    """
    # The class is matched by name because bitsandbytes is optional.
    if any(kind.__name__ == "Linear8bitLt" for layer in live.modules() for kind in type(layer).__mro__):
        raise NotPrivate(
            "policy.privacy: with 8-bit weights each record changes how the other records of its batch are rounded, "
            'so its influence cannot be bounded; use an unquantized checkpoint with model.quantization = "4bit" or '
            '"none" (in a custom training script, load_in_4bit instead of load_in_8bit)'
        )


def uniform(count: int, random_bytes: RandomBytes) -> np.ndarray[Any, np.dtype[np.float64]]:
    """Return uniform samples in [0, 1) with 53 random bits each."""
    drawn = np.frombuffer(random_bytes(8 * count), dtype=np.uint64) >> np.uint64(11)
    return drawn.astype(np.float64) * 2.0**-53


def normal(count: int, random_bytes: RandomBytes) -> np.ndarray[Any, np.dtype[np.float64]]:
    """Return standard normal samples, using the Box-Muller transform."""
    half = (count + 1) // 2
    radius = np.sqrt(-2 * np.log1p(-uniform(half, random_bytes)))
    angle = 2 * np.pi * uniform(half, random_bytes)
    return np.concatenate((radius * np.cos(angle), radius * np.sin(angle)))[:count]
