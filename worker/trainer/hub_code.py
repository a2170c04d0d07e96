"""Guards that stop training and evaluation from downloading compiled kernels from a model hub.

transformers 5.26 and later downloads them through its dependency `kernels`, and bitsandbytes also uses that package.
"""

import sys
from typing import Any

from raflora.common.settings import chooses_hub_kernels, no_hub_kernels, unset_hub_kernels


def refuse_hub_code() -> None:
    """Disable hub kernels for this process and its children. Call this before transformers is imported."""
    no_hub_kernels()
    if "transformers" not in sys.modules:
        # Some code paths ignore the environment variable (4-bit weights on a CPU, an attention kernel named by the
        # model). They have a fallback if the package is not installed, so make it look uninstalled.
        sys.modules.setdefault("kernels", None)  # type: ignore[arg-type] # None makes the import fail


def disable_script_hub_kernels() -> None:
    """Disable hub kernels for a custom script unless USE_HUB_KERNELS is set; the script may still import `kernels`."""
    if not chooses_hub_kernels():
        no_hub_kernels()
    if sys.modules.get("kernels", sys) is None:  # blocked by the fork server
        del sys.modules["kernels"]


def disable_model_hub_kernels(model: Any) -> None:
    """Disable hub kernels on a model that a custom script has already loaded, unless the user chose them."""
    loaded = [module for module in getattr(model, "modules", tuple)() if getattr(module, "use_kernels", False)]
    if chooses_hub_kernels() or any(getattr(module, "kernel_config", None) is not None for module in loaded):
        return
    unset_hub_kernels()
    for module in loaded:
        if hasattr(module, "reset_kernels"):  # before transformers 5.26, kernels are on only if the user enabled them
            module.use_kernels = False
    no_hub_kernels()
