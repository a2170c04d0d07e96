"""The recipe's version in the manifest, an experiment's overrides, and clipping under Muon in both directions."""

import re
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from coordinators import SPEC, config_of
from core_adapters import prepare_for_core_training

from raflora.common.errors import ConfigError, CorruptStore
from raflora.common.lora.adapter import Adapter, AdapterSpec, Factors, ModuleShape, initial_adapter, slice_adapter
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.classifier import full_steps
from raflora.common.recipe.defaults import BY_TASK
from raflora.common.recipe.families import layer_factor
from raflora.common.recipe.versions import _COORDINATOR_ONLY, FOURTH, VERSIONS, name_for_sites, recipe_named
from raflora.common.tasks import TASKS
from raflora.coordinator.aggregation.clipping import ChangeRule, MuonReach
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.aggregation.momentum import coefficient_of
from raflora.coordinator.aggregation.round import EffectiveUpdate, aggregate_adapters
from raflora.coordinator.defaults import default_rounds, default_settings
from raflora.coordinator.federation.head import Head
from raflora.coordinator.manifest import Manifest, training_of
from raflora.simulation.presets import preset_settings

RANK = 8
RATE = 1e-3
STEPS = 10
T5 = "decoder.block.0.layer.2.DenseReluDense.wo"


def test_the_manifest_names_the_version_and_an_unknown_one_is_refused(tmp_path):
    config = config_of(tmp_path, adapter__download="whole", adapter__core=True, training__core_optimizer="muon")
    manifest = Manifest.of(config, SPEC, "")
    assert Manifest.from_content(manifest.content).plan(1, "ada").recipe_name == "3"
    assert b"recipe" not in Manifest.of(config_of(tmp_path), SPEC, "").content
    with pytest.raises(CorruptStore, match="recipe 99, but this version knows 1, 2, 3, 4, 5; upgrade"):
        Manifest.from_content(replace(manifest, recipe_name="99").content)
    assert replace(manifest, recipe_name="1 muon_ratio=10").plan(1, "ada").muon_step == pytest.approx(10 * 0.1)


@pytest.mark.parametrize("version", ["1", "2", "3"])
def test_an_earlier_recipe_keeps_its_name_and_follows_recipe_4(tmp_path, version):
    today = manifest_with_cores(tmp_path)
    stored = Manifest.from_content(replace(today, recipe_name=version).content)
    assert stored.digest != today.digest
    assert stored.plan(1, "ada") == replace(today.plan(1, "ada"), recipe_name=version)
    assert stored.recipe == today.recipe


def manifest_with_cores(tmp_path):
    config = config_of(tmp_path, adapter__download="whole", adapter__core=True, training__core_optimizer="muon")
    return Manifest.of(config, SPEC, "")


@pytest.mark.parametrize(
    ("task", "method", "is_warm", "passes"),
    [
        ("regression", "raflora", False, 8),
        ("regression", "raflora", True, 40),
        ("regression", "core", False, 40),
        ("seq2seq", "raflora", False, 40),
        ("causal-lm", "raflora", True, 3),
    ],
)
def test_a_closed_form_head_needs_few_passes(task, method, is_warm, passes):
    assert default_rounds(task, method, is_warm=is_warm)["passes"] == passes


@pytest.mark.parametrize(
    ("version", "change", "sent"),
    [("4", {"muon_momentum": 0.9}, "4"), ("5", {"muon_momentum": 0.9}, "5"), ("5", {"size_power": 0.9}, "3")],
)
def test_a_changed_constant_reaches_the_sites_that_read_it(monkeypatch, version, change, sent):
    monkeypatch.setitem(VERSIONS, version, replace(VERSIONS["4"], **change))
    assert name_for_sites(version) == sent


def test_recipe_5_needs_new_workers_and_has_no_slope(tmp_path):
    written = preset_settings("init", "causal-lm", 8)
    settings = {f"{section}__{key}": value for section, values in written.items() for key, value in values.items()}
    manifest = Manifest.from_content(Manifest.of(config_of(tmp_path, **settings), SPEC, "").content)
    plan = manifest.plan(1, "ada")
    assert (plan.recipe_name, plan.uses_adapter_muon, plan.has_parts) == ("5", True, True)
    assert plan.muon_step == 0
    assert manifest.plan(1, "ada", num_rounds=80).learning_rate == pytest.approx(plan.learning_rate / 2)
    for factors in manifest.slice_of(manifest.first_adapter(), 2).modules.values():
        np.testing.assert_allclose(np.linalg.norm(factors.lora_A, axis=1), 1, rtol=1e-5)


def test_no_site_reads_a_constant_that_is_said_to_be_the_coordinators():
    """A site may be sent an older version, in which such a constant has another value."""
    root = Path(__file__).parents[2]
    names = "|".join(_COORDINATOR_ONLY)
    for folder, recipe in (("worker", "recipe"), ("common", r"plan\.recipe")):
        for file in (root / folder).rglob("*.py"):
            assert not re.findall(rf"{recipe}\.(?:{names})\b", file.read_text()), file


def test_every_task_has_a_row_of_defaults():
    assert BY_TASK.keys() == TASKS.keys()


@pytest.mark.parametrize(
    ("version", "layers", "skew", "factor"),
    [("4", 12, 1.0, 1.0), ("4", 72, 1.0, 1 / 6), ("4", 24, 0.5, 0.25), ("4", 72, 0.05, 0.05)],
)
def test_many_layers_below_a_frozen_head_slow_the_slices_but_not_muon(tmp_path, version, layers, skew, factor):
    config = config_of(tmp_path, adapter__download="whole", adapter__core=True, training__core_optimizer="muon")
    spec = AdapterSpec(tuple(ModuleShape(f"layer{index:02}", 16, 16) for index in range(layers)))
    manifest = replace(Manifest.of(config, spec, ""), recipe_name=version)
    manifest = replace(manifest, training=manifest.training.model_copy(update={"learning_rate": RATE}))
    plan = manifest.plan(1, "ada", head=Head(statistics_digest="0" * 64, skew_factor=skew))
    assert (plan.learning_rate, plan.muon_step) == pytest.approx((factor * RATE, skew * 0.3))
    assert (plan.skew_factor or 1.0) == pytest.approx(factor), "a site that trains alone divides it out"
    assert manifest.plan(1, "ada").learning_rate == RATE, "a random head needs the full rate"


@pytest.mark.parametrize(
    ("task", "has_step_weights", "has_momentum"),
    [
        ("sequence-classification", True, True),
        ("token-classification", True, True),
        ("custom", True, True),
        ("multi-label-classification", True, False),
        ("regression", False, True),
        ("seq2seq", False, True),
        ("speech-to-text", False, True),
        ("dpo", False, True),
    ],
)
def test_a_new_federation_has_only_the_rules_that_its_task_needs(tmp_path, task, has_step_weights, has_momentum):
    assert ("momentum" in default_settings(8, task)["aggregation"]) == has_momentum
    manifest = manifest_with_cores(tmp_path)
    manifest = replace(manifest, model=manifest.model.model_copy(update={"task": task}))
    assert manifest.core_steps(800, replace(training_of(manifest.training), local_steps=100)) == pytest.approx(
        40 if has_step_weights else 1
    )
    assert manifest.plan(1, "ada").omits_step_weights != has_step_weights


@pytest.mark.parametrize("name", ["1 no_such_field=1", "1 muon_ratio=large", "99"])
def test_a_wrong_name_is_an_error(name):
    with pytest.raises(ConfigError, match="recipe"):
        recipe_named(name)


@pytest.mark.parametrize(
    ("version", "classes", "sites", "beta"),
    [("3", 2, 10, 0.0), ("3", 9, 40, 0.5), ("3", 10, 12, 0.5), ("3", 1, 12, 0.5), ("3", 0, 12, 0.5)],
)
def test_few_classes_get_momentum_only_with_many_sites(version, classes, sites, beta):
    assert coefficient_of("auto", [5] * sites, recipe_named(version), classes) == pytest.approx(beta)


def clipped(sites, layer, *, corrects_drift):
    """Aggregate sites given as (optimizer of the cores, gain of the slice, gain of the core)."""
    plan = TrainingPlan(RATE, STEPS, 0.0, 8, 0.0, 1.0, 0, 0, muon_step=300 * RATE, corrects_drift=corrects_drift)
    previous = initial_adapter(AdapterSpec((ModuleShape(layer, 20, 20),), ()), RANK, seed=0)
    begun = slice_adapter(prepare_for_core_training(previous), 4, scaling=1.0).modules[layer]
    updates = []
    for number, (optimizer, of_slice, of_core) in enumerate(sites):
        rate = RATE
        core = np.full((RANK, RANK), FOURTH.core_step * RATE * STEPS / 3)
        if optimizer == "muon":  # the furthest that it can go
            distance = plan.muon_step * full_steps(FOURTH, STEPS, corrects_drift=corrects_drift)
            rate = RATE * (0.22 if corrects_drift else 1)
            core = 1.2 * layer_factor(layer) * distance * np.eye(RANK)
        moved = np.float32(of_slice * rate * STEPS / 3)
        factors = {layer: Factors(begun.lora_A + moved, begun.lora_B + moved)}
        update = Adapter(factors, {f"{layer}.core": np.float32(of_core * core)})
        updates.append(EffectiveUpdate(str(number), update, 10, STEPS))
    rule = ChangeRule(4.0, RATE, pace=0.1, by_factors=True, muon=MuonReach(plan, RANK))
    result = aggregate_adapters(previous, updates, MethodOptions("raflora"), rule=rule)
    factors = result.adapter.modules[layer]
    return set(result.report.clipping.worst), float(np.linalg.norm(factors.lora_B @ factors.lora_A))


@pytest.mark.parametrize("corrects_drift", [False, True])
@pytest.mark.parametrize("layer", ["q", T5])
@pytest.mark.parametrize("optimizers", ["muon muon muon", "muon muon adamw", "adamw adamw muon", "adamw adamw adamw"])
def test_honest_sites_pass_and_a_broken_one_changes_little(optimizers, layer, corrects_drift):
    *others, last = [(optimizer, 1, 1) for optimizer in optimizers.split()]
    names, honest = clipped([*others, last], layer, corrects_drift=corrects_drift)
    assert names == set()
    for gains in ((1000, 1000), (1, 100_000), (30, 1000)):
        names, broken = clipped([*others, (last[0], *gains)], layer, corrects_drift=corrects_drift)
        assert names == {"2"}
        assert broken < 7 * honest if layer == T5 else broken < 1.5 * honest


@pytest.mark.parametrize(("last", "names"), [(0.1, set()), (15.0, set()), (1000.0, {"2"})])
def test_a_site_whose_lora_A_muon_trains_passes_among_slow_ones_unless_it_is_broken(last, names):
    plan = TrainingPlan(RATE, 4, 0.0, 8, 0.0, 1.0, 0, 0, recipe_name="5", uses_adapter_muon=True)
    previous = initial_adapter(AdapterSpec((ModuleShape("q", 20, 20),), ()), RANK, seed=0)
    begun = previous.modules["q"]
    updates = []
    for number, moved in enumerate(np.float32([0.1, 0.1, last]) * 4 * RATE):
        factors = Factors(begun.lora_A + moved, begun.lora_B + np.float32(RATE))
        update = Adapter({"q": factors}, {"q.core": np.full((RANK, RANK), RATE, np.float32)})
        updates.append(EffectiveUpdate(str(number), update, 10, 4))
    rule = ChangeRule(4.0, RATE, pace=0.1, by_factors=True, muon=MuonReach(plan, RANK))
    result = aggregate_adapters(previous, updates, MethodOptions("raflora"), rule=rule, balances=False)
    assert set(result.report.clipping.worst) == names
