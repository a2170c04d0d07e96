"""Human-readable timestamps. This module never reads the clock."""

import time

DAY_SECONDS = 86_400.0


def format_timestamp(seconds: float) -> str:
    """Format Unix seconds, for example as "2026-11-23 04:05 UTC"."""
    try:
        return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(seconds))
    except OverflowError, ValueError, OSError:
        return "an out-of-range time"
