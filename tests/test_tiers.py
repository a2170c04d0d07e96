"""The plugins in tiers.py and slow_tests.py, on a small project of their own."""

import json
import os
import subprocess
import sys
from dataclasses import asdict
from pathlib import Path

import pytest
import slow_tests
import tiers
from slow_tests import Move

pytestmark = pytest.mark.search

RESUME = ("--record=runs/record.jsonl", "--resume")
TESTS = """
import os, pathlib, pytest

def test_first():
    with open("runs/calls", "a") as calls:
        calls.write("first ")

def test_second():
    with open("runs/calls", "a") as calls:
        calls.write("second ")
    if os.path.exists("runs/kill"):
        os._exit(9)
"""
VARIANTS = """
import pytest

@pytest.mark.parametrize("n", [pytest.param("large", marks=pytest.mark.nightly), *range(20)])
def test(n): ...
"""
QUICK = ("-m", "not search and not nightly")


@pytest.fixture
def project(tmp_path: Path) -> Path:
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    (tmp_path / ".gitignore").write_text("runs\n__pycache__\n")
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = -p tiers -p slow_tests -p xdist\n")
    (tmp_path / "runs").mkdir()
    (tmp_path / "tests").mkdir()
    (tmp_path / "test_a.py").write_text(TESTS)
    return tmp_path


def run_pytest(project: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return run_python(project, "-m", "pytest", *arguments)


def run_python(project: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PYTHONPATH": str(Path(tiers.__file__).parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True, check=False)


def collect(project: Path, *arguments: str) -> set[str]:
    return {line for line in run_pytest(project, "--collect-only", "-q", *arguments).stdout.split() if "::" in line}


def read_calls(project: Path) -> list[str]:
    return (project / "runs" / "calls").read_text().split()


@pytest.mark.parametrize("processes", ["-n0", "-n1"])
def test_a_killed_run_goes_on_with_what_has_not_passed(project: Path, processes: str) -> None:
    (project / "runs" / "kill").touch()
    assert run_pytest(project, *RESUME, processes).returncode != 0
    (project / "runs" / "kill").unlink()
    with (project / "runs" / "record.jsonl").open("a") as record:
        record.write('{"test": "cut sho')
    for _ in range(2):  # the second time, nothing is left to run
        resumed = run_pytest(project, *RESUME, processes)
        assert resumed.returncode == 0
        assert "test_a.py: 2 passed" in resumed.stdout
        assert read_calls(project) == ["first", "second", "second"]


def test_results_of_other_code_do_not_count(project: Path) -> None:
    run_pytest(project, *RESUME)
    (project / "product.py").touch()
    run_pytest(project, *RESUME)
    assert read_calls(project) == ["first", "second"] * 2


def test_a_test_whose_teardown_failed_has_not_passed(project: Path) -> None:
    (project / "conftest.py").write_text("import pytest\n@pytest.fixture(autouse=True)\ndef f():\n yield\n 1 / 0\n")
    for _ in range(2):
        run = run_pytest(project, *RESUME)
        assert run.returncode == 1
        assert "test_a.py: 2 failed" in run.stdout


@pytest.mark.parametrize(
    ("source", "is_allowed"),
    [
        ("@pytest.mark.skipif(True, reason='needs chromedriver')\ndef test(): ...", False),
        ("def test(): pytest.skip('needs squid')", False),
        ("pytest.importorskip('a_missing_package')", False),
        ("pytest.skip('no CUDA device', allow_module_level=True)", True),
        ("@pytest.mark.xfail\ndef test(): assert False", True),
    ],
    ids=["mark", "call", "import", "hardware", "xfail"],
)
def test_only_expected_skips_pass_a_strict_run(project: Path, source: str, is_allowed: bool) -> None:
    (project / "test_b.py").write_text(f"import pytest\n{source}\n")
    assert run_pytest(project).returncode == 0
    strict = run_pytest(project, "--strict-skips")
    assert (strict.returncode == 0) == is_allowed
    assert ("may not be skipped" in strict.stdout) != is_allowed


def test_files_are_reported_slowest_first() -> None:
    results = [("a.py::x", "passed", 3), ("b.py::x", "passed", 2), ("b.py::y", "failed", 2)]
    lines = tiers.format_files(tiers.Result(*result, code="") for result in results)
    assert lines == ["     4 s  b.py: 1 failed, 1 passed", "     3 s  a.py: 1 passed"]


@pytest.mark.parametrize("processes", ["-n0", "-n1"])
def test_a_run_in_memory_leaves_nothing_there(project: Path, processes: str) -> None:
    source = "def test(tmp_path):\n with open('runs/calls', 'w') as calls: calls.write(str(tmp_path))\n 1 / 0\n"
    (project / "test_a.py").write_text(source)
    assert run_pytest(project, "--in-memory", processes).returncode == 1
    [folder] = map(Path, read_calls(project))
    assert folder.is_relative_to(tiers.MEMORY) == tiers.has_room(tiers.MEMORY)
    assert folder.exists() != folder.is_relative_to(tiers.MEMORY)


def test_files_with_long_tests_run_first(project: Path) -> None:
    (project / "test_b.py").write_text(
        "import pytest\ndef test_short(): ...\n@pytest.mark.search\ndef test_long(): ..."
    )
    order = run_pytest(project, "--collect-only", "-q").stdout.split()[:3]
    assert order == ["test_b.py::test_short", "test_b.py::test_long", "test_a.py::test_first"]


@pytest.mark.parametrize("processes", ["-n0", "-n2"])
def test_a_listed_test_leaves_the_quick_tier_and_is_counted(project: Path, processes: str) -> None:
    (project / slow_tests.LIST).write_text("search test_a.py::test_second\nsearch test_removed.py::test\n")
    run = run_pytest(project, *QUICK, "--record=runs/record.jsonl", processes)
    assert run.returncode == 0
    assert read_calls(project) == ["first"]
    assert "omitted: 1 of `make search`." in run.stdout
    run_pytest(project, "--record=runs/record.jsonl", processes)
    assert {result.tier for result in tiers.read_record(project / "runs/record.jsonl")} == {"test", "search"}


def test_ci_keeps_the_first_slow_variant_and_nightly_has_those_that_it_omits(project: Path) -> None:
    (project / "test_a.py").write_text(VARIANTS)
    first, *further = variants = [f"test_a.py::test[{n}]" for n in range(20)]
    (project / slow_tests.LIST).write_text("".join(f"nightly {test}\n" for test in variants))
    assert collect(project, "-m", "search and not nightly") == {first}
    assert collect(project, "-m", "nightly") == {"test_a.py::test[large]", *further}


def test_ci_keeps_every_variant_of_a_privacy_test(project: Path) -> None:
    (project / "test_dp_training.py").write_text(VARIANTS)
    variants = {f"test_dp_training.py::test[{n}]" for n in range(20)}
    (project / slow_tests.LIST).write_text("".join(f"nightly {test}\n" for test in variants))
    assert collect(project, "-m", "search and not nightly") == variants


def test_the_list_does_not_move_the_recipe_pins(project: Path) -> None:
    pins = "tests/unit/test_recipe_pins.py"
    assert Path(slow_tests.__file__).parents[1].joinpath(pins).is_file()
    (project / pins).parent.mkdir()
    (project / pins).write_text("def test(): ...")
    (project / slow_tests.LIST).write_text(f"search {pins}::test")
    assert collect(project, *QUICK, pins) == {f"{pins}::test"}


def test_an_update_adds_slow_tests_and_removes_only_missing_ones(project: Path) -> None:
    (project / "test_b.py").write_text(VARIANTS)
    (project / slow_tests.LIST).write_text("search test_a.py::test_first\nsearch test_a.py::test_renamed\n")
    results = [
        tiers.Result("test_a.py::test_first", "passed", 0.01, ""),
        tiers.Result("test_a.py::test_second", "passed", 9, ""),
        tiers.Result("test_b.py::test[0]", "passed", 9, "", waited_seconds=8.99),
        tiers.Result("test_b.py::test[1]", "failed", 9, ""),
        tiers.Result("test_b.py::test[2]", "passed", 0.2, ""),
        tiers.Result("test_b.py::test[3]", "passed", 9, ""),
    ]
    (project / "record").write_text("".join(json.dumps(asdict(result)) + "\n" for result in results))
    assert run_python(project, slow_tests.__file__, "record").returncode == 0
    expected = dict.fromkeys(("test_a.py::test_first", "test_a.py::test_second", "test_b.py::test[2]"), Move.SEARCH)
    expected["test_b.py::test[3]"] = Move.NIGHTLY
    assert slow_tests.read_list(project / slow_tests.LIST) == expected

    (project / "test_a.py").write_text("1 / 0")
    assert "cannot be collected" in run_python(project, slow_tests.__file__, "record").stderr
    assert slow_tests.read_list(project / slow_tests.LIST) == expected
