"""Recipe 5 trains the adapters in tests/stored/recipes/language.json, and the reference federation explains them."""

import json

import pytest
import reference_federation
import torch
from language_pins import (
    CASES,
    FILE,
    UNPINNED,
    distance_to_pin,
    products_of,
    rounding_of,
    scale_of,
    setup_of,
    tiny_language_model,
    trained,
    with_recipe,
)
from recipe_pins import MODELS, arithmetic, written_by_init

from raflora.common.changes import upload
from raflora.common.lora.codec import digest_of, encode
from raflora.coordinator.aggregation import momentum
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.trainer import replay_term as replay

pytestmark = pytest.mark.torch


def tolerance_of(case):
    """Another CPU rounds differently, and a compressed value may then fall on the other side of a threshold.

    A secure sum rounds at random, so that a step which is longer by a few millionths draws all of its rounding
    again. That moves the result by up to 12 %, so other cases pin it without compression, or with the nearest value.
    """
    if "uncompressed" in case:
        return 0.002
    if "nearest" in case:
        return 0.05  # such a step moves it by up to 3 %
    return 0.16 if "secure" in case else 0.02


@pytest.fixture(autouse=True)
def _one_thread():
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


@pytest.mark.parametrize("case", CASES)
def test_four_rounds_train_the_pinned_adapter(case):
    with rounding_of(case):
        finished = trained(setup_of(case))
    assert distance_to_pin(case, products_of(finished.adapter)) < tolerance_of(case)
    if "private" not in case:
        assert finished.state.training.skips_rounds == ("skipping" in case)
    pinned = json.loads(FILE.read_text())[case]
    if arithmetic() == pinned["arithmetic"]:
        assert digest_of(encode(finished.adapter)) == pinned["digest"]


def rules_in(settings):
    """Return all settings that can change the adapter, with the defaults of those that are left out."""
    sections = ("adapter", "rounds", "aggregation", "training", "evaluation")
    given = {name: settings.get(name, {}) for name in sections}
    given["adapter"] = {**given["adapter"], "target_modules": ["all-linear"]}
    config = CoordinatorConfig.model_validate({"name": "pins", "model": settings["model"], **given})
    return {name: getattr(config, name).model_dump(exclude=UNPINNED) for name in sections}


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("protection", ["plain", "secure", "private"])
def test_a_pin_has_what_init_writes_for_a_language_model(protection, model):
    written = rules_in(written_by_init("causal-lm", protection, *MODELS[model]))
    assert written in [rules_in(settings) for _, settings in CASES.values()], "add a case to tests/language_pins.py"


def test_the_reference_federation_trains_the_default_adapter_without_secure_aggregation_or_compression():
    case = [case for case in CASES if "uncompressed" in case and "secure" not in case][-1]
    setup = setup_of(case)
    work, model, examples = tiny_language_model(scale_of(case))
    sites = [(site, work.conversations_of(site)) for site in setup.population]
    products = reference_federation.federate(model, examples.train, examples.collator, setup.manifest, sites)
    assert distance_to_pin(case, products) < tolerance_of(case)
    written = rules_in(written_by_init("causal-lm", "plain", *MODELS["small"]))
    assert all(rules_in(CASES[case][1])[name] == written[name] for name in ("aggregation", "training"))


@pytest.mark.search
@pytest.mark.parametrize(("case", "factor"), [("0.12.0, secure, uncompressed", 1.05), ("0.12.0, secure, nearest", 1.1)])
def test_a_step_that_is_a_little_longer_leaves_the_pin_of_todays_secure_sum(case, factor):
    setup = setup_of(case)
    with rounding_of(case):
        longer = trained(with_recipe(setup, f"weight_step={factor * setup.manifest.recipe.weight_step}"))
    assert distance_to_pin(case, products_of(longer.adapter)) > tolerance_of(case)


@pytest.mark.search
@pytest.mark.parametrize("changed", ["weight_step", "beta", "carried error", "replay"])
def test_a_small_change_leaves_the_pin_on_any_cpu(changed, monkeypatch):
    case = {"beta": "uncompressed", "replay": "0.10.0, uncompressed"}.get(changed, "plain")
    setup = setup_of(case)
    server_momentum = momentum.server_momentum
    no_larger = upload._no_larger
    if changed == "weight_step":
        setup = with_recipe(setup, f"weight_step={1.05 * setup.manifest.recipe.weight_step}")
    elif changed == "beta":
        monkeypatch.setattr(momentum, "server_momentum", lambda *given: 1.05 * server_momentum(*given))
    elif changed == "replay":
        monkeypatch.setattr(replay, "_WEIGHT", 1.2 * replay._WEIGHT)
    else:
        monkeypatch.setattr(upload, "_no_larger", lambda error, than: 1.05 * no_larger(error, than=than))
    assert distance_to_pin(case, products_of(trained(setup).adapter)) > tolerance_of(case)
