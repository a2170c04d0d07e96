"""The results of inference. This module does not import torch."""

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Entity:
    """A named entity that a model found.

    Attributes:
        label: The entity type.
        start: The offset of the first character. A list of tokens counts as one text with single spaces between them.
        end: The offset after the last character.
        text: The characters from `start` to `end`.
        confidence: The mean probability of the entity's tags.

    Examples:
        >>> text = "not a very good film"
        >>> entities = raflora.load("ner/adapter").predict(text).entities
        >>> all(text[entity.start : entity.end] == entity.text for entity in entities)
        True
    """

    label: str
    start: int
    end: int
    text: str
    confidence: float


@dataclass(frozen=True)
class Prediction:
    """A model's output for one record. The fields that its task does not have are empty.

    Attributes:
        label: A classifier's most probable class.
        probabilities: A classifier's probability of each class, in the federation's order.
        entities: The entities of a token classifier, in text order.
        text: A generated answer, summary or transcript.
        labels: The labels of a multi-label classifier whose probability is above 0.5.
        value: A regression's prediction, in the target's own units.
        reasoning: What a language model wrote before `text`, if its chat template sets reasoning apart.
        is_input_truncated: Whether the model read only a part of the text, because it was too long.
        is_text_truncated: Whether `text` ended at the limit of new tokens.

    Examples:
        >>> prediction = raflora.load("adapter").predict("a good film")
        >>> list(prediction.probabilities)
        ['sad', 'happy', 'neither']
    """

    label: str = ""
    probabilities: Mapping[str, float] = field(default_factory=dict)
    entities: tuple[Entity, ...] = ()
    text: str = ""
    labels: tuple[str, ...] = ()
    value: float | None = None
    reasoning: str = ""
    is_input_truncated: bool = False
    is_text_truncated: bool = False
