"""Adapters with core matrices, as a site starts from them."""

from raflora.common.lora.adapter import Adapter
from raflora.common.lora.core_matrix import balanced, with_zero_cores


def prepare_for_core_training(adapter: Adapter, *, balances: bool = True) -> Adapter:
    """Convert an effective global adapter to the starting point of clients that train a slice and a core matrix."""
    modules = {name: balanced(name, factors) if balances else factors for name, factors in adapter.modules.items()}
    return with_zero_cores(Adapter(modules, adapter.tensors), adapter.rank)
