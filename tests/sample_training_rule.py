"""Federations with the sample training rule. test_contributing_samples.py runs this file on a source that has it."""

from dataclasses import replace

import pytest
from coordinators import SPEC, config_of
from integration.test_simulation_is_the_service import _one_thread, assert_same_bytes  # noqa: F401 # a fixture

from raflora.coordinator.manifest import Manifest


@pytest.mark.parametrize(("task", "factor"), [("image-classification", 0.5), ("sequence-classification", 1.0)])
def test_the_rule_applies_to_its_task_and_needs_no_new_workers(task, factor, tmp_path):
    muon = {"adapter__download": "whole", "adapter__core": True, "training__core_optimizer": "muon"}
    manifest = Manifest.of(config_of(tmp_path, model__task=task, training__learning_rate=1e-3, **muon), SPEC, "")
    earlier = replace(manifest, recipe_name="4").plan(1, "ada")
    assert manifest.plan(1, "ada") == replace(earlier, muon_step=factor * earlier.muon_step)


@pytest.mark.parametrize("preset", ["init", "init-secure"])
async def test_simulation_and_service_give_the_same_bytes(preset, tmp_path):
    await assert_same_bytes({"preset": preset}, 3, 2, ("classifier",), tmp_path)
