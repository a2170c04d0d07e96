"""Each adapter's identifier tests and audits at this site, for whoever exports the adapter later.

A result holds only counts and a verdict, so it outlasts `raflora delete-texts` and opt-outs, as the weights do.
A later test may search for less, so it replaces no earlier one.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime
from pathlib import Path

from pydantic import TypeAdapter

from raflora.common.reports.leakage import Verdict
from raflora.common.system.durable import write_durably
from raflora.worker.recitation import Recitation

_FOLDER = "identifier-tests"
_AUDIT_FIRST = "Run `raflora audit` at each site before you share it."
_OTHER_SITES = "Each other site must test its own records."
_PASSES = (Verdict.CLEARED, Verdict.PASSED, Verdict.TOO_SMALL)
_ALARMS = (Verdict.REVIEW, Verdict.LEAKS, Verdict.RECITES)  # ending with the worst


@dataclass(frozen=True)
class _Result:
    day: date
    line: str
    is_clean: bool  # of the identifier test
    num_given_away: int
    num_unsure: int
    num_real_in_prompts: int  # only stored tests have any; they could not ask for these
    verdict: Verdict | None  # None: a stored test at the end of a run, which had no verdict

    @property
    def amounts(self) -> tuple[int, ...]:
        """How much the test has found of each kind."""
        alarm = _ALARMS.index(self.verdict) + 1 if self.verdict in _ALARMS else 0
        return (self.num_given_away, alarm, self.num_unsure, self.num_real_in_prompts)

    @property
    def text(self) -> str:
        if self.verdict is None:
            return f"short test at the end of this site's run, {self.day}: {self.line}"
        return f"audit at this site, {self.day}: {self.verdict}. {self.line}"


_RESULTS = TypeAdapter(list[_Result])


def record_identifier_test(state_dir: Path, digest: str, found: Recitation) -> None:
    """Add a result to those of the weights with this SHA-256."""
    counts = (found.num_given_away, found.num_unsure, 0)
    new = _Result(datetime.now(UTC).date(), found.line, found.verdict is Verdict.CLEARED, *counts, found.verdict)
    earlier = [one for one in _results_of(state_dir, digest) if one != new]
    write_durably(_path_for(state_dir, digest), _RESULTS.dump_json([*earlier, new]))


def identifier_test_lines(state_dir: Path, digest: str) -> list[str]:
    """Say what is known of the weights with this SHA-256. Only an audit that has found nothing is no warning."""
    results = _results_of(state_dir, digest)
    if not results:
        return [f"warning: this site has no identifier test of this adapter. {_AUDIT_FIRST}"]
    audits = [one for one in results if one.verdict]
    latest = (audits or results)[-1]
    level = "note" if latest.is_clean and latest.verdict in _PASSES else "warning"
    return [
        f"{level}: {latest.text} {_OTHER_SITES if audits else _AUDIT_FIRST}",
        *(f"warning: a test with other options or data found more; {one.text}" for one in _beyond(latest, results)),
    ]


def _beyond(latest: _Result, results: Sequence[_Result]) -> list[_Result]:
    """Return for each kind of finding the test that has found the most, unless one that is shown has as much."""
    shown = [latest]
    for kind in range(len(latest.amounts)):
        most = max(results, key=lambda one: (one.amounts[kind], one.amounts))
        if all(one.amounts[kind] < most.amounts[kind] for one in shown):
            shown.append(most)
    return shown[1:]


def _results_of(state_dir: Path, digest: str) -> list[_Result]:
    try:
        return _RESULTS.validate_json(_path_for(state_dir, digest).read_bytes())
    except (OSError, ValueError):
        return []


def _path_for(state_dir: Path, digest: str) -> Path:
    return state_dir / _FOLDER / f"{digest}.json"
