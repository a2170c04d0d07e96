"""The orthogonalized step of a private language model."""

import numpy as np
import pytest
from coordinators import config_of
from rounds import after, founded

from raflora.common.lora.adapter import AdapterSpec, ModuleShape
from raflora.common.privacy.queries import MAX_LOG_SLOPE
from raflora.common.secure_aggregation.roster import Member
from raflora.common.tasks import TASKS
from raflora.coordinator.federation.claims import PrivacyClaim
from raflora.coordinator.federation.requests import Join
from raflora.coordinator.federation.rounds import Kind, OpenRound
from raflora.coordinator.federation.state import Profile
from raflora.coordinator.global_adapter.noised_sums import Unmasked, step_of
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.watching.private_quality import size_warning
from raflora.simulation.presets import preset_settings

SPEC = AdapterSpec((ModuleShape("first", 128, 128), ModuleShape("second", 128, 128)))
GRADIENTS = np.array([[[0, 400], [-3, 0]], [[5, 0], [0, 0]]])
MANY = 10**9  # records, beside which no noise shortens a step


def manifest_of(tmp_path, rank=2, *, has_setting=True):
    written = preset_settings("init-private", "causal-lm", rank)
    written["adapter"]["target_modules"] = ["all-linear"]
    if not has_setting:
        del written["aggregation"]["private_step"]
    model = {"base_model": "tiny", "task": "causal-lm"}
    return Manifest.of(config_of(tmp_path, model=model, rounds__min_clients=3, rounds__quorum=3, **written), SPEC, "")


def step(manifest, *, variance=0.0, slope=1.0, records=MANY):
    values = np.append(GRADIENTS, [MANY * np.log(slope) / MAX_LOG_SLOPE, MANY])
    total = Unmasked(values, variance, (Member("a", "a", 1, records, 1.0, b"", b""),))
    changes = step_of(manifest, OpenRound(Kind.TRAIN, 1, 1, 0.0, 1.0, (), num_rounds=16), total).changes
    return np.reshape([changes["first.core"], changes["second.core"]], GRADIENTS.shape)


@pytest.mark.parametrize(("slope", "length"), [(1, 0.9), (32, 0.9 / 16), (0.01, 1.0)])
def test_every_direction_with_a_gradient_moves_as_far_as_the_slope_allows(tmp_path, slope, length):
    assert step(manifest_of(tmp_path), slope=slope) == pytest.approx(-length * np.sign(GRADIENTS))


def test_a_direction_near_the_noise_moves_less(tmp_path):
    first, _ = step(manifest_of(tmp_path), variance=8)
    assert first == pytest.approx(0.9 * np.array([[0, -1], [3 / 5, 0]]), abs=1e-4)


def test_the_step_halves_if_all_rounds_hold_as_much_noise_as_signal(tmp_path):
    manifest = manifest_of(tmp_path)
    assert step(manifest, variance=200, records=10) == pytest.approx(step(manifest, variance=200) / 2)


def test_a_federation_without_the_setting_keeps_its_manifest_and_steps_along_the_sum(tmp_path):
    content = manifest_of(tmp_path, has_setting=False).content
    assert b"private_step" not in content
    assert step(Manifest.from_content(content)) == pytest.approx(-2 * GRADIENTS / np.linalg.norm(GRADIENTS))


def test_the_manifest_keeps_the_setting_and_sites_get_the_same_plan(tmp_path):
    stored = Manifest.from_content(manifest_of(tmp_path).content)
    assert stored.aggregation.private_step == "orthogonal"
    assert stored.plan(1, "ada") == manifest_of(tmp_path, has_setting=False).plan(1, "ada")


def test_only_a_causal_language_model_gets_the_setting():
    tasks = [task for task in TASKS if "private_step" in preset_settings("init-private", task)["aggregation"]]
    assert tasks == ["causal-lm"]


@pytest.mark.parametrize(
    ("has_setting", "records", "warns"), [(True, 30, True), (True, 100, False), (False, 100, True)]
)
def test_the_warning_of_too_few_records_follows_the_step(tmp_path, has_setting, records, warns):
    profile = Profile(4, records, privacy=PrivacyClaim(8, 1e-5))
    state = after(*(Join(name, name, profile) for name in "abc"), start=founded())
    assert bool(size_warning(manifest_of(tmp_path, 128, has_setting=has_setting), state)) == warns
