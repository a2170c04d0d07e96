"""The metrics of a model that writes text, from each example's summed loss, correct tokens and number of tokens."""

from collections.abc import Sequence

import numpy as np
from transformers import EvalPrediction


class TokenMetrics:
    """The part of a task type that measures predicted tokens."""

    def metrics(self, prediction: EvalPrediction) -> dict[str, float]:
        """Return the mean loss per token and the top-1 token accuracy.

        `whole_answers` is the fraction of examples in which every token is correct, so the model would generate them.
        """
        found = np.asarray(prediction.predictions, dtype=np.float64)
        lengths = np.asarray(prediction.label_ids)
        sums = found.sum(axis=0)
        tokens = int(lengths.sum())
        return {
            "loss": float(sums[0] / tokens),
            "token_accuracy": float(sums[1] / tokens),
            "whole_answers": float(np.mean(found[:, 1] == lengths)),
        }

    def outcomes(self, prediction: EvalPrediction) -> Sequence[float]:
        """Return the top-1 token accuracy of each example."""
        right: list[float] = (np.asarray(prediction.predictions)[:, 1] / np.maximum(1, prediction.label_ids)).tolist()
        return right

    def num_classes(self, prediction: EvalPrediction) -> int | None:  # noqa: ARG002
        """Return None, because this task has no classes."""
        return None
