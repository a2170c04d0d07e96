"""The kinds of layers that PEFT tries when it adds LoRA."""

from contextlib import AbstractContextManager
from typing import Any

from peft.tuners.lora import model as lora_model

from raflora.worker.trainer.attributes import override_attributes
from raflora.worker.trainer.modes import is_quantized

_LOOKUPS = ("is_bnb_available", "is_bnb_4bit_available")


def without_needless_imports(base: Any) -> AbstractContextManager[None]:
    """Keep PEFT from importing bitsandbytes, and with it torch's compiler, for a model that is not quantized."""
    return override_attributes(lora_model, {} if is_quantized(base) else dict.fromkeys(_LOOKUPS, lambda: False))
