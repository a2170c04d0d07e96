"""FlexLoRA (arXiv 2402.11505): the average of all products, ignoring index ownership. raFLoRA's main baseline.

W = sum_k n_k / N s_k B_k A_k, truncated SVD to the global rank. HLoRA (arXiv 2503.00813) is the same average.

- Download and upload, per client and layer: (m + n) r_k. Server: as for raFLoRA, O((m + n) R r), R = sum r_k.
- Known weakness: rank collapse. Without any training, direction i is multiplied by q_i, the share of examples held by
  its owners, so its energy decays by q_i^2 per round (docs/explanation/method.md).
- The authors' code forms the dense product and decomposes it, which gives the same result at a different cost. It
  assumes the scaling 16 / r_k, whereas we support any scaling.
"""

from collections.abc import Sequence
from functools import partial

import numpy as np

from raflora.coordinator.aggregation.method import Method, MethodFactory
from raflora.coordinator.aggregation.stacking import Weights, combine, owned


def flexlora_weights(ranks: Sequence[int], num_examples: Sequence[int], global_rank: int) -> Weights:
    """Return rank-agnostic weights: a client's num_examples over all examples, ignoring who else owns an index."""
    return Weights(np.zeros(global_rank), owned(ranks, num_examples, global_rank) / float(sum(num_examples)))


FLEXLORA = MethodFactory.of(Method("flexlora", partial(combine, flexlora_weights)))
