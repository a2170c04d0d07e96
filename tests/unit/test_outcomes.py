"""Per-record scores for each task, which are used to compare two adapters."""

import numpy as np
import pytest
from transformers import EvalPrediction

from raflora.worker.trainer.tasks.classification import SequenceClassification
from raflora.worker.trainer.tasks.entities.recognition import TokenClassification
from raflora.worker.trainer.tasks.language.causal import CausalLanguageModel

pytestmark = pytest.mark.torch

NOT_LEARNT = -100
TAGS = ["O", "B-DRUG", "I-DRUG", "B-DOSE"]


def test_a_class_is_right_or_wrong() -> None:
    logits = np.array([[2.0, 1.0], [0.0, 1.0], [3.0, 0.0]])
    found = EvalPrediction(predictions=(logits, None), label_ids=np.array([0, 0, 0]))
    assert SequenceClassification().outcomes(found) == [1.0, 0.0, 1.0]
    assert SequenceClassification().num_classes(found) == 1


def test_a_text_scores_its_fraction_of_correct_tokens() -> None:
    sums = np.array([[1.5, 3.0], [0.5, 0.0]])  # summed loss and number of correct tokens
    found = EvalPrediction(predictions=sums, label_ids=np.array([4, 2]))
    assert CausalLanguageModel().outcomes(found) == [0.75, 0.0]
    assert CausalLanguageModel().num_classes(found) is None


def test_an_entity_counts_only_if_its_whole_span_is_correct() -> None:
    task = TokenClassification()
    task._labels = TAGS
    true = np.array([[1, 2, 0, 3, NOT_LEARNT], [0, 0, 0, 0, NOT_LEARNT], [1, 2, 0, 0, NOT_LEARNT]])
    said = np.array([[1, 2, 0, 0, 1], [0, 0, 0, 0, 3], [1, 0, 0, 0, 0]])  # one of two, none of none, half of one
    found = EvalPrediction(predictions=said, label_ids=true)
    assert task.outcomes(found) == [pytest.approx(2 / 3), 1.0, 0.0]
    assert task.num_classes(found) == 3
