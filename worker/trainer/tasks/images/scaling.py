"""Pictures of another size than the model's files ask for: smaller ones are faster, larger ones show more."""

from typing import Any

import torch

from raflora.worker.trainer.modes import asked
from raflora.worker.trainer.tasks.task import ModelError


def scale_to(pixels: int, processor: Any, model: Any) -> None:
    """Makes the processor give squares of this side. Raises ModelError if the model does not take them."""
    square = {"height": pixels, "width": pixels}
    cuts = bool(getattr(processor, "do_center_crop", None))
    processor.size = type(processor.size)(**({"shortest_edge": pixels} if cuts else square))
    if cuts:
        processor.crop_size = type(processor.crop_size)(**square)
    blank = torch.zeros(1, getattr(model.config, "num_channels", 3), pixels, pixels, device=model.device)
    try:
        with torch.no_grad() if blank.is_meta else asked(model):  # a model without weights is asked for its shape
            model(pixel_values=blank.to(model.dtype))
    except (ValueError, RuntimeError) as error:
        raise ModelError(
            f"data.image_size {pixels}: {type(model).__name__} does not take such pictures ({error}); leave it out, or "
            "name a multiple of the model's patches"
        ) from None
