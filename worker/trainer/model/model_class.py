"""The choice of the transformers class that loads a checkpoint.

For Qwen3.5, AutoModelForCausalLM loads only the language model, under names that the checkpoint does not have. The
adapted layers' names therefore select the class, so that federations and adapters of both kinds load.
"""

from collections.abc import Iterable
from typing import Any

from transformers import MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING, AutoModelForImageTextToText

from raflora.common.tasks import task_spec
from raflora.worker.layer_names import are_multimodal
from raflora.worker.trainer.tasks.registry import task_named


def model_class(task: str, model_config: Any, layers: Iterable[str]) -> Any:
    """Return the Auto class whose model has these layers, which are names or patterns."""
    is_wanted = task_spec(task).is_language_model and are_multimodal(layers)
    if is_wanted and type(model_config) in MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING:
        return AutoModelForImageTextToText
    return task_named(task).auto_class
