"""The import paths and names of earlier releases still work, and do not shadow other people's packages."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raflora.common.version import software_version

pytestmark = pytest.mark.search

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder that holds the package as a wheel does."""
    folder = tmp_path_factory.mktemp("site")
    shutil.copytree(ROOT / "raflora", folder / "raflora")
    shutil.copy(folder / "raflora/old_names.pth", folder / "raflora.pth")
    return folder


def run(folder: Path, program: str, here: Path) -> str:
    """The program's output, in an interpreter that has our dependencies and this folder, and knows no checkout."""
    others = [path for path in sys.path if path.endswith(("site-packages", "startup"))]
    begin = f"import site, sys; sys.path += {others!r}; import sitecustomize; site.addsitedir({str(folder)!r})\n"
    command = [sys.executable, "-E", "-S", "-c", begin + program]
    return subprocess.run(command, cwd=here, capture_output=True, text=True, check=True, timeout=240).stdout


def test_a_program_of_the_first_version_has_the_same_objects(installed: Path, tmp_path: Path) -> None:
    program = """
import importlib, cli.local, common.errors, coordinator.aggregation.subspace, worker.probe
from cli.experiments import BUILT_IN
from cli.main import main
import raflora.cli.one_machine.local, raflora.cli.results.export, raflora.common.errors, raflora.worker.reachability
from coordinator.aggregation.methods import raflora as method
assert common.errors is raflora.common.errors and worker.probe is raflora.worker.reachability
assert importlib.import_module("raflora.cli.local") is cli.local
assert cli.local is raflora.cli.one_machine.local and BUILT_IN.is_dir()
assert raflora.cli.results.export.__spec__.name == "raflora.cli.results.export"
print(common.errors.__file__)
"""
    assert run(installed, program, tmp_path) == f"{installed}/raflora/common/errors.py\n"


def test_another_package_with_an_old_name_takes_precedence(installed: Path, tmp_path: Path) -> None:
    (tmp_path / "common").mkdir()
    (tmp_path / "common/__init__.py").write_text("mine = True")
    (tmp_path / "common/errors.py").write_text("mine = True")
    (tmp_path / "worker.py").write_text("mine = True")
    (tmp_path / "cli").mkdir()  # a folder without Python, as many projects have
    program = """
import common.errors, worker, coordinator.engine
from raflora.cli.main import main
assert common.mine and common.errors.mine and worker.mine
main(["version"])
"""
    assert run(installed, program, tmp_path) == f"{software_version()}\n"


def test_a_folder_of_data_is_no_package(installed: Path, tmp_path: Path) -> None:
    (tmp_path / "coordinator/blobs").mkdir(parents=True)
    (tmp_path / "common/tools").mkdir(parents=True)
    (tmp_path / "common/tools/mine.py").write_text("mine = True")
    program = "import coordinator.engine, common.tools.mine; print(coordinator.__name__, common.tools.mine.mine)"
    assert run(installed, program, tmp_path) == "raflora.coordinator True\n"


ASKS = (
    "import common.errors",
    "import common, common.errors",
    "from common import errors",
    "from coordinator.engine import Engine",
    "import raflora, common",
    "import importlib; importlib.import_module('worker.client')",
    "import importlib.util; assert importlib.util.find_spec('cli.main')",
    "import cli.demo",
    "import pickle; pickle.loads(b'ccommon.errors\\nConfigError\\n.')",
)
DOES_NOT_ASK = (
    "import common",
    "import worker as mine",
    "from common import tools",
    "import common.tools",
    "import cli; cli.main",
    "import importlib; importlib.import_module('common')",
    "import runpy; runpy.run_module('worker')",
)


def test_a_program_that_imports_one_of_our_modules_finds_it(installed: Path, tmp_path: Path) -> None:
    for program in ASKS:  # in a process each: a package that is there is looked for no more
        run(installed, program, tmp_path)


def test_other_programs_do_not_find_the_old_top_level_names(installed: Path, tmp_path: Path) -> None:
    tries = "".join(
        f"try:\n exec({program!r}, {{}})\nexcept ImportError as error: print(error)\nelse: print({program!r})\n"
        for program in DOES_NOT_ASK
    )
    tries += "import importlib.util, pkgutil\n"
    tries += "print([importlib.util.find_spec(name) for name in ('cli', 'common', 'coordinator', 'worker')])\n"
    found = run(installed, tries, tmp_path).splitlines()
    assert [line.partition(" named ")[0] for line in found[:-1]] == ["No module"] * len(DOES_NOT_ASK)
    assert found[-1] == "[None, None, None, None]"


def test_a_strangers_folder_of_that_name_is_collected_as_without_us(
    installed: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (tmp_path / "worker/inner").mkdir(parents=True)
    (tmp_path / "worker/inner/test_mine.py").write_text(
        "def test_mine(): import worker; assert worker.__file__ is None"
    )
    program = (
        "import pytest, worker; print(worker.__path__); raise SystemExit(pytest.main(['-q', '-p', 'no:cacheprovider']))"
    )
    assert "1 passed" in run(installed, program, tmp_path)
    program = program.replace("-q", "--import-mode=importlib")
    assert "1 passed" in run(installed, program, tmp_path)


def test_in_a_checkout_the_old_names_are_no_second_copy(tmp_path: Path) -> None:
    begin = f"import sys; sys.path.insert(0, {str(ROOT)!r}); import raflora.old_names"
    program = f"{begin}, common.errors as old, raflora.common.errors as new; assert old is new"
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True, timeout=240)


def test_a_module_runs_by_its_old_name(installed: Path, tmp_path: Path) -> None:
    program = "import runpy; sys.argv[1:] = ['version']; runpy.run_module('cli.main', run_name='__main__')"
    assert run(installed, program, tmp_path) == f"{software_version()}\n"


def test_a_program_of_0_3_0_has_the_same_objects(installed: Path, tmp_path: Path) -> None:
    program = """
import raflora.worker.home.walk, worker.home.walk
from raflora.worker.home import choice
from raflora.worker.home.walk import Walk
from raflora.worker.assignment import Means
from raflora.common.plain import plain
from raflora.coordinator.stores.uploads import Desk
from raflora.common.errors import NotFirst
from raflora.worker.personalization import resumable_run, selection
import raflora.common.text.formatting, raflora.coordinator.stores.upload_slot, raflora.worker.context
assert raflora.worker.home.walk is worker.home.walk is resumable_run and choice is selection
assert Walk is resumable_run.ResumableRun and Means is raflora.worker.context.WorkerContext
assert plain is raflora.common.text.formatting.plain and Desk is raflora.coordinator.stores.upload_slot.UploadSlot
assert NotFirst is raflora.errors.NotLeader
assert not hasattr(selection, "Walk")
del Walk, Means
from raflora.worker.home.walk import *
from raflora.worker.assignment import *
assert Walk is ResumableRun and Means and Assignment
"""
    run(installed, program, tmp_path)


@pytest.mark.search
def test_every_name_of_the_frozen_list_is_found(installed: Path, tmp_path: Path) -> None:
    program = f"""
import importlib, warnings
warnings.simplefilter("ignore")
for line in open({str(ROOT / "tests/stored/names.txt")!r}):
    module, *names = line.split()
    found = importlib.import_module(module)
    print(*(f"{{module}}.{{name}}" for name in names if not hasattr(found, name)), end="")
"""
    assert run(installed, program, tmp_path) == ""
