"""Each adapter's identifier tests and audits at this site, for whoever exports the adapter later.

A result holds only counts and a verdict, so it outlasts `raflora delete-texts` and opt-outs, as the weights do.
A later test may search for less, so it replaces no earlier one. A damaged file counts as a failed test, and is kept.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime
from pathlib import Path

from pydantic import TypeAdapter

from raflora.common.reports import clearance
from raflora.common.reports.leakage import Verdict
from raflora.common.system.durable import rename_durably, write_durably
from raflora.worker.site_state.recitation import Recitation

_FOLDER = "identifier-tests"
_DAMAGED = ".damaged"
_SHOWN_DIGITS = 12
_AUDIT_FIRST = "Run `raflora audit` at each site before you share it."
_OTHER_SITES = "Each other site must test its own records."
_EMPTY_SEARCH = ("No identifier was tested", "The search used patterns")  # in a stored line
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
    doubts_empty_search: bool = False  # a stored test passed even if the patterns alone had found nothing to ask for

    @property
    def amounts(self) -> tuple[int, ...]:
        """How much the test has found of each kind."""
        alarm = _ALARMS.index(self.verdict) + 1 if self.verdict in _ALARMS else 0
        return (self.num_given_away, alarm, self.num_unsure, self.num_real_in_prompts)

    @property
    def text(self) -> str:
        if self.verdict is None:
            return f"short test at the end of this site's run, {self.day}: {self.line}"
        return f"audit at this site, {self.day}: {self.verdict}. {self.line}".rstrip()

    @property
    def has_passed(self) -> bool:
        return self.is_clean and self.verdict in _PASSES


_RESULTS = TypeAdapter(list[_Result])


def record_identifier_test(state_dir: Path, digest: str, found: Recitation) -> None:
    """Add a result to those of the weights with this SHA-256."""
    counts = (found.num_given_away, found.num_unsure, 0)
    result = _Result(_today(), found.line, found.verdict is Verdict.CLEARED, *counts, found.verdict)
    _add(state_dir, digest, replace(result, doubts_empty_search=True))


def record_verdict(state_dir: Path, digest: str, verdict: Verdict) -> None:
    """Add the verdict on weights that write no text."""
    _add(state_dir, digest, _Result(_today(), "", True, 0, 0, 0, verdict))


def carry_failures(state_dir: Path, *, old: str, new: str) -> None:
    """Give the weights with the SHA-256 `new` the failed tests of `old`, which are the same adapter in other bytes."""
    path = _path_for(state_dir, old)
    results = _results_in(path)
    if results is None or path.with_suffix(_DAMAGED).exists():
        write_durably(_path_for(state_dir, new).with_suffix(_DAMAGED), b"")
    for one in _alarms_among(results or ()):
        _add(state_dir, new, one)


def failed_tests(state_dir: Path, digest: str) -> list[str]:
    """Return in words the tests that the weights with this SHA-256 have failed."""
    path = _path_for(state_dir, digest)
    results = _results_in(path)
    damaged = [path] * (results is None) + [aside for aside in [path.with_suffix(_DAMAGED)] if aside.exists()]
    alarms = _alarms_among(results or ())
    return [
        *(f"a test result is damaged, and counts as failed; repeat the audit, and delete {each}" for each in damaged),
        *(one.text for one in (_beyond(alarms[-1], alarms) if alarms else ())),
    ]


def has_passed(state_dir: Path, digest: str) -> bool:
    """Return whether the weights with this SHA-256 have passed their latest test, and failed none."""
    results = _results_in(_path_for(state_dir, digest))
    return bool(results and results[-1].has_passed) and not failed_tests(state_dir, digest)


def clearance_of(state_dir: Path, digest: str) -> str:
    """Return the word on the weights with this SHA-256. A short test at a restart does not undo a passed audit."""
    if failed_tests(state_dir, digest):
        return clearance.LEAKAGE
    results = _results_in(_path_for(state_dir, digest)) or ()
    return clearance.CLEARED if any(one.has_passed for one in results) else clearance.UNTESTED


def identifier_test_lines(state_dir: Path, digest: str) -> list[str]:
    """Say what the latest test of the weights with this SHA-256 has found. Only a pass is no warning."""
    results = _results_in(_path_for(state_dir, digest))
    if not results:
        return [f"warning: this site has no identifier test of this adapter. {_AUDIT_FIRST}"] * (results is not None)
    audits = [one for one in results if one.verdict]
    latest = (audits or results)[-1]
    level = "note" if latest.has_passed else "warning"
    tested = f"Tested: SHA-256 {digest[:_SHOWN_DIGITS]}."
    return [f"{level}: {latest.text} {tested} {_OTHER_SITES if audits else _AUDIT_FIRST}"]


def _alarms_among(results: Sequence[_Result]) -> list[_Result]:
    """A later pass settles only a call for review, since `--keep` is the answer to that."""
    alarms = [one for one in results if any(one.amounts[:3])]
    if results and results[-1].has_passed:
        return [one for one in alarms if one.num_given_away or one.verdict is Verdict.LEAKS]
    return alarms


def _add(state_dir: Path, digest: str, new: _Result) -> None:
    path = _path_for(state_dir, digest)
    if (earlier := _results_in(path)) is None:
        rename_durably(path, path.with_suffix(_DAMAGED))
    write_durably(path, _RESULTS.dump_json([*(one for one in earlier or () if one != new), new]))


def _beyond(latest: _Result, results: Sequence[_Result]) -> list[_Result]:
    """Return the latest test, and for each kind of finding any test that has found more."""
    shown = [latest]
    for kind in range(len(latest.amounts)):
        most = max(results, key=lambda one: (one.amounts[kind], one.amounts))
        if all(one.amounts[kind] < most.amounts[kind] for one in shown):
            shown.append(most)
    return shown


def _results_in(path: Path) -> list[_Result] | None:
    """Return a file's results, or None if it is damaged."""
    try:
        return [*map(_by_current_rules, _RESULTS.validate_json(path.read_bytes()))] or None
    except FileNotFoundError:
        return []
    except OSError, ValueError:
        return None


def _by_current_rules(result: _Result) -> _Result:
    is_empty = not result.doubts_empty_search and all(words in result.line for words in _EMPTY_SEARCH)
    return replace(result, is_clean=False, verdict=Verdict.INCOMPLETE) if is_empty and result.has_passed else result


def _path_for(state_dir: Path, digest: str) -> Path:
    return state_dir / _FOLDER / f"{digest}.json"


def _today() -> date:
    return datetime.now(UTC).date()
