"""What the checkpoints of a user's Trainer need: whether it can be resumed, and a digest of its data."""

import random
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.utils.data import IterableDataset
from transformers import set_seed

from raflora.worker.readers.rows import DataError
from raflora.worker.trainer.checkpoint_files import CheckpointFiles
from raflora.worker.trainer.custom.checkpoints import Checkpoints
from raflora.worker.trainer.custom.distributed import AcceleratorGroup
from raflora.worker.trainer.record_digest import digest_of_records

_DIGESTED = 256  # records, evenly spaced; a dataset may take long to decode each


class Resumption:
    """The checkpoints of a user's Trainer over all rounds. Every process of the script must create it."""

    def __init__(self, trainer: Any, seconds: float) -> None:
        self._trainer = trainer
        self._dataset = trainer.train_dataset
        self._seconds = seconds
        self._group = AcceleratorGroup(trainer.accelerator)
        self.obstacle = self._find_obstacle()  # why it has no checkpoints; empty if it has

    def checkpoints(self, folder: str, rows: tuple[int, ...]) -> Checkpoints | None:
        """Return the checkpoints of a round that trains on these rows, or on all, if it takes any."""
        if self.obstacle or not folder:
            return None
        trainer = self._trainer
        optimizer = trainer.optimizer_cls_and_kwargs[0] if trainer.optimizer_cls_and_kwargs else trainer.args.optim

        def digest() -> str:
            trained = [(name, each.shape) for name, each in trainer.model.named_parameters() if each.requires_grad]
            return digest_of_records([self._data_digest, rows, type(trainer).__name__, str(optimizer), trained])

        return Checkpoints(CheckpointFiles(Path(folder), self._seconds, digest, self._group))

    def _find_obstacle(self) -> str:
        trainer = self._trainer
        if self._group.agree(int(self._group.rank != self._group.local_rank)):
            return "the script runs on several machines"
        if isinstance(self._dataset, IterableDataset) or not hasattr(self._dataset, "__getitem__"):
            return "an iterable dataset may not repeat its records"
        if is_overridden(trainer, "train"):
            return f"{type(trainer).__name__} overrides train()"
        return ""

    @cached_property
    def _data_digest(self) -> str:
        """A dataset may augment its records at random, so the pass has a seed and restores the generators."""
        python_state = random.getstate()
        numpy_state = np.random.get_state()
        device = self._trainer.args.device
        try:
            with torch.random.fork_rng([device] if device.type == "cuda" else []):
                set_seed(0)
                size = len(self._dataset)
                sample = (self._dataset[number] for number in range(0, size, size // _DIGESTED + 1))
                return f"{size} {digest_of_records(sample)}"
        except Exception as error:  # the dataset is the user's code, and may have keys other than numbers
            raise DataError(f"train_dataset cannot be read by position ({type(error).__name__})") from error
        finally:
            random.setstate(python_state)
            np.random.set_state(numpy_state)


def is_overridden(trainer: Any, method: str) -> bool:
    """Return whether a Trainer's method is the user's own."""
    return getattr(getattr(trainer, method), "__module__", "").partition(".")[0] not in {"transformers", "trl"}
