"""Personalization by class prior: the global adapter with its output bias shifted toward a site's class shares. No I/O.

If sites differ only in their class mix, Bayes' rule adds log(q_c / p_c) to the logit of class c, where q are the site's
class shares and p the overall ones. With n_c of the site's n records in class c, and m pseudo-records that follow p:

    q_c = (n_c + m p_c) / (n + m)

No site is told p, but a closed-form head implies it: its rows are w_c = M (mu_c - mu), so the sum of p_c w_c is zero.
For any other head, the classes are assumed to be equally frequent.

- Known weakness: the logits must be calibrated. Otherwise the shift is too strong, and selection rejects it.
- A bias fitted to the training records gains less, because the head already classifies nearly all of them correctly.
"""

from collections.abc import Sequence

import numpy as np

from raflora.common.lora.adapter import Adapter, AdapterSpec
from raflora.common.lora.head_statistics import Numbers, implied_shares, output_layer_of

PSEUDO_RECORDS = 0.1  # per class; they keep the share of a class that the site lacks above zero
MAX_SHIFT = 3.0  # per logit, so that strong evidence still selects a class that the site lacks


def with_class_prior(
    adapter: Adapter, spec: AdapterSpec, class_counts: Sequence[int], *, has_closed_form_head: bool
) -> Adapter | None:
    """Return the adapter with the shifted bias, or None without class counts or an output layer that has a bias."""
    layer = output_layer_of(spec, len(class_counts))
    if layer is None or not layer.has_bias or not any(class_counts):
        return None
    weight, bias = (adapter.tensors[f"{layer.name}.{part}"] for part in ("weight", "bias"))
    equal = np.full(layer.num_classes, 1 / layer.num_classes)
    overall = implied_shares(weight.astype(np.float64)) if has_closed_form_head else equal
    shifted = bias + _shift(np.asarray(class_counts, np.float64), overall)
    return Adapter(adapter.modules, {**adapter.tensors, f"{layer.name}.bias": shifted.astype(np.float32)})


def _shift(counts: Numbers, overall: Numbers) -> Numbers:
    pseudo_records = PSEUDO_RECORDS * len(counts)
    own = (counts + pseudo_records * overall) / (counts.sum() + pseudo_records)
    return np.asarray(np.clip(np.log(own / overall), -MAX_SHIFT, MAX_SHIFT), np.float64)
