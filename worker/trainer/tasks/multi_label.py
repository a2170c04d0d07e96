"""Multi-label classification of texts and images: one sigmoid output per label, which applies above 0.5."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch.nn import functional
from transformers import EvalPrediction

from raflora.common.reports.combined_metrics import LABELS_PER_RECORD
from raflora.common.reports.counting import THRESHOLD, UNKNOWN, Probabilities, count_label_sets, sigmoid
from raflora.common.reports.counts import ClassCounts, CountLimits
from raflora.worker.trainer.tasks.classification import ImageInput, ScoredTask, TextInput
from raflora.worker.trainer.tasks.objectives import Batch, ExampleObjective
from raflora.worker.trainer.tasks.predictions import Prediction
from raflora.worker.trainer.tasks.record_scores import RecordScores, match_scores


class _BinaryCrossEntropy(ExampleObjective):
    def losses(self, live: Any, batch: Batch) -> tuple[torch.Tensor, torch.Tensor]:
        # A sum, because a mean would shrink the gradient with the number of labels, of which few apply to a record.
        logits = live(**{name: value for name, value in batch.items() if name != "labels"}).logits.float()
        labels = batch["labels"]
        losses = functional.binary_cross_entropy_with_logits(logits, labels.clamp(min=0), reduction="none")
        return (losses * (labels != UNKNOWN)).sum(1), logits


class _MultiLabel(ScoredTask):
    objective = _BinaryCrossEntropy()

    def metrics(self, prediction: EvalPrediction) -> dict[str, float]:
        """Return the micro-F1 and its weight in a sum over sites. Macro-F1 and AUROC follow from `counts`."""
        true, found = self._decisions(prediction)
        size = float((true + found).sum(axis=1).mean())
        return {"f1": float(self.record_scores(prediction, "f1").scores.mean()), LABELS_PER_RECORD: size}

    def record_scores(self, prediction: EvalPrediction, metric: str) -> RecordScores:
        """See ScoredTask."""
        true, found = self._decisions(prediction)
        return match_scores(true, found, true * found, metric, micro="micro_f1")

    def counts(self, prediction: EvalPrediction, limits: CountLimits) -> ClassCounts:
        """Return each label's hits, misses, false alarms and score histograms."""
        return count_label_sets(self.scores(prediction.predictions), prediction.label_ids, limits)

    def scores(self, logits: Any) -> Probabilities:
        """See HeadTask."""
        return sigmoid(logits)

    def prediction(self, scores: Sequence[float], labels: Sequence[str]) -> Prediction:
        """See HeadTask."""
        shares = dict(zip(labels, scores, strict=True))
        return Prediction(probabilities=shares, labels=tuple(name for name in labels if shares[name] > THRESHOLD))

    def _decisions(self, prediction: EvalPrediction) -> tuple[Probabilities, Probabilities]:
        labels = np.asarray(prediction.label_ids, np.float64)
        found = (self.scores(prediction.predictions) > THRESHOLD) & (labels != UNKNOWN)
        return labels.clip(min=0), found.astype(np.float64)


class TextMultiLabel(TextInput, _MultiLabel):
    """Multi-label classification of a text or a text pair."""

    name = "multi-label-classification"


class ImageMultiLabel(ImageInput, _MultiLabel):
    """Multi-label classification of an image."""

    name = "image-multi-label-classification"
