"""Guards against Hub kernels and torch's Triton operators. The simulation's fork server imports this module first."""

from raflora.common.settings import disable_native_jit
from raflora.worker.trainer.hub_code import refuse_hub_code

disable_native_jit()
refuse_hub_code()
