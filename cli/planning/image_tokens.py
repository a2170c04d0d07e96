"""The share of an example's tokens that an image takes in a vision-language model."""

from importlib.util import find_spec

from raflora.common.errors import RafloraError
from raflora.worker.config import ModelConfig

_SIDE = 1024  # of the image that is counted, in pixels


def image_tokens_note(model: str, image_size: int | None, max_length: int, *, offline: bool) -> str:
    """Return a note with the tokens of one image, from the model's processor. No weights are read or downloaded."""
    unknown = f"The {max_length:,} tokens of an example include its images, whose tokens were not counted"
    if find_spec("torch") is None or find_spec("transformers") is None:
        return f"{unknown}: that needs raflora[worker]."
    from raflora.worker.trainer.model.base_model import resolve_folder  # noqa: PLC0415 - torch is slow and optional
    from raflora.worker.trainer.tasks.vision.processor import VisionProcessor  # noqa: PLC0415

    try:
        folder = resolve_folder(ModelConfig(path=model, offline=offline), with_weights=False)
        count = len(VisionProcessor(folder, image_size).tokens_of((_SIDE, _SIDE)))
    except RafloraError as error:
        return f"{unknown}: {error}"
    found = f"An image of {_SIDE} x {_SIDE} pixels takes {count:,} of an example's {max_length:,} tokens"
    if count >= max_length:
        return f"{found}, so it does not fit: raise data.max_length, or set data.image_size."
    return f"{found}. The memory estimate omits the vision tower's activations, which `raflora probe` measures."
