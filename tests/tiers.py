"""A pytest plugin for the tiers: it records durations, counts omitted tests, resumes a run and forbids skips."""

import hashlib
import json
import os
import shutil
import subprocess
import tempfile
from collections import Counter, defaultdict
from collections.abc import Generator, Iterable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import pytest

# The reasons for a skip that no installation removes. With --strict-skips, every other skip is a failure.
EXPECTED_SKIPS = (
    "no CUDA device",
    "no GPU here",
    "fewer than two GPUs",
    "this machine has one",
    "torch must find no GPU",
    "takes a GPU's time",
    "root may write everywhere",
    "may not mount",
    "no file system can be mounted",  # RAFLORA_TEST_MUST_MOUNT forbids this skip where mounting is allowed
    "needs a second server",
    "DeepSpeed is",  # `make test-deepspeed` has an environment of its own
    "RAFLORA_DATA",
)
MEMORY = Path("/dev/shm")
MIN_MEMORY_BYTES = 8 << 30  # the files of all tests stay until the run ends
_SCHEDULER_STATISTICS = Path("/proc/thread-self/schedstat")
_WAITED_BEFORE = pytest.StashKey[float]()
_OUTCOMES = ("failed", "skipped", "passed")  # of a test's setup, call and teardown, the first in this order counts


@dataclass(frozen=True)
class Result:
    """One line of a record."""

    test: str
    outcome: str
    seconds: float
    code: str  # the digest of the working tree, in a run that can be resumed
    tier: str = "test"  # the target of `make` that runs it
    waited_seconds: float = 0.0  # the part of `seconds` for which other work had the cores

    @property
    def own_seconds(self) -> float:
        """About the duration on an idle machine. The waits of other threads and processes are still included."""
        return self.seconds - self.waited_seconds


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("tiers")
    group.addoption("--record", type=Path, help="write each test's outcome and duration to this file; report by file")
    group.addoption("--resume", action="store_true", help="omit the tests that --record lists as passed on this code")
    group.addoption("--slowest-files", type=int, help="report only this many files")
    group.addoption("--in-memory", action="store_true", help=f"keep tmp_path in {MEMORY} if it has room, and delete it")
    group.addoption("--strict-skips", action="store_true", help="fail a test that is skipped for a missing program")


@pytest.hookimpl(tryfirst=True)  # before pytest reads `basetemp`
def pytest_configure(config: pytest.Config) -> None:
    # The product syncs every file that it writes, and a disk makes the tests wait for that.
    if config.option.in_memory and not config.option.basetemp and has_room(MEMORY):
        config.option.basetemp = folder = tempfile.mkdtemp(prefix="pytest-", dir=MEMORY)
        tempfile.tempdir = os.environ.setdefault("TMPDIR", str(MEMORY))  # `folder` is closed to PostgreSQL's user
        config.add_cleanup(lambda: shutil.rmtree(folder, ignore_errors=True))
    if config.option.resume and not config.option.record:
        raise pytest.UsageError("--resume needs --record")
    config.pluginmanager.register(OmittedTests(), "omitted-tests")
    if config.option.record and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder(config), "recorder")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Put the files with long tests first, and deselect the tests that passed before an interruption."""
    # The short files then fill the end of a run, so that no process works alone for long.
    long_files = {item.path for item in items if item.get_closest_marker("search")}
    items.sort(key=lambda item: item.path not in long_files)
    if recorder := config.pluginmanager.get_plugin("recorder"):
        passed = recorder.passed_before
    else:
        passed = set(getattr(config, "workerinput", {}).get("passed_before", ()))
    config.hook.pytest_deselected(items=[item for item in items if item.nodeid in passed])
    items[:] = [item for item in items if item.nodeid not in passed]


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    item.stash[_WAITED_BEFORE] = _read_waited_seconds()
    return (yield)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.when == "teardown":  # xdist passes a report's attributes on to the recorder
        report.for_record = {
            "tier": tier_of(item),
            "waited_seconds": round(_read_waited_seconds() - item.stash[_WAITED_BEFORE], 3),
        }
    _fail_unexpected_skip(item.config, report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _fail_unexpected_skip(collector.config, report)
    return report


class OmittedTests:
    """Counts the deselected tests of each tier, and reports them. With xdist, only the workers collect tests."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()

    def pytest_deselected(self, items: Sequence[pytest.Item]) -> None:
        self._counts.update(map(tier_of, items))

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        getattr(session.config, "workeroutput", {})["omitted"] = dict(self._counts)

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        self._counts |= Counter(getattr(node, "workeroutput", {}).get("omitted", {}))  # a crashed worker has no output

    @pytest.hookimpl(trylast=True)
    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._counts:
            counts = ", ".join(f"{count} of `make {tier}`" for tier, count in self._counts.most_common())
            terminalreporter.line(f"Tests that this run omitted: {counts}.")


class Recorder:
    """Appends each result to the record as it arrives. With xdist, only the controlling process has a recorder."""

    def __init__(self, config: pytest.Config) -> None:
        self._file: Path = config.option.record
        self._code = digest_tree(config.rootpath) if config.option.resume else ""
        earlier = read_record(self._file) if config.option.resume else []
        self._results = {result.test: result for result in earlier if result.code == self._code}
        self._phases: defaultdict[str, list[pytest.TestReport]] = defaultdict(list)
        self.passed_before = {test for test, result in self._results.items() if result.outcome == "passed"}
        self._file.parent.mkdir(parents=True, exist_ok=True)
        self._file.write_text("".join(map(_format_line, self._results.values())), encoding="utf-8")

    @property
    def results(self) -> Iterable[Result]:
        return self._results.values()

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        # Workers do not read the record: one that replaces a crashed worker must collect the same tests as the others.
        node.workerinput["passed_before"] = sorted(self.passed_before)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._phases[report.nodeid].append(report)
        if report.when in ("setup", "call"):
            return  # the last report is the teardown's, or xdist's about a crashed worker
        phases = self._phases.pop(report.nodeid)
        outcome = min((phase.outcome for phase in phases), key=_OUTCOMES.index)
        seconds = round(sum(phase.duration for phase in phases), 3)
        result = Result(report.nodeid, outcome, seconds, self._code, **getattr(report, "for_record", {}))
        self._results[result.test] = result
        with self._file.open("a", encoding="utf-8") as file:
            file.write(_format_line(result))

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self.passed_before:
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
        terminalreporter.section("files, slowest first")
        for line in format_files(self.results)[: config.option.slowest_files]:
            terminalreporter.line(line)
        if self.passed_before:
            terminalreporter.line(f"{len(self.passed_before)} tests passed earlier on this code and did not run again.")
        terminalreporter.line(f"Each test's outcome and duration: {self._file}")


def tier_of(item: pytest.Item) -> str:
    """The target of `make` that runs the test."""
    marks = {mark.name for mark in item.iter_markers()}
    tiers = {"rivals": "test-rivals", "nightly": "nightly", "search": "search"}
    return next((tier for mark, tier in tiers.items() if mark in marks), "test")


def read_record(file: Path) -> list[Result]:
    lines = file.read_text(encoding="utf-8").splitlines(keepends=True) if file.exists() else []
    return [Result(**json.loads(line)) for line in lines if line.endswith("\n")]  # a kill can cut the last line short


def digest_tree(root: Path) -> str:
    """A digest of every file that git does not ignore, whether committed or not."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.run(command, cwd=root, check=True, stdout=subprocess.PIPE, text=True).stdout.split("\0")
    digest = hashlib.sha256()
    for name in sorted(names):
        if (root / name).is_file():
            digest.update(name.encode() + b"\0" + hashlib.sha256((root / name).read_bytes()).digest())
    return digest.hexdigest()[:16]


def format_files(results: Iterable[Result]) -> list[str]:
    """One line per test file, with its duration and outcomes, slowest first."""
    seconds: defaultdict[str, float] = defaultdict(float)
    outcomes: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for result in results:
        file = result.test.partition("::")[0]
        seconds[file] += result.seconds
        outcomes[file][result.outcome] += 1
    lines = []
    for file in sorted(seconds, key=lambda file: -seconds[file]):
        counts = ", ".join(f"{outcomes[file][outcome]} {outcome}" for outcome in _OUTCOMES if outcomes[file][outcome])
        lines.append(f"{seconds[file]:6.0f} s  {file}: {counts}")
    return lines


def has_room(folder: Path) -> bool:
    """Whether the tests' files fit into the folder, and the programs among them may run there."""
    if not os.access(folder, os.W_OK):
        return False
    return shutil.disk_usage(folder).free >= MIN_MEMORY_BYTES and not os.statvfs(folder).f_flag & os.ST_NOEXEC


def _fail_unexpected_skip(config: pytest.Config, report: pytest.TestReport | pytest.CollectReport) -> None:
    if not config.option.strict_skips or not report.skipped or not isinstance(report.longrepr, tuple):
        return  # an expected failure counts as skipped, too, but has no such tuple
    reason = report.longrepr[2].removeprefix("Skipped: ")
    if not any(expected in reason for expected in EXPECTED_SKIPS):
        report.outcome = "failed"
        report.longrepr = (
            f"This test may not be skipped: {reason}\n"
            "Install what is missing (.ci/install), or list the reason in EXPECTED_SKIPS in tests/tiers.py."
        )


def _read_waited_seconds() -> float:
    """How long this thread has waited for a core since it started. Only Linux tells."""
    try:
        return int(_SCHEDULER_STATISTICS.read_bytes().split()[1]) / 1e9
    except OSError:
        return 0.0


def _format_line(result: Result) -> str:
    return json.dumps(asdict(result)) + "\n"
