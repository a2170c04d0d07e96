"""The result types of `raflora doctor`. Each check has a name, a verdict, a finding and advice."""

from collections.abc import Iterable
from dataclasses import asdict, dataclass
from enum import StrEnum


class Verdict(StrEnum):
    """The outcome of a check."""

    OK = "ok"
    WARNING = "warning"
    FAILED = "failed"


@dataclass(frozen=True)
class Check:
    """The result of one check."""

    name: str
    verdict: Verdict
    found: str
    advice: str = ""  # how to fix the problem; empty if no action is needed


def ok(name: str, found: str) -> Check:
    """Return a passed check."""
    return Check(name, Verdict.OK, found)


def warning(name: str, found: str, advice: str = "") -> Check:
    """Return a warning: the setup works, but may fail later or not behave as intended."""
    return Check(name, Verdict.WARNING, found, advice)


def failed(name: str, found: str, advice: str = "") -> Check:
    """Return a failed check."""
    return Check(name, Verdict.FAILED, found, advice)


def worst(checks: Iterable[Check]) -> Verdict:
    """Return the most severe verdict among the checks."""
    found = {check.verdict for check in checks}
    return next((verdict for verdict in (Verdict.FAILED, Verdict.WARNING) if verdict in found), Verdict.OK)


def as_json(checks: Iterable[Check]) -> dict[str, object]:
    """Return the overall verdict and the checks for JSON output."""
    listed = list(checks)
    return {"verdict": str(worst(listed)), "checks": [asdict(check) for check in listed]}
