"""The sample quantity of CONTRIBUTING.md, added to a copy of the source, is summed in all three modes."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raflora.common.settings import TRAINERS_VARIABLE

pytestmark = [pytest.mark.search, pytest.mark.torch]
ROOT = Path(__file__).resolve().parents[2]
# The only source files that change: the table that the block goes above, and its new last entry.
EDITS = {
    "common/reports/quantities.py": (r"_DECLARED = \(", "CONFIDENT"),
    "worker/trainer/measuring/example_values.py": (r"EXAMPLE_VALUES: .* = \{", "quantities.CONFIDENT.name: confident"),
}


def test_the_sample_quantity_takes_two_files_and_works_in_every_mode(tmp_path: Path) -> None:
    section = (ROOT / "CONTRIBUTING.md").read_text().partition("## Add a quantity")[2].partition("\n## ")[0]
    blocks = re.findall(r"```python\n(.*?)```", section, re.DOTALL)
    shutil.copytree(ROOT / "raflora", tmp_path / "raflora")
    for (file, (table, entry)), block in zip(EDITS.items(), blocks, strict=True):
        assert f"`{file}`" in section
        path = tmp_path / "raflora" / file
        before, found, after = re.split(f"({table}\n(?:    .*\n)*)", path.read_text())
        path.write_text(f"{before}{block}\n{found}    {entry},\n{after}")

    environment = {name: text for name, text in os.environ.items() if name != TRAINERS_VARIABLE}
    options = ("-o", f"pythonpath={ROOT / 'tests'}", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'runs'}")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", *options, str(ROOT / "tests/sample_quantity.py")],
        cwd=tmp_path,
        env={**environment, "PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "3 passed" in done.stdout
