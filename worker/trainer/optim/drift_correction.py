"""The trainer's part of drift correction (common/lora/drift.py)."""

from collections.abc import Iterable, Mapping

import torch

from raflora.common.lora.adapter import Array
from raflora.common.recipe.versions import Recipe


class DriftCorrection:
    """The drift of the cores, which is added in equal parts, one after each step."""

    def __init__(self, cores: Iterable[torch.Tensor], drifts: list[Array]) -> None:
        pairs = zip(cores, drifts, strict=True) if drifts else ()
        self._drifts = [(core, core.new_tensor(drift) / Recipe.core_step) for core, drift in pairs]
        self._added = 0.0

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
