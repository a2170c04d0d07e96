"""The trainer's part of drift correction (common/lora/drift.py)."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from transformers import TrainerCallback, TrainerState, TrainingArguments

from raflora.common.lora.adapter import Array
from raflora.common.recipe.versions import Recipe
from raflora.worker.trainer.attributes import with_callback
from raflora.worker.trainer.model.core_with_slice import core_drifts, named_cores


class DriftCorrection(TrainerCallback):
    """The drift of the cores, which is added in equal parts, one after each step."""

    def __init__(self, cores: Iterable[torch.Tensor], drifts: list[Array]) -> None:
        pairs = zip(cores, drifts, strict=True) if drifts else ()
        self._drifts = [(core, core.new_tensor(drift) / Recipe.core_step) for core, drift in pairs]
        self._added = 0.0

    def on_optimizer_step(self, args: TrainingArguments, state: TrainerState, *_: Any, **__: Any) -> None:  # noqa: ARG002
        """Add this step's part."""
        self.add(1.0 / state.max_steps)

    def snapshot(self) -> dict[str, torch.Tensor]:
        """See Resumable."""
        return {"drift/added": torch.tensor(self._added, dtype=torch.float64)}

    def restore(self, saved: Mapping[str, torch.Tensor]) -> None:
        """See Resumable."""
        self._added = float(saved.get("drift/added", 0.0))

    def undo(self) -> None:
        """Remove what was added, so that the cores hold only the site's own steps."""
        self.add(-self._added)

    def add(self, part: float) -> None:
        """Add this share of the drift."""
        self._added += part
        if self._drifts:
            cores, drifts = zip(*((core.detach(), drift.to(core.device)) for core, drift in self._drifts), strict=True)
            torch._foreach_add_(cores, drifts, alpha=part)


@contextmanager
def corrected_drift(trainer: Any, model: torch.nn.Module) -> Iterator[DriftCorrection]:
    """Within the context, add the cores' drift step by step. It is removed again at the end."""
    drift = DriftCorrection(named_cores(model).values(), core_drifts(model))
    try:
        with with_callback(trainer, drift):
            yield drift
    finally:
        drift.undo()
