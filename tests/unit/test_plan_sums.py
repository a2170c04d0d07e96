"""The private forecast of `raflora plan` against measured federations, including those that it was not fitted to."""

import re
from dataclasses import replace
from pathlib import Path

import pytest
from plans import LLAMA, SMALL, STEP, config_of, site

from benchmarks.private_picture import rows_in
from raflora.cli.planning.inputs import PlanInputs
from raflora.cli.planning.sums_forecast import Range, forecast_sums
from raflora.common.lora.adapter import AdapterSpec, TensorShape
from raflora.worker.policy_config import PrivacyPolicy

RESULTS = Path(__file__).resolve().parents[2] / "docs/results"
# The sites, their training records, the classes and the head's width. The forecast-* experiments are held out.
EXPERIMENTS = {
    "epsilon-intents": (10, 1800, 64, 768),
    "epsilon-banking": (10, 9800, 77, 768),
    "epsilon-pacs": (4, 1650, 7, 768),
    "epsilon-reviews": (5, 5500, 2, 384),
    "forecast-cifar": (3, 980, 10, 768),
    "forecast-snips": (4, 980, 7, 384),
}


def inputs_of(sites: int, records: int, classes: int, width: int) -> PlanInputs:
    config = config_of(model__task="sequence-classification", model__labels=[f"c{n}" for n in range(classes)])
    spec = AdapterSpec(SMALL.modules, (TensorShape("classifier.weight", (classes, width)),))
    return PlanInputs(config, spec, LLAMA, STEP, tuple(site(f"s{n}", 8, records // sites) for n in range(sites)))


def expected(inputs: PlanInputs, epsilon: float = 8, noise: str = "own") -> Range:
    forecast = forecast_sums(inputs, PrivacyPolicy(epsilon=epsilon))
    found = forecast and (forecast.own_noise if noise == "own" else forecast.shared_noise)
    assert found
    return found


@pytest.mark.parametrize("experiment", EXPERIMENTS)
def test_the_range_holds_every_measured_result(experiment: str) -> None:
    rows = rows_in(RESULTS / f"{experiment.partition('-')[0]}.csv")
    chance = 1 / EXPERIMENTS[experiment][2]
    gains = {row["arm"]: max(0, float(row["score"]) - chance) for row in rows if row["experiment"] == experiment}
    arms = list(filter(None, map(re.compile(r"(own|shared)-([0-9]+)").fullmatch, gains)))
    assert arms
    for arm in arms:
        low, high = expected(inputs_of(*EXPERIMENTS[experiment]), int(arm[2]), arm[1])
        assert low <= gains[arm[0]] / gains["default"] <= high, arm[0]
        assert round(high - low, 2) <= (0.5 if arm[2] == "8" else 0.75), arm[0]


def test_more_records_of_the_same_persons_raise_only_the_upper_end() -> None:
    one_each = expected(inputs_of(10, 1000, 64, 768))
    more_persons = inputs_of(10, 4000, 64, 768)
    low, high = expected(replace(more_persons, records_per_person=4))
    assert low == one_each[0] < expected(more_persons)[0]
    assert one_each[1] < high < expected(more_persons)[1]


def test_the_range_holds_the_measured_result_of_entity_recognition():
    rows = [row for row in rows_in(RESULTS / "epsilon.csv") if row["experiment"] == "epsilon-genes"]
    scores = {row["arm"]: float(row["score"]) for row in rows}
    config = config_of(model__task="token-classification", model__labels=["O", "B-gene", "I-gene"])
    low, high = expected(replace(inputs_of(9, 2400, 3, 384), config=config))
    assert low <= scores["own-8"] / scores["default"] <= high


@pytest.mark.parametrize(("records", "epsilon", "nearest"), [(2400, 8, 2000), (12000, 8, 10000), (12000, 1, 2000)])
def test_a_language_model_gets_the_nearest_measurement(records, epsilon, nearest):
    inputs = replace(inputs_of(6, records, 2, 384), config=config_of(model__task="causal-lm"))
    forecast = forecast_sums(inputs, PrivacyPolicy(epsilon=epsilon))
    measured = forecast.to_json()["nearest_measurement"]
    assert measured["records"] == nearest
    assert measured["own_noise"] < measured["without_budget"]
    assert f"{100 * measured['own_noise']:.0f} % of its answers wholly right" in forecast.sentence
