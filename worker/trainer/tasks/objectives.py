"""How a task's batch becomes a loss in training, and predictions in evaluation."""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any

import torch

type Batch = Mapping[str, Any]  # from the task's collator, with `labels`
type Predicted = tuple[torch.Tensor | None, Any, torch.Tensor]  # the mean loss, if any, the predictions and the labels


class Objective:
    """The model's own loss, which is a mean over the examples."""

    def counted(self, batch: Batch) -> int:
        """Return the number of labels that the loss is a mean of, so that all weigh the same in a divided batch."""
        return len(batch["labels"])

    def mean_loss(self, live: Any, batch: Batch) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the batch's loss, and the model's outputs."""
        outputs = live(**batch)
        return outputs["loss"].float(), outputs["logits"]

    def predict(self, live: Any, batch: Batch) -> Predicted:
        """Return what the task's metrics are computed from."""
        loss, outputs = self.mean_loss(live, batch)
        return loss, outputs.float(), batch["labels"]


class ExampleObjective(Objective, ABC):
    """A loss that the task defines for each example. DP-SGD uses the same definition."""

    @abstractmethod
    def losses(self, live: Any, batch: Batch) -> tuple[torch.Tensor, torch.Tensor]:
        """Return each example's loss, and the predictions from which the metrics are computed."""

    def mean_loss(self, live: Any, batch: Batch) -> tuple[torch.Tensor, torch.Tensor]:
        """See Objective."""
        losses, predictions = self.losses(live, batch)
        return losses.mean(), predictions
