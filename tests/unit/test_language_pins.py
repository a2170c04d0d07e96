"""Recipe 5 trains the adapters in tests/stored/recipes/language.json, and the reference federation explains them."""

import json

import pytest
import reference_federation
import torch
from language_pins import (
    CASES,
    FILE,
    distance_to_pin,
    products_of,
    setup_of,
    tiny_language_model,
    trained,
    with_recipe,
)
from recipe_pins import arithmetic

from raflora.common.changes import upload
from raflora.common.lora.codec import digest_of, encode
from raflora.coordinator.aggregation import momentum

pytestmark = pytest.mark.torch


def tolerance_of(case):
    """Another CPU rounds differently, and a compressed value may then fall on the other side of a threshold.

    A secure sum rounds at random, so that a step which is longer by a few millionths can move its result by percents.
    """
    if "uncompressed" in case:
        return 0.002
    return 0.07 if "secure" in case else 0.02


@pytest.fixture(autouse=True)
def _one_thread():
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


@pytest.mark.parametrize("case", CASES)
def test_four_rounds_train_the_pinned_adapter(case):
    finished = trained(setup_of(case))
    assert distance_to_pin(case, products_of(finished.adapter)) < tolerance_of(case)
    assert finished.state.training.skips_rounds == ("skipping" in case)
    assert finished.state.training.has_few_records == ("few records" in case)
    pinned = json.loads(FILE.read_text())[case]
    if arithmetic() == pinned["arithmetic"]:
        assert digest_of(encode(finished.adapter)) == pinned["digest"]


@pytest.mark.parametrize("case", [case for case in CASES if "uncompressed" in case and "secure" not in case])
def test_the_reference_federation_trains_the_pinned_adapter(case):
    setup = setup_of(case)
    _, model, examples = tiny_language_model()
    products = reference_federation.federate(model, examples.train, examples.collator, setup.manifest, setup.population)
    assert distance_to_pin(case, products) < tolerance_of(case)


@pytest.mark.search
@pytest.mark.parametrize("changed", ["weight_step", "beta", "carried error"])
def test_a_change_of_five_percent_leaves_the_pin_on_any_cpu(changed, monkeypatch):
    case = "uncompressed" if changed == "beta" else "plain"
    setup = setup_of(case)
    server_momentum = momentum.server_momentum
    no_larger = upload._no_larger
    if changed == "weight_step":
        setup = with_recipe(setup, f"weight_step={1.05 * setup.manifest.recipe.weight_step}")
    elif changed == "beta":
        monkeypatch.setattr(momentum, "server_momentum", lambda *given: 1.05 * server_momentum(*given))
    else:
        monkeypatch.setattr(upload, "_no_larger", lambda error, than: 1.05 * no_larger(error, than=than))
    assert distance_to_pin(case, products_of(trained(setup).adapter)) > tolerance_of(case)
