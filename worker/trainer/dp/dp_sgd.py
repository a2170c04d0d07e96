"""What makes a training step private, whoever computes the gradients: who is in it, how far each counts, the noise.

Each step takes every record with the same chance, by itself; clips each record's gradient over all layers together;
adds noise; and divides by the batch that was to be expected, not by the one that came. Chance and noise come from the
operating system, never from the plan's seed, which the coordinator knows. So two rounds are never the same.
"""

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from raflora.worker.trainer.dp.per_sample_gradients import NotPrivate
from raflora.worker.trainer.modes import computing_dtype
from raflora.worker.trainer_protocol import Privacy

RandomBytes = Callable[[int], bytes]


@dataclass(frozen=True)
class Mechanism:
    """Of all steps of one round."""

    privacy: Privacy
    num_examples: int
    random_bytes: RandomBytes = os.urandom

    def draw(self) -> Any:
        """The numbers of the examples that are in a step; it may be none, which costs a step all the same."""
        return np.flatnonzero(uniform(self.num_examples, self.random_bytes) < self.privacy.sampling_rate)

    def put_gradients(self, sums: Mapping[torch.Tensor, torch.Tensor]) -> None:
        """Gives each parameter its gradient, made of the sum of the examples' clipped ones."""
        for parameter, total in sums.items():
            noise = torch.from_numpy(normal(total.numel(), self.random_bytes)).view(total.shape)
            noised = total.double().cpu() + self.privacy.noise * self.privacy.clip * noise
            parameter.grad = (noised / (self.privacy.sampling_rate * self.num_examples)).to(parameter)


def clip_factors(norms: torch.Tensor, clip: float) -> torch.Tensor:
    """How much of each gradient counts, by its norm: none is longer than the clip then."""
    # An example without a finite gradient says nothing, and must not spoil the others.
    return torch.where(norms.isfinite(), (clip / norms.clamp_min(1e-12)).clamp_max(1.0), 0.0)


def check_model(live: nn.Module) -> None:
    """Turns the model to training. Raises NotPrivate if no example's gradient can be had in it, whatever the task."""
    if computing_dtype(live) == torch.float16:
        raise NotPrivate(
            "policy.privacy: in float16 the gradient of a single example is lost to rounding; load the model in "
            "bfloat16 or float32 (model.dtype), without which this GPU cannot train privately"
        )
    live.train()
    for name, layer in live.named_modules():
        if isinstance(layer, _BatchNorm) and layer.training:
            raise NotPrivate(
                f"policy.privacy: {name} is a {type(layer).__name__}, whose statistics are those of a batch, so each "
                "example changes what the others teach; another base model is needed"
            )


def uniform(count: int, random_bytes: RandomBytes) -> np.ndarray[Any, np.dtype[np.float64]]:
    """Numbers from 0 up to 1, of 53 bits each."""
    drawn = np.frombuffer(random_bytes(8 * count), dtype=np.uint64) >> np.uint64(11)
    return drawn.astype(np.float64) * 2.0**-53


def normal(count: int, random_bytes: RandomBytes) -> np.ndarray[Any, np.dtype[np.float64]]:
    """Standard normal numbers (Box and Muller)."""
    half = (count + 1) // 2
    radius = np.sqrt(-2 * np.log1p(-uniform(half, random_bytes)))
    angle = 2 * np.pi * uniform(half, random_bytes)
    return np.concatenate((radius * np.cos(angle), radius * np.sin(angle)))[:count]
