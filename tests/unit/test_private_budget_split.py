"""How a private classifier's budget is divided between its head and its rounds."""

from dataclasses import replace
from math import prod

import numpy as np
import pytest
from coordinators import config_of
from rounds import after, founded

from raflora.common.lora.adapter import AdapterSpec, ModuleShape, TensorShape
from raflora.common.secure_aggregation.roster import Member
from raflora.coordinator.federation.claims import PrivacyClaim
from raflora.coordinator.federation.requests import Join
from raflora.coordinator.federation.rounds import Kind, OpenRound
from raflora.coordinator.federation.state import Profile
from raflora.coordinator.global_adapter.noised_sums import Unmasked, shares_of_head, step_of
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.watching.private_quality import size_warning
from raflora.simulation.presets import preset_settings

TASK = "sequence-classification"
HEAD = TensorShape("classifier.bias", (2,)), TensorShape("classifier.weight", (2, 384))
SPEC = AdapterSpec(tuple(ModuleShape(f"layer.{number:02}", 384, 384) for number in range(36)), HEAD)


def manifest_of(tmp_path, recipe):
    written = preset_settings("init-private", TASK)
    written["adapter"] |= {"target_modules": ["all-linear"], "modules_to_save": ["classifier"]}
    model = {"base_model": "minilm", "task": TASK, "labels": ["negative", "positive"]}
    config = config_of(tmp_path, model=model, rounds__min_clients=3, rounds__quorum=3, **written)
    return replace(Manifest.of(config, SPEC, ""), recipe_name=recipe)


def test_six_blocks_take_longer_steps_than_if_all_noise_counted_only_if_there_is_noise(tmp_path):
    def length(recipe, variance):
        values = np.append(np.random.default_rng(0).normal(0, 6, 36 * 32 * 32), [0, 200])
        total = Unmasked(values, variance, (Member("a", "a", 1, 1000, 1.0, b"", b""),))
        opened = OpenRound(Kind.TRAIN, 1, 1, 0.0, 1.0, (), num_rounds=15)
        return np.linalg.norm(step_of(manifest_of(tmp_path, recipe), opened, total).changes["layer.00.core"])

    assert length("4", 0) == pytest.approx(length("4 size_power=1", 0))
    assert length("4", 36) == pytest.approx(2.6 * length("4 size_power=1", 36), rel=0.05)


@pytest.mark.parametrize(
    ("recipe", "records", "share"), [("4", 2000, 0.2), ("4", 170, 0.95), ("4 min_step_signal=0", 170, 0.52)]
)
def test_the_head_gets_the_budget_if_the_rounds_would_add_nothing(tmp_path, recipe, records, share):
    manifest = manifest_of(tmp_path, recipe)
    profile = Profile(4, records, privacy=PrivacyClaim(8, 1e-5))
    state = after(*(Join(name, name, profile) for name in "abc"), start=founded())
    left = prod(1 - each for each in shares_of_head(manifest, state.enrolled_to_train))
    assert 1 - left == pytest.approx(share, abs=0.01)
    assert ("which gets 95 % of the budget" in size_warning(manifest, state)) == (share == 0.95)
