"""Regression on texts and images. The loss is the squared error in standard units (common/lora/target_range.py)."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from sklearn.metrics import mean_absolute_error, r2_score, root_mean_squared_error
from transformers import EvalPrediction

from raflora.common.lora.head_statistics import Numbers
from raflora.common.lora.target_range import target_range
from raflora.common.reports.combined_metrics import TARGET_MEAN, TARGET_SD
from raflora.worker.trainer.tasks.classification import ImageInput, ScoredTask, TextInput
from raflora.worker.trainer.tasks.objectives import Batch, ExampleObjective
from raflora.worker.trainer.tasks.predictions import Prediction
from raflora.worker.trainer.tasks.record_scores import RecordScores, linearized

_QUARTERS = (-np.inf, -1, 0, 1, np.inf)  # of the range, in standard units


def regression_metrics(true: Numbers, predicted: Numbers) -> dict[str, float]:
    """Return MAE, RMSE and, if it is defined, R², with the moments from which it follows for several sites."""
    found = {"mae": mean_absolute_error(true, predicted), "rmse": root_mean_squared_error(true, predicted)}
    found |= {TARGET_MEAN: true.mean(), TARGET_SD: true.std()}  # the site's policy decides whether they are sent
    found |= {"r2": r2_score(true, predicted)} if np.ptp(true) else {}
    return {name: float(value) for name, value in found.items()}


class _SquaredError(ExampleObjective):
    def losses(self, live: Any, batch: Batch) -> tuple[torch.Tensor, torch.Tensor]:
        logits = live(**{name: value for name, value in batch.items() if name != "labels"}).logits.float()
        return (logits - batch["labels"]).square().sum(dim=1), logits


class _Regression(ScoredTask):
    objective = _SquaredError()

    def metrics(self, prediction: EvalPrediction) -> dict[str, float]:
        """Return the metrics in the target's own units."""
        scale = target_range(self.labels)
        return regression_metrics(*(scale.center + scale.unit * each for each in _columns(prediction)))

    def record_scores(self, prediction: EvalPrediction, metric: str) -> RecordScores:  # noqa: ARG002
        """Score by R², which ranks adapters as the RMSE does."""
        true, predicted = _columns(prediction)
        spread = (true - true.mean()) ** 2 if np.ptp(true) else np.ones_like(true)
        scores = 1 - linearized((true - predicted)[:, None] ** 2, spread[:, None])
        return RecordScores("r2", scores, range_counts=tuple(np.histogram(true, _QUARTERS)[0].tolist()))

    def scores(self, logits: Any) -> Numbers:
        """See HeadTask. The head of an export predicts in the target's own units."""
        return np.asarray(logits, np.float64)

    def prediction(self, scores: Sequence[float], labels: Sequence[str]) -> Prediction:  # noqa: ARG002
        """See HeadTask."""
        return Prediction(value=scores[0])


class TextRegression(TextInput, _Regression):
    """Regression on a text or a text pair."""

    name = "regression"


class ImageRegression(ImageInput, _Regression):
    """Regression on an image."""

    name = "image-regression"


def _columns(prediction: EvalPrediction) -> tuple[Numbers, Numbers]:
    return np.asarray(prediction.label_ids, np.float64)[:, 0], np.asarray(prediction.predictions, np.float64)[:, 0]
