"""The transformers Trainer with exact gradient accumulation, and training arguments pinned to the site's device.

The gradient of a batch does not depend on the number of micro-batches. This module does not decide what is trained.
"""

import random
from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import Any

import numpy as np
import torch
from accelerate.state import AcceleratorState, PartialState
from torch import nn
from torch.utils.data import Subset
from transformers import Trainer, TrainingArguments, set_seed

from raflora.worker.data.loading import LazyExamples


class OneDevice:
    """A mixin that restricts training to the site's device. By default, the Trainer uses every visible GPU."""

    place_model_on_device = False  # the model is already placed, and a sharded model must not be moved
    should_save = False  # nothing is saved, so no output folder is created

    def __init__(self, *, chosen: torch.device, **settings: Any) -> None:
        self.chosen = chosen
        super().__init__(**settings)

    @cached_property
    def _setup_devices(self) -> torch.device:
        """The chosen device. By default, every process of a group would select GPU 0 and allocate memory on it."""
        AcceleratorState._reset_state(reset_partial_state=True)
        # With cpu=True, accelerate neither looks for GPUs nor selects one.
        self.distributed_state = PartialState(cpu=True)
        # Set this before the Accelerator is created, which keeps the device that it finds here and moves models to it.
        self.distributed_state.device = self.chosen
        self._n_gpu = int(self.chosen.type != "cpu")  # at most one, so that the model is not replicated
        return self.chosen


class OneDeviceArguments(OneDevice, TrainingArguments):
    """TrainingArguments for a single device."""


class TrainedPart(nn.Module):
    """A wrapper that runs the full model but exposes only its trainable parameters.

    The Trainer traverses the model many times per round and several times per step. For a small model, that takes as
    long as the computation itself.
    """

    def __init__(self, whole: nn.Module) -> None:
        super().__init__()
        self._whole = (whole,)  # the tuple keeps torch from registering it as a submodule
        self._trained = [(name, parameter) for name, parameter in whole.named_parameters() if parameter.requires_grad]
        self._mode: bool | None = None
        self.config = getattr(whole, "config", None)  # read by the Trainer

    @property
    def whole(self) -> nn.Module:
        """The wrapped model."""
        return self._whole[0]

    def forward(self, **inputs: Any) -> Any:
        """Run the wrapped model."""
        return self.whole(**inputs)

    def named_parameters(self, *_: Any, **__: Any) -> Iterator[tuple[str, nn.Parameter]]:
        """Iterate over the trainable parameters, with their names in the wrapped model."""
        return iter(self._trained)

    def train(self, mode: bool = True) -> TrainedPart:
        """Switch the model to training or evaluation mode, unless it is already in that mode."""
        if mode != self._mode:
            if any(module.training is not mode for module in self.whole.modules()):  # much faster than setting it
                self.whole.train(mode)
            self._mode = self.training = mode
        return self


class _AnnouncingSampler:
    """A sampler that tells the examples its order, so that images are decoded while the GPU computes."""

    def __init__(self, sampler: Any, examples: LazyExamples, indices: Sequence[int]) -> None:
        self._sampler = sampler
        self._examples = examples
        self._indices = indices  # of the examples that the sampler draws from

    def __iter__(self) -> Iterator[int]:
        order = list(self._sampler)
        self._examples.expect(self._indices[number] for number in order)
        yield from order

    def __len__(self) -> int:
        return len(self._sampler)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sampler, name)  # such as set_epoch


def with_prefetching(loader: Any) -> Any:
    """Make a data loader of LazyExamples prepare them in threads, in the same order as before, and return it."""
    batches = loader.batch_sampler
    drawn = loader.dataset
    examples, indices = (drawn.dataset, drawn.indices) if isinstance(drawn, Subset) else (drawn, range(len(drawn)))
    if isinstance(examples, LazyExamples) and hasattr(batches, "sampler"):
        batches.sampler = _AnnouncingSampler(batches.sampler, examples, indices)
    return loader


class Prefetches(Trainer):
    """A Trainer that prepares LazyExamples ahead of their use."""

    def get_train_dataloader(self) -> Any:
        """Return the training batches, which are prefetched if a GPU computes."""
        return self._for_device(super().get_train_dataloader())

    def get_eval_dataloader(self, eval_dataset: Any = None) -> Any:
        """Return the evaluation batches, which are prefetched if a GPU computes."""
        return self._for_device(super().get_eval_dataloader(eval_dataset))

    def _for_device(self, loader: Any) -> Any:
        return loader if self.args.device.type == "cpu" else with_prefetching(loader)


class ExactTrainer(Prefetches):
    """A Trainer with exact gradient accumulation: all examples have equal weight, even in a short micro-batch.

    The default Trainer leaves loss scaling to any model whose forward takes `**kwargs`, but classifiers do not scale.
    """

    arguments_class = OneDeviceArguments
    extra_loss: Callable[[], torch.Tensor] | None = None  # depends only on the parameters; counted once per batch

    def __init__(self, *, model: nn.Module, **settings: Any) -> None:
        super().__init__(model=TrainedPart(model), **settings)
        self.model_accepts_loss_kwargs = True  # makes the Trainer count the examples of the full batch for any model

    def begin_anew(self, model: nn.Module, train_dataset: Any, *, seed: int, learning_rate: float) -> None:
        """Reset the trainer as if newly created with these arguments. Creating one costs as much as a few steps."""
        _seed(seed, self.args.device)
        self.args.seed = self.args.data_seed = self.accelerator.dataloader_config.data_seed = seed
        self.args.learning_rate = learning_rate
        self.model = self.model_wrapped = TrainedPart(model)  # the adapter's rank may have changed
        self.train_dataset = train_dataset
        self.optimizer = None  # the Trainer recreates it and everything that depends on it

    def compute_loss(
        self, model: Any, inputs: Any, return_outputs: bool = False, num_items_in_batch: Any = None
    ) -> Any:
        """Return the micro-batch's share of the full batch's mean loss."""
        loss, outputs = self.mean_loss(model, inputs)
        if self.extra_loss is not None:
            loss = loss + self.extra_loss()
        if num_items_in_batch is not None:
            loss = loss * (self.counted(inputs) / num_items_in_batch)
        return (loss, outputs) if return_outputs else loss

    def mean_loss(self, model: Any, inputs: Any) -> Any:
        """Return the micro-batch's mean loss and the model's outputs."""
        return super().compute_loss(model, inputs, return_outputs=True)

    def counted(self, inputs: Any) -> int:
        """Return the number of labels that a micro-batch's loss is averaged over."""
        return len(inputs["labels"])

    def get_decay_parameter_names(self, model: Any) -> list[str]:
        """Return the names, in the wrapped model, of the parameters that get weight decay."""
        return super().get_decay_parameter_names(model.whole) if self.args.weight_decay else []

    def floating_point_ops(self, inputs: Any) -> int:  # noqa: ARG002 # the Trainer passes it by position
        """Return 0. The value is unused, and counting the parameters in every step would slow down small models."""
        return 0

    def close(self) -> None:
        """Restore the model to its state before this trainer was created."""


class ExampleLossTrainer(ExactTrainer):
    """An ExactTrainer for a loss that the task defines for each example. DP-SGD uses the same definition."""

    @staticmethod
    @abstractmethod
    def losses(live: Any, inputs: Any) -> tuple[torch.Tensor, torch.Tensor]:
        """Return each example's loss, and the predictions from which the metrics are computed."""

    def mean_loss(self, model: Any, inputs: Any) -> Any:
        """See ExactTrainer."""
        with self.accelerator.autocast():
            losses, predictions = self.losses(model, inputs)
        return losses.mean(), {"logits": predictions}

    def counted(self, inputs: Any) -> int:
        """Return the number of labels, as the Trainer counts them. Every example has equally many."""
        return int(inputs["labels"].numel())


def _seed(seed: int, device: torch.device) -> None:
    """Seed like transformers' set_seed. On a CPU, skip seeding absent accelerators, which is the slowest part."""
    if device.type != "cpu":
        set_seed(seed)
        return
    random.seed(seed)
    np.random.seed(seed)  # the global generator, which libraries use
    torch.default_generator.manual_seed(seed)
