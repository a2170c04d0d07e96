"""A copy of the source to which a test applies an example of CONTRIBUTING.md."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from raflora.common.settings import TRAINERS_VARIABLE

ROOT = Path(__file__).resolve().parents[1]


def section_of(title):
    return (ROOT / "CONTRIBUTING.md").read_text().partition(f"## {title}\n")[2].partition("\n## ")[0]


def copy_source(folder):
    """Return the copy's package."""
    return shutil.copytree(ROOT / "raflora", folder / "raflora")


def run_on_copy(folder, *test_files):
    """Run files of tests/ on the copy in this folder, and return pytest's output. The tests must pass."""
    environment = {name: text for name, text in os.environ.items() if name != TRAINERS_VARIABLE}
    options = ("-o", f"pythonpath={ROOT / 'tests'}", "-p", "no:cacheprovider", f"--basetemp={folder / 'runs'}")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", *options, *(ROOT / "tests" / file for file in test_files)],
        cwd=folder,
        env={**environment, "PYTHONPATH": str(folder)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
