"""Each adapter's identifier tests and audits at this site, for whoever exports the adapter later.

A result holds only counts and a verdict, so it outlasts `raflora delete-texts` and opt-outs, as the weights do.
A later test may search for less, so it replaces no earlier one.
"""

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


@dataclass(frozen=True)
class _Result:
    day: date
    line: str
    is_clean: bool  # of the identifier test
    recites: bool
    verdict: Verdict | None  # of all tests of an audit; None: the short test at the end of a run

    @property
    def has_finding(self) -> bool:
        return self.recites or self.verdict in (Verdict.LEAKS, Verdict.REVIEW)

    @property
    def text(self) -> str:
        if self.verdict is None:
            return f"short test at the end of this site's run, {self.day}: {self.line}"
        return f"audit at this site, {self.day}: {self.verdict}. {self.line}"


_RESULTS = TypeAdapter(list[_Result])


def record_identifier_test(
    state_dir: Path, digest: str, found: Recitation, verdict: Verdict | None = None, passages: str = ""
) -> None:
    """Add a result to those of the weights with this SHA-256. An audit also has a verdict, and any line on passages."""
    new = _Result(datetime.now(UTC).date(), found.line + passages, found.is_clean, bool(found.recited), verdict)
    earlier = [one for one in _results_of(state_dir, digest) if one != new]
    write_durably(_path_for(state_dir, digest), _RESULTS.dump_json([*earlier, new]))


def identifier_test_lines(state_dir: Path, digest: str) -> list[str]:
    """Say what is known of the weights with this SHA-256. Only an audit that has found nothing is no warning."""
    results = _results_of(state_dir, digest)
    if not results:
        return [f"warning: this site has no identifier test of this adapter. {_AUDIT_FIRST}"]
    audits = [one for one in results if one.verdict]
    latest = (audits or results)[-1]
    level = "note" if latest.is_clean and latest.verdict in (Verdict.PASSED, Verdict.TOO_SMALL) else "warning"
    lines = [f"{level}: {latest.text} {_OTHER_SITES if audits else _AUDIT_FIRST}"]
    findings = [one for one in results if one.has_finding]
    worst = [one for one in findings if one.recites] or findings
    if worst and latest not in worst:
        lines.append(f"warning: a test with other options or data found more; {worst[-1].text}")
    return lines


def _results_of(state_dir: Path, digest: str) -> list[_Result]:
    try:
        return _RESULTS.validate_json(_path_for(state_dir, digest).read_bytes())
    except (OSError, ValueError):
        return []


def _path_for(state_dir: Path, digest: str) -> Path:
    return state_dir / _FOLDER / f"{digest}.json"
