"""The sample quantity, training rule and merge rule of CONTRIBUTING.md work on a copy of the source."""

import re

import pytest
from changed_source import copy_source, run_on_copy, section_of

pytestmark = [pytest.mark.search, pytest.mark.torch, pytest.mark.timeout(600)]
# The only source files that the quantity changes: the table that the block goes above, and its new last entry.
EDITS = {
    "common/reports/quantities.py": (r"_DECLARED = \(", "CONFIDENT"),
    "worker/trainer/measuring/example_values.py": (r"EXAMPLE_VALUES: .* = \{", "quantities.CONFIDENT.name: confident"),
}


def test_each_sample_takes_two_files_and_works_in_every_mode(tmp_path):
    source = copy_source(tmp_path)
    add_quantity(source)
    add_training_rule(source)
    add_merge_rule(source)
    assert "9 passed" in run_on_copy(tmp_path, "sample_quantity.py", "sample_training_rule.py", "sample_merge_rule.py")


def add_merge_rule(source):
    methods = source / "coordinator/aggregation/methods"
    [block] = re.findall(r"```python\n(.*?)```", section_of("Add a merge rule"), re.DOTALL)
    (methods / "half_step.py").write_text(block)
    listed = (methods / "__init__.py").read_text().replace("        CORE,\n", "        CORE,\n        HALF_STEP,\n")
    (methods / "__init__.py").write_text(f"from .half_step import HALF_STEP\n{listed}")


def add_quantity(source):
    section = section_of("Add a quantity")
    blocks = re.findall(r"```python\n(.*?)```", section, re.DOTALL)
    for (file, (table, entry)), block in zip(EDITS.items(), blocks, strict=True):
        assert f"`{file}`" in section
        path = source / file
        before, found, after = re.split(f"({table}\n(?:    .*\n)*)", path.read_text())
        path.write_text(f"{before}{block}\n{found}    {entry},\n{after}")


def add_training_rule(source):
    patches = re.findall(r"In `(\S+\.py)`, .*?```diff\n(.*?)```", section_of("Add a training rule"), re.DOTALL)
    assert len(patches) == 2
    for file, patch in patches:
        (source / file).write_text(patched((source / file).read_text(), patch))


def patched(text, patch):
    for hunk in patch.split("@@\n"):
        lines = hunk.splitlines(keepends=True)
        before = "".join(line[1:] for line in lines if line[0] != "+")
        assert text.count(before) == 1, before
        text = text.replace(before, "".join(line[1:] for line in lines if line[0] != "-"))
    return text
