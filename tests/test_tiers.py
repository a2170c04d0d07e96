"""The plugin in tiers.py, on a small project of its own."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import tiers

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


@pytest.fixture
def project(tmp_path: Path) -> Path:
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    (tmp_path / ".gitignore").write_text("runs\n__pycache__\n")
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "runs").mkdir()
    (tmp_path / "test_a.py").write_text(TESTS)
    return tmp_path


def run_pytest(project: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PYTHONPATH": str(Path(tiers.__file__).parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "tiers", "-p", "xdist", *arguments]
    return subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True, check=False)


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
