"""The factor on a float16 model's loss, without which small gradients would round to zero.

It follows the rule of torch's GradScaler. That class decides for each optimizer by itself, and does not wait for its
copies between a GPU and offloaded factors. The scale lasts across rounds, since finding it skips a step per halving.
"""

from collections.abc import Mapping, Sequence

import structlog
import torch

from raflora.worker.trainer.model.adapter import AdaptedModel

_FIRST_SCALE = 65536.0
_GROWTH_STEPS = 2000  # without an overflow, after which the scale doubles

log = structlog.get_logger()


class LossScale:
    """The scale during one round. It does nothing in another dtype."""

    def __init__(self, model: AdaptedModel) -> None:
        self._model = model
        self._is_used = model.dtype == torch.float16
        self._scale, self._good_steps = model.loss_scale or (_FIRST_SCALE, 0)
        self._skipped = 0

    def scaled(self, loss: torch.Tensor) -> torch.Tensor:
        """Return what the backward pass starts from."""
        return loss * self._scale if self._is_used else loss

    def unscale(self, parameters: Sequence[torch.Tensor]) -> bool:
        """Remove the scale from the gradients, and return whether the step can be taken."""
        gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
        if not (self._is_used and gradients):
            return True
        torch._foreach_div_(gradients, self._scale)
        if not torch.nn.utils.get_total_norm(gradients).isfinite():
            self._scale /= 2
            self._good_steps = 0
            self._skipped += 1
            return False
        self._good_steps = (self._good_steps + 1) % _GROWTH_STEPS
        if not self._good_steps:
            self._scale *= 2
        return True

    def keep(self, steps: int) -> None:
        """Leave the scale for the model's next training, and log any skipped steps."""
        self._model.loss_scale = self._scale, self._good_steps
        if self._skipped:
            found = {"skipped": self._skipped, "steps": steps, "loss_scale": self._scale}
            log.warning("steps overflowed in float16 and were skipped", **found)

    def snapshot(self) -> dict[str, torch.Tensor]:
        """See Resumable."""
        return {"loss_scale": torch.tensor([self._scale, self._good_steps], dtype=torch.float64)}

    def restore(self, saved: Mapping[str, torch.Tensor]) -> None:
        """See Resumable."""
        if "loss_scale" in saved:
            scale, good_steps = saved["loss_scale"].tolist()
            self._scale = scale
            self._good_steps = int(good_steps)
