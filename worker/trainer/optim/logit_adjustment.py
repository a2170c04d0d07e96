"""Logit adjustment for label skew (Menon et al., arXiv 2007.07314), while a site trains below a closed-form head.

The logits of the training loss get log(q_c / p_c) added, for the site's class shares q and the overall shares p. The
site's class mix is then already explained, and the adapter does not learn it. Otherwise every site would spend its
round on moving all inputs toward its own classes. The offsets never leave the site and are not part of the adapter.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import torch

from raflora.common.lora.head_statistics import Numbers, implied_shares, output_layer_of
from raflora.common.recipe.versions import FOURTH, Recipe
from raflora.common.tasks import task_spec
from raflora.worker.data.loading import Example
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.model.frozen_head import output_module


@contextmanager
def adjusted_logits(
    model: AdaptedModel, examples: Sequence[Example], class_counts: Sequence[int], recipe: Recipe = FOURTH
) -> Iterator[float]:
    """Add the site's offsets to the logits within the context. Without `class_counts`, the labels are counted.

    Yields the `full_loss` for Muon, 1 / m^2 for m equally frequent classes, which matters only with very few classes.
    """
    layer = output_layer_of(model.spec, len(model.labels))
    if layer is None or not task_spec(model.task.name).adjusts_logits:
        yield 0.0
        return
    output = output_module(model, layer)
    counts = np.asarray(class_counts, np.float64) if class_counts else _count(examples, layer.num_classes)
    overall = implied_shares(output.get_parameter("weight").detach().cpu().double().numpy())
    offsets = torch.from_numpy(_offsets(counts, overall, recipe)).to(model.device, torch.float32)
    with output.register_forward_hook(lambda _layer, _inputs, logits: logits + offsets):
        yield float(np.sum((counts / max(counts.sum(), 1.0)) ** 2) ** 2)


def _count(examples: Sequence[Example], num_classes: int) -> Numbers:
    labels = np.concatenate([np.ravel(example["labels"]) for example in examples])
    return np.bincount(labels[labels >= 0], minlength=num_classes).astype(np.float64)


def _offsets(counts: Numbers, overall: Numbers, recipe: Recipe) -> Numbers:
    ratios = recipe.prior_smoothing + (1.0 - recipe.prior_smoothing) * counts / max(counts.sum(), 1.0) / overall
    return np.asarray(np.minimum(np.log(ratios), recipe.max_logit_offset), np.float64)
