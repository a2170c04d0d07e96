"""The chart of the sites' gains over local-only training, for the terminal and the dashboard. Pure."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raflora.cli.reports.metrics_text import gains_words, mean_scope
from raflora.cli.watching.summary import count_unreported_gains
from raflora.v1 import status_pb2 as pb

if TYPE_CHECKING:
    from raflora.worker.agent.personalization.gain import Gain

MAX_BARS = 6
_VERDICTS = {"better": "better", "worse": "worse", "unclear": "inconclusive"}


type SiteGain = Gain | pb.Gain  # from the site's own file, or from the coordinator


@dataclass(frozen=True)
class Bar:
    """One site's gain. `low`, `value` and `high` are places on the chart's axis, from 0 to 1."""

    site: str
    low: float
    value: float
    high: float
    outcome: str  # a key of _VERDICTS
    figure: str
    verdict: str


@dataclass(frozen=True)
class GainChart:
    """The smallest gains, since they show where joining has not paid off."""

    caption: str
    bars: tuple[Bar, ...]
    zero: float  # the place of no gain
    scale: str  # the axis in words


def gain_chart(status: pb.FederationStatus) -> GainChart:
    """Lay out the chart."""
    gains = status.gains
    shown = gains.site_gains[:MAX_BARS]
    ends = [0.0, *(end for site in shown for end in _interval(site.gain))]
    start = min(ends)
    length = (max(ends) - start) or 1.0
    bars = []
    for site in shown:
        low, value, high = _interval(site.gain)
        outcome = "unclear" if abs(value) <= site.gain.give_or_take else "better" if value > 0 else "worse"
        metric = site.gain.metric_name or "accuracy"
        figure = format_gain(site.gain) + f" {metric}" * (metric != gains.metric_name)
        verdict = _VERDICTS[outcome] + ", lower loss" * site.has_lower_loss
        low, value, high = ((each - start) / length for each in (low, value, high))
        bars.append(Bar(site.client_id, low, value, high, outcome, figure, verdict))
    scale = (
        f"Scale: {100 * start:+.1f} to {100 * max(ends):+.1f} points. "
        "The vertical line is no gain, and the thin one the 95 % interval."
    )
    return GainChart(_caption(status, len(bars)), tuple(bars), abs(start) / length, scale if bars else "")


def format_gain(gain: SiteGain) -> str:
    """Format a gain in percentage points, such as "+4.1 ± 2.0"."""
    federated = gain.together if gain.kept == "together" else gain.home
    # Subtract the rounded scores, so that the gain matches the numbers displayed next to it.
    return f"{round(100 * federated, 1) - round(100 * gain.alone, 1):+.1f} ± {100 * gain.give_or_take:.1f}"


def _caption(status: pb.FederationStatus, num_bars: int) -> str:
    """State the mean gain, and count the sites as far as the bars do not show them."""
    gains = status.gains
    silent = count_unreported_gains(status)
    mean, rest = gains_words(gains, silent)
    if num_bars == gains.sites:
        rest = mean_scope(gains) + f"; {silent} more did not report" * bool(silent)
    elif num_bars:
        rest += f". The {num_bars} smallest gains"
    if gains.metric_name == status.summary.score.metric:  # the headline has named it
        rest = rest.removeprefix(f" of {gains.metric_name}")
    return f"Gain over local-only training: {mean}{rest}"


def _interval(gain: pb.Gain) -> tuple[float, float, float]:
    difference = (gain.together if gain.kept == "together" else gain.home) - gain.alone
    return difference - gain.give_or_take, difference, difference + gain.give_or_take
