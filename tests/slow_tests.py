"""A pytest plugin that moves the tests in slow_tests.txt to a longer tier, and the command that extends that list.

A test that is listed under `search` or `nightly` gets that mark, for every commit. Only a further variant of a
parametrized test can become nightly, and none of a test of privacy or of bad input.
No test ever fails because of its duration.

python tests/slow_tests.py RECORD...
"""

import re
import sys
from collections.abc import Generator, Iterable, Sequence
from enum import IntEnum
from pathlib import Path

import pytest
from tiers import Result, read_record, tier_of

LIST = Path("tests/slow_tests.txt")
QUICK_SECONDS = 0.1  # a slower test leaves the quick tier
SLOW_SECONDS = 0.3  # a slower quick test is reported
NIGHTLY_SECONDS = 2.0  # a slower variant leaves CI
MAX_REPORTED = 10
# Both tuples hold prefixes of test IDs, and take precedence over the list. Marks in a test's file still apply.
ALWAYS_QUICK = (
    "tests/integration/test_language_model_federation.py::",  # real coordinator and worker processes
    "tests/unit/test_language_pins.py::test_a_pin_has_what_init_writes",
    "tests/unit/test_language_pins.py::test_the_reference_federation",
    "tests/unit/test_recipe_pins.py::",
    "tests/unit/test_training_step.py::test_a_family",
)
ALWAYS_IN_CI = (  # every variant of these backs a promise in the docs
    "tests/integration/test_reference_runs.py::",
    "tests/integration/test_stopped_sites.py::",
    "tests/integration/test_stored_sites.py::",
    "tests/unit/test_language_pins.py::",
    "tests/scenarios/test_kills",
    "tests/scenarios/test_two_coordinators.py::test_a_kill_at_every_step",
    "tests/unit/test_journal_chain.py::test_a_migration_survives_being_killed_at_any_step",
)
# So does every test with one of these words in its ID.
SAFETY_WORDS = re.compile(
    r"(?<![a-z])(dp|priva|epsilon|budget|ledger|nois|secure|masked|leak|audit|egress|policy|consent|opt_out|token_layers"
    r"|consistency_round|fixed_parts|bad_input|hostile)",
    re.IGNORECASE,
)
_HEADER = "# `make slow-tests` writes this list, and slow_tests.py explains it. Delete a test that is fast now.\n"


class Move(IntEnum):
    """How far a test moves from the quick tier."""

    NONE = 0
    SEARCH = 1
    NIGHTLY = 2


@pytest.hookimpl(tryfirst=True)  # before -m selects by marks
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    listed = read_list(config.rootpath / LIST)
    for item, allowed in allowed_moves(items).items():
        move = min(listed.get(item.nodeid, Move.NONE), allowed)
        if move >= Move.SEARCH:
            item.add_marker("search")
        if move is Move.NIGHTLY:
            item.add_marker("nightly")
    items.sort(key=lambda item: not item.nodeid.startswith(ALWAYS_QUICK))  # the longest quick tests start first


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Name the tests of the quick tier that have become slow."""
    recorder = config.pluginmanager.get_plugin("recorder")
    quick = (result for result in (recorder.results if recorder else ()) if result.tier == "test")
    movable = (result for result in quick if move_for(result) and not result.test.startswith(ALWAYS_QUICK))
    slow = [result for result in movable if result.own_seconds > SLOW_SECONDS]
    if slow:
        terminalreporter.section(f"{len(slow)} quick tests took more than {SLOW_SECONDS} s")
        for result in sorted(slow, key=lambda result: -result.own_seconds)[:MAX_REPORTED]:
            terminalreporter.line(f"{result.own_seconds:6.1f} s  {result.test}")
        terminalreporter.line(f"Make them faster, or move them: make slow-tests RECORD={config.option.record}")


def allowed_moves(items: Iterable[pytest.Item]) -> dict[pytest.Item, Move]:
    """The farthest move of each test that the list can affect."""
    moves = {}
    functions: set[str] = set()
    for item in items:
        tier = tier_of(item)
        if tier not in ("test", "search") or item.nodeid.startswith(ALWAYS_QUICK):
            continue
        function = item.nodeid.partition("[")[0]
        if function in functions and not (item.nodeid.startswith(ALWAYS_IN_CI) or SAFETY_WORDS.search(item.nodeid)):
            moves[item] = Move.NIGHTLY
        elif tier == "test":
            moves[item] = Move.SEARCH
        functions.add(function)
    return moves


def move_for(result: Result) -> Move:
    """The move that a test's duration calls for. A failed test may have timed out, so it does not count."""
    if result.outcome != "passed" or result.own_seconds <= QUICK_SECONDS:
        return Move.NONE
    return Move.NIGHTLY if result.own_seconds > NIGHTLY_SECONDS else Move.SEARCH


def read_list(file: Path) -> dict[str, Move]:
    lines = file.read_text(encoding="utf-8").splitlines() if file.exists() else []
    entries = (line.split(" ", 1) for line in lines if line and not line.startswith("#"))
    return {test: Move[move.upper()] for move, test in entries}


def update_list(records: Sequence[Path]) -> None:
    """Add the records' slow tests to the list, and remove the tests that no longer exist.

    A listed test stays although a record shows it as fast: it may be slow whenever it is the first to need a library
    or a shared fixture.
    """
    collection = _Collection()
    already_imported = "-Wignore::pytest.PytestAssertRewriteWarning"  # tiers.py is a plugin, too
    status = pytest.main(["--collect-only", "-qq", "--no-summary", already_imported], plugins=[collection])
    if status != pytest.ExitCode.NO_TESTS_COLLECTED:
        sys.exit(f"The tests cannot be collected, so {LIST} is unchanged. `pytest --collect-only` says why.")
    wanted = read_list(LIST)
    for record in records:
        for result in read_record(record):
            wanted[result.test] = max(wanted.get(result.test, Move.NONE), move_for(result))
    moves = {test: min(move, collection.allowed.get(test, Move.NONE)) for test, move in sorted(wanted.items())}
    lines = [f"{move.name.lower()} {test}\n" for test, move in moves.items() if move > collection.marked.get(test, 0)]
    LIST.write_text(_HEADER + "".join(lines), encoding="utf-8")
    print(f"{LIST} lists {len(lines)} tests, of which {list(moves.values()).count(Move.NIGHTLY)} are nightly.")


class _Collection:
    """Finds what the list may do to each test, and what the test's own mark does, before the list adds marks."""

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> Generator[None]:
        self.allowed = {item.nodeid: move for item, move in allowed_moves(items).items()}
        self.marked = {item.nodeid: Move.SEARCH for item in items if tier_of(item) == "search"}
        yield
        items.clear()  # so that pytest prints none of them


if __name__ == "__main__":
    files = [Path(argument) for argument in sys.argv[1:]]
    if not files or not all(file.is_file() for file in files):
        sys.exit("Name the existing records of test runs, such as runs/tests/test.jsonl.")
    update_list(files)
