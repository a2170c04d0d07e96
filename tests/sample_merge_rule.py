"""Federations with the sample merge rule. test_contributing_samples.py runs this file on a source that has it."""

import pytest
from integration.test_simulation_is_the_service import MUON, _one_thread, assert_same_bytes  # noqa: F401 # a fixture


@pytest.mark.parametrize("preset", ["init", "init-secure"])
async def test_simulation_and_service_give_the_same_bytes(preset, tmp_path):
    rule = {"aggregation.method": "half-step", "aggregation.shrinkage": "weight-floor"}
    await assert_same_bytes({"preset": preset, "set": rule}, 3, 2, (), tmp_path)
