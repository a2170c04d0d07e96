"""What `init`, joining, `plan` and the status say about a language model's recipe."""

import json

import pytest

from raflora.cli.main import main
from raflora.cli.support.roles import settings_of
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.watching.warnings import ignored_settings

SIZES = {"hidden_size": 256, "num_hidden_layers": 1, "num_attention_heads": 4, "intermediate_size": 256}


def init(folder, *flags):
    (folder / "config.json").write_text(json.dumps({"model_type": "llama", **SIZES}))
    assert main(["init", str(folder / "fed"), "--model", str(folder), "--task", "causal-lm", *flags]) == 0
    return folder / "fed/federation.toml"


@pytest.mark.parametrize(("flag", "ignores"), [("--epsilon=8", True), ("--method=core", True), ("--masked", False)])
def test_init_says_if_ranks_are_ignored(tmp_path, capsys, flag, ignores):
    init(tmp_path, flag)
    assert ("ranks are ignored" in capsys.readouterr().out) == ignores


@pytest.mark.parametrize("mode", ["--no-secure-aggregation", "--epsilon=8", "--method=core"])
def test_init_writes_a_given_global_rank_and_learning_rate(tmp_path, mode):
    config = settings_of(CoordinatorConfig, init(tmp_path, mode, "--global-rank=12", "--learning-rate=7e-3"))
    assert (config.adapter.global_rank, config.training.learning_rate) == (12, 7e-3)


def test_init_writes_the_given_target_modules(tmp_path):
    flags = ("--target-modules=q_proj,v_proj", "--target-modules=*.2?.*", "--global-rank=257")
    adapter = settings_of(CoordinatorConfig, init(tmp_path, *flags)).adapter
    assert (adapter.target_modules, adapter.global_rank) == (("q_proj", "v_proj", "*.2?.*"), 257)


def test_init_refuses_a_global_rank_above_the_narrowest_layer(tmp_path, capsys):
    init(tmp_path)
    assert main(["init", str(tmp_path / "other"), "--model", str(tmp_path), "--task=causal-lm", "--global-rank=257"])
    assert "allows at most 256" in capsys.readouterr().err
    assert not (tmp_path / "other").exists()


def test_settings_that_only_recipe_4_uses_are_reported(tmp_path):
    file = init(tmp_path)
    assert not ignored_settings(settings_of(CoordinatorConfig, file))
    for setting in ("training.drift_correction=true", "training.core_optimizer=adamw"):
        assert len(ignored_settings(settings_of(CoordinatorConfig, file, overrides=(setting,)))) == 1
    with_adamw = ("training.optimizer=adamw", "training.core_optimizer=muon")
    assert len(ignored_settings(settings_of(CoordinatorConfig, file, overrides=with_adamw))) == 1


@pytest.mark.torch
def test_plan_states_the_memory_of_personalization_only_if_it_uses_adamw(tmp_path, capsys):
    plan = ["plan", str(init(tmp_path)), "--model", str(tmp_path), "--sites", "128x2"]
    assert main(plan) == 0
    assert "Personalization needs" not in capsys.readouterr().out
    assert main([*plan, "--set", "model.task=dpo"]) == 0
    assert "Personalization needs up to 1.8 M" in capsys.readouterr().out  # 4 bytes x 128 x 7 layers x 512
