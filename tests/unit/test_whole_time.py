"""`raflora plan` takes the options of `raflora init`, and scales a rehearsal's timings up to a whole run."""

import json
from dataclasses import replace

import pytest

from raflora.cli.main import app, main
from raflora.cli.planning.cost import plan_federation
from raflora.cli.planning.inputs import PlanInputs, PlannedSite
from raflora.cli.planning.whole_time import Timings, whole_time
from raflora.cli.setup.init import proposed_settings
from raflora.cli.setup.init_options import ModelOptions, UpdateOptions
from raflora.common.lora.adapter import AdapterSpec, ModuleShape
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.state import Profile
from raflora.worker.device.footprint import BaseFacts, StepSetting

LLAMA = {"model_type": "llama", "hidden_size": 64, "intermediate_size": 96, "num_hidden_layers": 2}


@pytest.fixture
def model(tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(LLAMA | {"num_attention_heads": 4, "vocab_size": 100}))
    return str(tmp_path)


def test_plan_takes_every_option_of_init():
    init, plan = (
        {*(n for one in app[name].assemble_argument_collection() for n in one.names)} for name in ("init", "plan")
    )
    assert {name for name in init if name.startswith("-")} <= plan


def test_the_options_of_init_change_the_plan(model, capsys):
    line = "--name localhost --port 1 --federation trial --global-rank 4 --learning-rate 0.01 --masked --finish-in 2h"
    assert main(["plan", "--model", model, "--format", "json", *line.split()]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["federation"], found["whole_time"]) == ("trial", None)
    assert [site["lora_rank"] for site in found["sites"]] == [4, 4, 4]
    assert not any("rounds.max_passes" in note for note in found["assumed"]["notes"])  # a time limit adds no passes


@pytest.mark.parametrize(("num_tests", "after"), [(4, 80 + 52 + 20 * 2 + 15), (8, 80 + 64 + 64 * 2 + 15)])
def test_the_whole_time_has_joining_the_evaluations_and_the_work_after_the_rounds(model, num_tests, after):
    config = CoordinatorConfig.model_validate(proposed_settings(ModelOptions(model), UpdateOptions(global_rank=4)))
    profile = Profile(4, 40, examples_per_second=1.0)
    sites = tuple(PlannedSite(name, 4, "", profile, knows_examples=True) for name in "ab")
    inputs = PlanInputs(config, AdapterSpec((ModuleShape("q", 8, 8),)), BaseFacts(), StepSetting(8, 64), sites)
    plan = replace(plan_federation(inputs), round_seconds=41.0)
    timings = Timings(profile, num_tests, 100.0, 1.0, answer_seconds=2.0, retention_seconds=10.0, compared_prompts=20)

    found = whole_time(replace(inputs, growth=2.0), plan, timings)

    rounds = 9 * 41 + 10 * num_tests
    assert (found.joining_seconds, found.rounds_seconds, found.after_rounds_seconds) == (100, rounds, after)
    assert found.longest_seconds == 100 + 2 * rounds + after
