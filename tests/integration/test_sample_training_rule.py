"""The sample training rule of CONTRIBUTING.md, added to a copy of the source, works in simulation and service."""

import re

import pytest
from changed_source import copy_source, run_on_copy, section_of

pytestmark = [pytest.mark.search, pytest.mark.torch, pytest.mark.timeout(600)]


def test_the_sample_rule_takes_two_files_and_gives_the_same_bytes_everywhere(tmp_path):
    patches = re.findall(r"In `(\S+\.py)`, .*?```diff\n(.*?)```", section_of("Add a training rule"), re.DOTALL)
    assert len(patches) == 2
    source = copy_source(tmp_path)
    for file, patch in patches:
        (source / file).write_text(patched((source / file).read_text(), patch))
    assert "4 passed" in run_on_copy(tmp_path, "sample_training_rule.py")


def patched(text, patch):
    for hunk in patch.split("@@\n"):
        lines = hunk.splitlines(keepends=True)
        before = "".join(line[1:] for line in lines if line[0] != "+")
        assert text.count(before) == 1, before
        text = text.replace(before, "".join(line[1:] for line in lines if line[0] != "-"))
    return text
