"""How the updates behind an adapter were protected. It travels with every export."""

from dataclasses import dataclass

from raflora.common.reports.clearance import UNTESTED
from raflora.common.text.formatting import plain

MAX_GROUP_BY_CHARS = 100


def unit_in_words(unit: str, group_by: str) -> str:
    """Say what a claimed budget protects: "per person (patient_id)", "per encounter_id" or "per record".

    `group_by` is a site's text. The result is one printable line, which any markup must still escape.
    """
    column = plain(group_by, MAX_GROUP_BY_CHARS)
    if unit == "person":
        return f"per person ({column})" if column else "per person"
    if unit == "group":
        return f"per {column or 'group'}"
    return "per record" if unit == "record" else "unit not disclosed"


@dataclass(frozen=True)
class ProtectionSummary:
    """A federation's secure aggregation, and the privacy budgets that its sites claim (raflora.v1.Protection)."""

    secure_aggregation: bool
    min_organisations: int  # in every sum; 0 without secure aggregation
    num_sites: int  # whose data the adapter holds
    num_private_sites: int  # that claimed a budget for all of these data, which the coordinator cannot verify
    max_epsilon: float | None = None  # None if no site claims a budget
    max_delta: float | None = None

    @property
    def aggregation_in_words(self) -> str:
        """Whether secure aggregation was used, for people."""
        if not self.secure_aggregation:
            return "no: the coordinator received each site's update"
        return f"yes: the coordinator received only sums over {self.min_organisations} or more organizations"

    @property
    def budgets_in_words(self) -> str:
        """The claimed privacy budgets, for people."""
        if self.max_epsilon is None or self.max_delta is None:
            return "no site claimed a privacy budget"
        return (
            f"{self.num_private_sites} of {self.num_sites} sites claimed a privacy budget, with epsilon "
            f"up to {self.max_epsilon:g} and delta up to {self.max_delta:.2g}, which the coordinator cannot verify"
        )


@dataclass(frozen=True)
class SiteRecord:
    """What an adapter holds of one site (raflora.v1.SiteRecord)."""

    client_id: str
    updates: int = 0
    is_in_head: bool = False  # its head statistics
    has_withdrawn: bool = False
    is_tested: bool = False  # for leakage
    epsilon: float | None = None  # this field and the rest are the weakest that the site claimed for these data
    delta: float | None = None
    unit: str = ""
    shares_noise: bool = False
    group_by: str = ""
    is_in_bases: bool = False  # the initial adapter's directions come from its data
    passes: float | None = None  # over its training records; None: the coordinator did not say
    partial_updates: int = 0
    clearance: str = UNTESTED  # see clearance.py

    @property
    def holds_data(self) -> bool:
        """Whether the adapter holds anything of the site."""
        return bool(self.updates) or self.is_in_head or self.is_in_bases


@dataclass(frozen=True)
class PrivacyRecord:
    """The sites behind an adapter, and its leakage test (raflora.v1.PrivacyRecord)."""

    sites: tuple[SiteRecord, ...] = ()
    leakage: tuple[float, ...] = ()  # the sum of the tested sites' `leakage_vector`; empty: not tested
    initial_findings: tuple[str, ...] = ()  # on the adapter of its warm start
