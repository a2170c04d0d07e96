"""Every row of the fault table in docs/explanation/reliability.md names existing tests, or says why it has none."""

import ast
import re
import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest
from faults.matrix import HELD_BY
from trainer_fork_server import with_torch

ROOT = Path(__file__).resolve().parent.parent
PAGE = ROOT / "docs" / "explanation" / "reliability.md"
FAULTS = 31  # rows; one that is dropped must be dropped here too
_TEST = re.compile(r"(tests/[\w/]+\.py)::(\w+)")
_NOT_TESTED = re.compile(r"not tested: \S.{10,}")


def faults_of(text: str) -> list[str]:
    """The first cell of every row of the table of faults."""
    found = []
    is_matrix = False
    for line in text.splitlines():
        cells = [cell.strip() for cell in line.strip("|").split("|")]
        if not line.startswith("|"):
            is_matrix = False
        elif cells[0] == "Fault":
            is_matrix = True
        elif is_matrix and not cells[0].startswith("---"):
            assert cells[1], f"{cells[0]}: the behavior is missing"
            found.append(cells[0])
    return found


def complaint(tests: Sequence[str]) -> str:
    """Return what is wrong with a fault's list of tests, or an empty string."""
    if len(tests) == 1 and _NOT_TESTED.fullmatch(tests[0]):
        return ""
    named = [match.groups() for test in tests if (match := _TEST.fullmatch(test))]
    if not named or len(named) < len(tests):
        return "names no test, and does not say why"
    missing = [f"{file}::{name}" for file, name in named if name not in _names_in(ROOT / file)]
    return f"there is no {', '.join(missing)}" if missing else ""


def _names_in(file: Path) -> set[str]:
    if not file.is_file():
        return set()
    tree = ast.parse(file.read_text(encoding="utf-8"))
    names = {node.name for node in tree.body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)}
    # A state machine's test is a class, or a name that is given to one.
    targets = (target for node in tree.body if isinstance(node, ast.Assign) for target in node.targets)
    return names | {target.id for target in targets if isinstance(target, ast.Name)}


def test_every_fault_of_the_page_is_in_the_matrix_once_and_no_other() -> None:
    faults = faults_of(PAGE.read_text(encoding="utf-8"))
    assert len(faults) == len(set(faults)) == FAULTS
    assert set(faults) == HELD_BY.keys()


@pytest.mark.parametrize(("fault", "tests"), HELD_BY.items(), ids=list(HELD_BY))
def test_a_fault_names_its_tests(fault: str, tests: Sequence[str]) -> None:
    assert not complaint(tests), f"{fault}: {complaint(tests)}"


@pytest.mark.search
def test_every_fault_has_a_test_that_ci_runs() -> None:
    files = {match[1] for tests in HELD_BY.values() for test in tests if (match := _TEST.fullmatch(test))}
    command = with_torch("pytest", "--collect-only", "--assert=plain", "-q", "-m", "not nightly", *sorted(files))
    collected = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout
    in_ci = {match[0] for match in _TEST.finditer(collected)}
    tested = {fault: tests for fault, tests in HELD_BY.items() if not _NOT_TESTED.fullmatch(tests[0])}
    assert [fault for fault, tests in tested.items() if in_ci.isdisjoint(tests)] == []


@pytest.mark.parametrize(
    ("tests", "wrong"),
    [
        ([], "names no test"),
        (["not tested"], "names no test"),
        (["tests/test_fault_matrix.py::test_that_nobody_wrote"], "there is no"),
        (["tests/no_such_file.py::test_a"], "there is no"),
        (["tests/test_fault_matrix.py::test_a_fault_names_its_tests"], ""),
        (["tests/test_fault_matrix.py::test_a_fault_names_its_tests", "and another"], "names no test"),
        (["not tested: a disk that lies needs a machine of its own"], ""),
    ],
)
def test_a_fault_without_a_test_is_caught(tests: list[str], wrong: str) -> None:
    assert complaint(tests).startswith(wrong)
    assert bool(complaint(tests)) == bool(wrong)
