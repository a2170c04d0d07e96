"""The sample quantity of CONTRIBUTING.md, added to a copy of the source, is summed in all three modes."""

import re
from pathlib import Path

import pytest
from changed_source import copy_source, run_on_copy, section_of

pytestmark = [pytest.mark.search, pytest.mark.torch]
# The only source files that change: the table that the block goes above, and its new last entry.
EDITS = {
    "common/reports/quantities.py": (r"_DECLARED = \(", "CONFIDENT"),
    "worker/trainer/measuring/example_values.py": (r"EXAMPLE_VALUES: .* = \{", "quantities.CONFIDENT.name: confident"),
}


def test_the_sample_quantity_takes_two_files_and_works_in_every_mode(tmp_path: Path) -> None:
    section = section_of("Add a quantity")
    blocks = re.findall(r"```python\n(.*?)```", section, re.DOTALL)
    source = copy_source(tmp_path)
    for (file, (table, entry)), block in zip(EDITS.items(), blocks, strict=True):
        assert f"`{file}`" in section
        path = source / file
        before, found, after = re.split(f"({table}\n(?:    .*\n)*)", path.read_text())
        path.write_text(f"{before}{block}\n{found}    {entry},\n{after}")

    assert "3 passed" in run_on_copy(tmp_path, "sample_quantity.py")
