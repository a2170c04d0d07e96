"""Head statistics: the sums from which the coordinator computes a classification head in closed form.

They describe the features at the input of the head's output layer, under the base model without LoRA. Statistics add up
exactly, so their sum does not depend on how the records are divided among the sites.
"""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from raflora.common.lora.adapter import AdapterSpec
from raflora.common.tasks import Target, task_spec

Numbers = NDArray[np.float64]

MIN_CLASS_RECORDS = 3  # without secure aggregation, a site withholds a class with fewer records by default
_MIN_SHARE = 0.01  # of an equal share; a class that the head was computed without has an implied share of zero
_RIDGE = 1e-6  # relative; if the rows leave several solutions, this selects the one nearest to equal shares


@dataclass(frozen=True)
class OutputLayer:
    """The linear layer of a head that produces the logits."""

    name: str
    num_classes: int
    width: int  # the number of input features
    has_bias: bool
    # With several labels per record or a number as the target, the statistics have a single class, and each feature
    # vector ends with this many targets. `width` then includes them.
    num_targets: int = 0

    @property
    def num_features(self) -> int:
        """The number of the layer's inputs."""
        return self.width - self.num_targets


@dataclass(frozen=True, eq=False)
class HeadStatistics:
    """Sums over the labeled feature vectors x of one or more sites: one per record, or one per token for NER."""

    counts: Numbers  # [num_classes]
    sums: Numbers  # [num_classes, width], the sum of x by class
    second_moment: Numbers  # [width, width], the sum of x x^T over all classes

    def __add__(self, other: HeadStatistics) -> HeadStatistics:
        return HeadStatistics(
            self.counts + other.counts, self.sums + other.sums, self.second_moment + other.second_moment
        )


def output_layer_of(spec: AdapterSpec, num_classes: int) -> OutputLayer | None:
    """Return the fully trained layer that has one output per class, or None unless there is exactly one."""
    return _layer_with(spec, num_classes) if num_classes >= 2 else None


def output_layer_for(spec: AdapterSpec, task: str, num_labels: int) -> OutputLayer | None:
    """Return the output layer as the task's head statistics describe it, or None if it has none."""
    about = task_spec(task)
    if about.target not in (Target.LABEL_SET, Target.NUMBER):
        return output_layer_of(spec, num_labels) if about.has_head else None
    layer = _layer_with(spec, num_labels)
    return layer and OutputLayer(layer.name, 1, layer.width + num_labels, layer.has_bias, num_labels)


def _layer_with(spec: AdapterSpec, num_classes: int) -> OutputLayer | None:
    shapes = {tensor.name: tensor.shape for tensor in spec.tensors}
    found = [
        name.removesuffix(".weight")
        for name, shape in shapes.items()
        if name.endswith(".weight") and len(shape) == 2 and shape[0] == num_classes
    ]
    if len(found) != 1:
        return None
    return OutputLayer(found[0], num_classes, shapes[f"{found[0]}.weight"][1], f"{found[0]}.bias" in shapes)


def label_impurity(counts: Numbers) -> float:
    """Return the number of records times the chance that two of them differ in class (Gini impurity)."""
    total = float(counts.sum())
    return total - float(counts @ counts) / total if total else 0.0


def site_impurity(counts: Numbers) -> float:
    """Return a site's `label_impurity`. A site that has every class sees every contrast, so it counts as balanced."""
    return label_impurity(np.full(len(counts), counts.mean()) if counts.all() else counts)


def implied_shares(weight: Numbers) -> Numbers:
    """Return the shares p that minimize |p W| for the weight W [classes, width] of a closed-form head."""
    count = len(weight)
    gram = weight @ weight.T
    ridge = _RIDGE * (np.trace(gram) / count or 1.0)
    solution = np.linalg.solve(gram + ridge * np.eye(count), np.ones(count))
    shares: Numbers = np.maximum(solution / solution.sum(), _MIN_SHARE / count)
    return shares / float(shares.sum())
