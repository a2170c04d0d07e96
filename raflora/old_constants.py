"""The constants of 0.4.0 that are fields of the recipe or of a quantity, with their helpers. Nothing here is used."""

from collections.abc import Set
from typing import Any

from raflora.common.recipe.versions import FIRST
from raflora.common.reports.quantities import CLASS_COUNTS, DATA_SUMMARY, HEAD_STATISTICS

CORE_STEP, MUON_STEP, MOMENTUM = FIRST.core_step, FIRST.muon_ratio, FIRST.muon_momentum
MIN_SLOPE, MAX_SLOPE, MAX_AUTO = FIRST.min_slope, FIRST.max_slope, FIRST.max_momentum
SHARE, SLICE_RATE, SMOOTHING = FIRST.drift_share, FIRST.corrected_slice_rate, FIRST.prior_smoothing
SHRINKAGE, MAX_GAP, MIN_SKEW_FACTOR = FIRST.head_shrinkage, FIRST.label_gap, FIRST.min_skew_factor
MAX_MARGIN, MAX_TOKEN_MARGIN = FIRST.few_classes_margin, FIRST.token_margin
OFFERED, OFFERS_COUNTS, OFFERS_SUMMARY = HEAD_STATISTICS.mark, CLASS_COUNTS.mark, DATA_SUMMARY.mark


def step_scale(tensor: str, cores: Set[str]) -> float:
    """Return a tensor's step size relative to a LoRA factor."""
    return CORE_STEP if tensor in cores else 1.0


def core_parameters(model: Any) -> list[Any]:
    """Return the parameters of the core matrices that are being trained with a slice."""
    from raflora.worker.trainer.model.core_with_slice import named_cores  # noqa: PLC0415 - imports torch

    return list(named_cores(model).values())
