"""The results of inference. This module does not import torch."""

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Entity:
    """A named entity that a model found.

    Example:
        >>> [(entity.label, entity.text) for entity in model.predict("Take aspirin daily").entities]
        [('DRUG', 'aspirin')]
    """

    label: str
    """The entity type."""
    start: int
    """The offset of the first character. A list of tokens counts as one text with single spaces between them."""
    end: int
    """The offset after the last character."""
    text: str
    """The characters from `start` to `end`."""
    confidence: float
    """The mean probability of the entity's tags."""


@dataclass(frozen=True)
class Prediction:
    """A model's output for one record. The fields that its task does not have are empty.

    Example:
        >>> prediction = model.predict("Chest pain on exertion")
        >>> prediction.label, prediction.probabilities[prediction.label]
        ('cardiovascular', 0.93)
    """

    label: str = ""
    """A classifier's most probable class."""
    probabilities: Mapping[str, float] = field(default_factory=dict)
    """A classifier's probability of each class, in the federation's order."""
    entities: tuple[Entity, ...] = ()
    """The entities of a token classifier, in text order."""
    text: str = ""
    """A language model's answer."""
