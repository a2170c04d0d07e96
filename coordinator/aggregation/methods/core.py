"""Core-only aggregation: every site trains the same small matrix per layer between fixed bases, and these are averaged.

W = W0 + U K V with K = sum_k n_k / N K_k; raflora.common.lora.core_matrix defines U and V. Core matrices are sent as
plain tensors, which every method averages, so this method has no factors to aggregate. The update is linear in K, so
the mean is exact, and every client owns every rank index.

- Download and upload, per client and layer: rank^2, the same for every client. Server: O(K rank^2).
- Known weakness: the bases do not adapt to the task. Nothing outside their span can be learned, so the rank must be
  larger than for LoRA.
- Prior work: in Fed-SB (arXiv 2502.15436), clients train an r x r matrix between frozen factors, which averages
  exactly.
"""

from collections.abc import Sequence

from raflora.common.errors import AdapterMismatch
from raflora.common.lora.adapter import Factors
from raflora.coordinator.aggregation.method import MergedModule, Method, MethodFactory


def merge(_: Factors, __: Sequence[Factors], ___: Sequence[int]) -> MergedModule:
    """Raise AdapterMismatch, because LoRA factors do not lie in the span of the fixed bases."""
    raise AdapterMismatch("core: this method averages core matrices, but these are LoRA factors; use raflora for them")


# Every client has the full core matrix, so set averages_changes to allow adapter.download = "whole".
CORE = MethodFactory.of(Method("core", merge, trains_core=True, averages_changes=True, reads_only_sums=True))
