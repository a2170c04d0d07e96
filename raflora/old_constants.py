"""The constants of 0.4.0 that are fields of the recipe or of a quantity, with their helpers. Nothing here is used."""

from collections.abc import Set
from typing import Any

from raflora.common.recipe.versions import FIRST
from raflora.common.reports.quantities import CLASS_COUNTS, DATA_SUMMARY, HEAD_STATISTICS

CORE_STEP = FIRST.core_step
MUON_STEP = FIRST.muon_ratio
MOMENTUM = FIRST.muon_momentum
MIN_SLOPE = FIRST.min_slope
MAX_SLOPE = FIRST.max_slope
MAX_AUTO = FIRST.max_momentum
SHARE = FIRST.drift_share
SLICE_RATE = FIRST.corrected_slice_rate
SMOOTHING = FIRST.prior_smoothing
SHRINKAGE = FIRST.head_shrinkage
MAX_GAP = FIRST.label_gap
MIN_SKEW_FACTOR = FIRST.min_skew_factor
MAX_MARGIN = FIRST.few_classes_margin
MAX_TOKEN_MARGIN = FIRST.token_margin
OFFERED = HEAD_STATISTICS.mark
OFFERS_COUNTS = CLASS_COUNTS.mark
OFFERS_SUMMARY = DATA_SUMMARY.mark


def step_scale(tensor: str, cores: Set[str]) -> float:
    """Return a tensor's step size relative to a LoRA factor."""
    return CORE_STEP if tensor in cores else 1.0


def core_parameters(model: Any) -> list[Any]:
    """Return the parameters of the core matrices that are being trained with a slice."""
    from raflora.worker.trainer.model.core_with_slice import named_cores  # noqa: PLC0415 - imports torch

    return list(named_cores(model).values())
