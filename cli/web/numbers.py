"""Conversion of floats for the dashboard's JSON: rounded to keep responses small, and null if not finite."""

import math

_DIGITS = 5


def json_number(value: float) -> float | None:
    """Round to five significant digits. Return None for NaN or infinity, such as a diverged loss."""
    return float(f"{value:.{_DIGITS}g}") if math.isfinite(value) else None
