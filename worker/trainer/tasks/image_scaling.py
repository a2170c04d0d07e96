"""Support for an image size other than the model's default. Smaller images are faster, and larger ones show more."""

from typing import Any

import torch

from raflora.worker.trainer.modes import evaluation_mode
from raflora.worker.trainer.tasks.task import ModelError


def scale_to(pixels: int, processor: Any, model: Any) -> None:
    """Make the processor output squares of `pixels` per side. Raises ModelError if the model rejects that size."""
    square = {"height": pixels, "width": pixels}
    crops = bool(getattr(processor, "do_center_crop", None))
    processor.size = type(processor.size)(**({"shortest_edge": pixels} if crops else square))
    if crops:
        processor.crop_size = type(processor.crop_size)(**square)
    blank = torch.zeros(1, getattr(model.config, "num_channels", 3), pixels, pixels, device=model.device)
    try:
        # On the meta device, only shapes are checked.
        with torch.no_grad() if blank.is_meta else evaluation_mode(model):
            model(pixel_values=blank.to(model.dtype))
    except (ValueError, RuntimeError) as error:
        raise ModelError(
            f"data.image_size {pixels}: {type(model).__name__} does not accept this size ({error}); remove the "
            "setting, or use a multiple of the model's patch size"
        ) from None
