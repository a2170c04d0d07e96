"""Durations as people write and read them."""

import re

_UNIT_SECONDS = {"d": 86_400, "h": 3600, "min": 60, "m": 60, "s": 1}
_PART = re.compile(r"(\d{1,6}(?:\.\d{1,6})?) ?(d|h|min|m|s) ?")
NO_LIMIT = "off"


def parse_duration(text: str) -> float:
    """Return the seconds of a text such as "12h" or "1h30m", or 0 for "off". Raises ValueError."""
    if text == NO_LIMIT:
        return 0.0
    seconds = sum(float(number) * _UNIT_SECONDS[unit] for number, unit in _PART.findall(text))
    if _PART.sub("", text) or not seconds:
        raise ValueError(f'expected a duration such as "12h", "90m" or "2d", or "{NO_LIMIT}"')
    return seconds


def approximate_duration(seconds: float) -> str:
    """Format an estimate: "42 s", "57 min", "3.2 h" or "4.5 days"."""
    if seconds < 180:
        return f"{seconds:.0f} s"
    if seconds < 3 * 3600:
        return f"{seconds / 60:.0f} min"
    return f"{seconds / 3600:.1f} h" if seconds < 2 * 86_400 else f"{seconds / 86_400:.1f} days"
