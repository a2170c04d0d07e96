"""A core for every site: one small matrix a layer between fixed directions is trained by all, and averaged.

W = W0 + U K V with K = sum_k n_k / N K_k; raflora.common.lora.core_matrix has U and V. What is sent are tensors, whose mean every
method takes, so nothing is left to merge here: a core is linear, its mean is exact, and no rank index has few owners.

- Down and up, per client and layer: rank^2, the same for every client. Server: O(K rank^2).
- Known failure: the directions do not follow the task. What they do not span cannot be learnt, so the rank has to be
  larger than LoRA's.
"""

from collections.abc import Sequence

from raflora.common.errors import AdapterMismatch
from raflora.common.lora.adapter import Factors
from raflora.coordinator.aggregation.method import MergedModule, Method, MethodFactory, MethodOptions


def merge(_: Factors, __: Sequence[Factors], ___: Sequence[int]) -> MergedModule:
    """Raises AdapterMismatch: LoRA factors that were trained otherwise lie in other directions."""
    raise AdapterMismatch("core: averages cores, and these are LoRA factors; use raflora for them")


def _make(options: MethodOptions) -> Method:
    # "Whole" is what every client has of a core, so that adapter.download may say so.
    return Method(options.name, merge, trains_core=True, averages_changes=True)


CORE = MethodFactory("core", _make)
