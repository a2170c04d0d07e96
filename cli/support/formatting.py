"""Human-readable formatting of durations, percentages, counts and untrusted strings.

All functions are pure and independent of the terminal.
"""

import math
import re
from collections.abc import Sequence

from raflora.common.text.timestamps import DAY_SECONDS

NOTHING = "-"  # placeholder for a missing value, such as an accuracy that was not measured

_CONTROLS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
_MINUTE = 60.0
_HOUR = 3600.0


def plain(text: str) -> str:
    """Replace line breaks and control characters, so that a remote string cannot control the operator's terminal."""
    return "".join(c if c.isprintable() else "\N{REPLACEMENT CHARACTER}" for c in text)


def plain_lines(text: str) -> str:
    """Replace only what can control a terminal, so that prose keeps its lines, its kinds of spaces and its joiners."""
    return _CONTROLS.sub("\N{REPLACEMENT CHARACTER}", text.replace("\r", ""))


def human_seconds(seconds: float) -> str:
    """Format a duration: 3.21 -> "3.2 s", 75 -> "1 min 15 s", 4000 -> "1 h 6 min"."""
    if not math.isfinite(seconds):
        return NOTHING
    if seconds < _MINUTE:
        return f"{seconds:.1f} s"
    if seconds < _HOUR:
        return f"{int(seconds // _MINUTE)} min {int(seconds % _MINUTE)} s"
    if seconds < DAY_SECONDS:
        return f"{int(seconds // _HOUR)} h {int(seconds % _HOUR // _MINUTE)} min"
    return f"{int(seconds // DAY_SECONDS)} d {int(seconds % DAY_SECONDS // _HOUR)} h"


def percent(share: float) -> str:
    """Format a fraction: 0.412 -> "41.2 %". A positive value never shows as zero: 2e-7 -> "<0.0001 %"."""
    if not math.isfinite(share):
        return NOTHING
    hundredths = round(100 * share, 4)
    if share > 0 and not hundredths:
        return "<0.0001 %"
    return f"{hundredths:.1f} %" if share == 0 or hundredths >= 0.1 else f"{hundredths:.1g} %"


def decimals(value: float) -> str:
    """Format a loss or a ratio with three decimal places."""
    return f"{value:.3f}" if math.isfinite(value) else NOTHING


def rank_range(low: int, high: int) -> str:
    """Format the rank indices [low, high) as a 1-based range: (0, 2) -> "1-2", (4, 5) -> "5"."""
    return f"{low + 1}-{high}" if high > low + 1 else f"{high}"


def counted(number: int, noun: str) -> str:
    """Format a count with its noun: (1, "client") -> "1 client", (2, "client") -> "2 clients"."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def named(names: Sequence[str], most: int = 3) -> str:
    """List the first `most` names: ("a", "b", "c", "d") -> "a, b, c and 1 more"."""
    more = f" and {len(names) - most} more" if len(names) > most else ""
    return ", ".join(map(plain, names[:most])) + more


def split_commas(given: Sequence[str]) -> tuple[str, ...]:
    """Return the names in the values of a repeatable flag: ("a, b", "c") -> ("a", "b", "c")."""
    return tuple(name.strip() for each in given for name in each.split(",") if name.strip())


def split_labels(given: tuple[str, ...]) -> tuple[str, ...]:
    """Split a single value of --labels at its commas, as `raflora init` does. No head has only one class."""
    return split_commas(given) if len(given) == 1 else given
