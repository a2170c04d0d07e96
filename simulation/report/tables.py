"""The tables of a report, and their number formats. Pure. A value that was not measured becomes an empty cell."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from raflora.simulation.report.summary import ArmSummary, Spread

MEBI = 1 << 20


def spread_text(spread: Spread, text_of: Callable[[float], str]) -> str:
    """Format a spread, such as "86.8 ± 0.1 (3)". The standard deviation is omitted for a single seed."""
    if not spread.n:
        return ""
    deviation = f" ± {text_of(spread.sd).removeprefix('+')}" if math.isfinite(spread.sd) else ""
    return f"{text_of(spread.mean)}{deviation} ({spread.n})"


def points(share_of_one: float) -> str:
    """Format a fraction as a percentage: 0.8683 -> "86.8"."""
    return f"{100 * share_of_one:.1f}" if math.isfinite(share_of_one) else ""


def signed_points(share_of_one: float) -> str:
    """Format a difference in percentage points: 0.083 -> "+8.3"."""
    return f"{100 * share_of_one:+.1f}" if math.isfinite(share_of_one) else ""


def share(value: float) -> str:
    """Format a fraction that may be tiny: 0.214 -> "0.214", 0.00016 -> "1.6e-4", 0 -> "0"."""
    if not math.isfinite(value):
        return ""
    if value == 0 or value >= 0.001:
        return f"{value:.3f}" if value else "0"
    mantissa, exponent = f"{value:.1e}".split("e")
    return f"{mantissa}e{int(exponent)}"


def decimals(value: float, places: int) -> str:
    """Format a value with a fixed number of decimal places."""
    return f"{value:.{places}f}" if math.isfinite(value) else ""


def mebi(size_bytes: float) -> str:
    """Format bytes as MiB with three significant digits: 12_345_678 -> "11.8"."""
    if not math.isfinite(size_bytes):
        return ""
    size = size_bytes / MEBI
    return f"{size:.0f}" if size >= 100 else f"{size:.3g}"


def runs_text(summary: ArmSummary) -> str:
    """Format the number of finished, diverged and stopped runs, such as "2, 1 diverged"."""
    stopped = len(summary.lost) - summary.diverged
    parts = [str(summary.finished)]
    parts += [f"{summary.diverged} diverged"] if summary.diverged else []
    parts += [f"{stopped} stopped"] if stopped else []
    return ", ".join(parts)


@dataclass(frozen=True)
class Cell:
    """A cell's text, and whether it is the best or the worst in its column."""

    text: str
    mark: str = ""


@dataclass(frozen=True)
class Table:
    """A table of the report. The first cell of each row is its heading."""

    caption: str
    head: Sequence[str]
    rows: Sequence[Sequence[str | Cell]]
