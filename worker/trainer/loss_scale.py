"""float16's loss scale across rounds.

Each round has a new Trainer, whose scaler starts at 65,536 and skips one step for each halving that the model needs.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import structlog
from transformers import TrainerCallback

from raflora.worker.trainer.attributes import override_attributes, with_callback
from raflora.worker.trainer.model.adapter import AdaptedModel

log = structlog.get_logger()


class _SkippedSteps(TrainerCallback):
    """Counts the steps that lower the scale. With a fused optimizer, accelerate does not notice them."""

    def __init__(self, scaler: Any) -> None:
        self._scaler = scaler
        self.scale = scaler.get_scale()
        self.count = 0

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        self.scale = self._scaler.get_scale()  # a checkpoint may have restored another

    def on_optimizer_step(self, *_: Any, **__: Any) -> None:
        scale = self._scaler.get_scale()
        self.count += scale < self.scale
        self.scale = scale


@contextmanager
def kept_loss_scale(trainer: Any, model: AdaptedModel) -> Iterator[None]:
    """Start from the scale at which the model's last successful training ended, and log any skipped steps."""
    scaler = trainer.accelerator.scaler
    if scaler is None or not scaler.is_enabled():
        yield
        return
    if model.scaler_state:
        scaler.load_state_dict(model.scaler_state)
    skipped = _SkippedSteps(scaler)
    with with_callback(trainer, skipped), _unscaling_on_host(scaler) if model.has_host_factors else nullcontext():
        yield
    model.scaler_state = scaler.state_dict()
    if skipped.count:
        steps = trainer.state.global_step
        log.warning(
            "steps overflowed in float16 and were skipped", skipped=skipped.count, steps=steps, loss_scale=skipped.scale
        )


def _unscaling_on_host(scaler: Any) -> AbstractContextManager[None]:
    """The scaler copies its scale to each gradient's device without waiting, which is only safe from the host."""
    unscale = scaler._unscale_grads_

    def from_host(optimizer: Any, inverse_scale: Any, found_inf: Any, allow_fp16: bool) -> Any:
        return unscale(optimizer, inverse_scale.cpu(), found_inf.cpu(), allow_fp16)

    return override_attributes(scaler, {"_unscale_grads_": from_host})
