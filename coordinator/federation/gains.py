"""What sites report of the result: their gains, what it keeps of the base model, and its leakage audit."""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from math import isfinite

from raflora.common.errors import InvalidRequest
from raflora.common.reports.retention import Retention
from raflora.common.telemetry.metric_names import GAIN_METRICS

KEPT = ("alone", "together", "home")


@dataclass(frozen=True)
class Gain:
    """A site's test score with local-only training (`alone`), federated (`together`) and personalized (`home`)."""

    alone: float
    together: float
    home: float
    give_or_take: float  # half-width of the 95% confidence interval of `difference`
    kept: str  # one of KEPT: the adapter that the site keeps
    metric_name: str = ""  # one of GAIN_METRICS; empty: accuracy
    further: Mapping[str, float] = field(default_factory=dict)  # some of FURTHER_GAIN_FIGURES

    @property
    def difference(self) -> float:
        """The site's gain from the federation. Negative if local-only training was better."""
        return (self.home if self.is_personalized else self.together) - self.alone

    @property
    def is_personalized(self) -> bool:
        """Whether `difference` is that of the personalized adapter, and not of the global one."""
        return self.kept != "together"

    @property
    def is_clear(self) -> bool:
        """Whether the confidence interval excludes 0."""
        return abs(self.difference) > self.give_or_take

    @property
    def has_lower_loss(self) -> bool | None:
        """Whether the site's loss is clearly below its loss alone. None if it has not reported them."""
        names = ("alone_loss", "home_loss" if self.is_personalized else "together_loss", "loss_give_or_take")
        if not self.further.keys() >= set(names):
            return None
        alone, joined, margin = (self.further[name] for name in names)
        return alone - joined > margin


@dataclass(frozen=True)
class GainReported:
    """The journal event for a gain that a site reported."""

    client_id: str
    gain: Gain


@dataclass(frozen=True)
class Gains:
    """A summary of all reported gains."""

    sites: int
    better: int  # sites whose confidence interval lies above 0
    worse: int  # sites whose confidence interval lies below 0
    mean: float  # over the sites that report `metric_name`
    metric_name: str = ""  # the most common metric
    mean_sites: int = 0  # the sites behind `mean`
    personalized_sites: int = 0  # those of them whose gain is the personalized adapter's
    global_mean: float = 0.0  # `mean` with the global adapter at every site


def check_gain(gain: Gain, client_id: str) -> None:
    """Raise InvalidRequest unless all values are fractions from 0 to 1 and the names are known."""
    shares = (gain.alone, gain.together, gain.home, gain.give_or_take)
    if not all(isfinite(share) and 0 <= share <= 1 for share in shares):
        raise InvalidRequest(f"client {client_id!r}: a gain of {shares}; expected fractions from 0 to 1, not percent")
    if not all(map(isfinite, gain.further.values())):
        raise InvalidRequest(f"client {client_id!r}: a gain with {dict(gain.further)}; expected finite numbers")
    if gain.kept not in KEPT:
        raise InvalidRequest(f"client {client_id!r}: kept {gain.kept[:20]!r}; one of {', '.join(KEPT)} is expected")
    if gain.metric_name and gain.metric_name not in GAIN_METRICS:
        known = ", ".join(sorted(GAIN_METRICS))
        raise InvalidRequest(f"client {client_id!r}: a gain in {gain.metric_name[:20]!r}; one of {known} is expected")


def gains_of(gains: Iterable[Gain]) -> Gains | None:
    """Summarize the gains, or return None if there are none."""
    reported = list(gains)
    if not reported:
        return None
    clear = [gain.difference for gain in reported if gain.is_clear]
    better = sum(difference > 0 for difference in clear)
    names = [gain.metric_name or "accuracy" for gain in reported]
    name, count = Counter(sorted(names)).most_common(1)[0]
    averaged = [gain for gain, own in zip(reported, names, strict=True) if own == name]
    return Gains(
        sites=len(reported),
        better=better,
        worse=len(clear) - better,
        mean=sum(gain.difference for gain in averaged) / count,
        metric_name=name,
        mean_sites=count,
        personalized_sites=sum(gain.is_personalized for gain in averaged),
        global_mean=sum(gain.together - gain.alone for gain in averaged) / count,
    )


@dataclass(frozen=True)
class RetentionReported:
    """The journal event for a site's check of this round's adapter."""

    round: int
    retention: Retention

    def replaces(self, earlier: RetentionReported | None) -> bool:
        """Return whether this check is shown. Rounding differs between the sites, and the worst result counts."""
        return earlier is None or earlier.round != self.round or self._severity > earlier._severity

    @property
    def _severity(self) -> tuple[bool, int, int]:
        found = self.retention
        return found.has_clear_loss, sum(found.base) - sum(found.kept), sum(found.base)


@dataclass(frozen=True)
class ClearanceReported:
    """The journal event for a site's word on a round's adapter."""

    client_id: str
    round: int
    clearance: str
