"""The recipe does what is stored in tests/stored/recipes/. For an intended change, run tests/recipe_pins.py."""

import pytest
import torch
from recipe_pins import TRAINED, arithmetic, by_case, pinned_plans, pinned_settings, stored, trained_adapter

pytestmark = pytest.mark.torch


def test_init_writes_the_pinned_settings():
    assert by_case(pinned_settings()) == by_case(stored("settings"))


def test_every_recipe_gives_its_pinned_plans():
    assert by_case(pinned_plans()) == by_case(stored("plans"))


@pytest.fixture
def _one_thread():
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


@pytest.mark.usefixtures("_one_thread")
@pytest.mark.parametrize("case", TRAINED)
def test_a_default_trains_the_pinned_adapter(case, tmp_path):
    """Another CPU or library rounds differently, so the bytes are compared only where they were recorded."""
    pinned = stored("adapters")
    found = trained_adapter(case, tmp_path)
    assert found["norm"] == pytest.approx(pinned[case]["norm"], rel=0.02)
    if arithmetic() == pinned["arithmetic"]:
        assert found["digest"] == pinned[case]["digest"]
