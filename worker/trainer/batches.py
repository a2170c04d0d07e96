"""Which examples each step of a round trains on, and their way to the device."""

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from math import ceil
from typing import Any, cast

import torch
from accelerate.data_loader import SeedableRandomSampler
from accelerate.utils import recursively_apply
from torch.utils.data import DataLoader, Subset

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.cursor import RoundBlocks
from raflora.common.recipe.epoch_parts import part_indices
from raflora.worker.data.loading import Example, LazyExamples

MAX_SEED = 1 << 32  # numpy's limit


class Batches:
    """The indices of each step's examples. The last batch of an epoch may be short, and a block may hold `GAP`."""

    def __init__(self, plan: TrainingPlan, num_examples: int, blocks: RoundBlocks | None) -> None:
        """The plan is the site's own. With `blocks`, the round trains once on these, in their order."""
        drawn: Any = part_indices(plan, num_examples) if plan.epoch_parts else range(num_examples)
        drawn = drawn if blocks is None else blocks.indices(plan.seed)
        order = SeedableRandomSampler(drawn, data_seed=plan.seed % MAX_SEED) if blocks is None else None
        self._epoch = DataLoader(drawn, plan.batch_size, sampler=order, collate_fn=list)
        self._ahead: deque[list[int]] = deque()  # the rest of this epoch
        self.num_steps = plan.local_steps or ceil((plan.local_epochs if blocks is None else 1) * len(self._epoch))

    def skip(self, steps: int) -> None:
        """Leave out the batches of so many steps."""
        for _ in islice(self, steps):
            pass

    def __iter__(self) -> Iterator[tuple[list[int], list[int]]]:
        """Yield batches without end, each with the one that follows in its epoch."""
        while True:
            if not self._ahead:
                self._ahead.extend(self._epoch)
            yield self._ahead.popleft(), self._ahead[0] if self._ahead else []


def prepare_ahead(examples: Sequence[Example], numbers: Sequence[int], device: torch.device) -> None:
    """Let threads prepare these examples, such as images, while a GPU computes."""
    while isinstance(examples, Subset):
        numbers = [examples.indices[number] for number in numbers]
        examples = cast(Sequence[Example], examples.dataset)
    if isinstance(examples, LazyExamples) and device.type != "cpu":
        examples.expect(numbers)


def to_device(batch: Mapping[str, Any], device: torch.device) -> dict[str, Any]:
    """Copy a batch's tensors without waiting for the device's earlier work."""

    def copied(tensor: torch.Tensor) -> torch.Tensor:
        return (tensor.pin_memory() if device.type == "cuda" else tensor).to(device, non_blocking=device.type == "cuda")

    moved: dict[str, Any] = recursively_apply(copied, dict(batch))
    return moved
