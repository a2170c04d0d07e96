"""`raflora plan` on the coordinator's installation: for a model's name, before `init`, and without torch."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import transformers

from raflora.cli.main import main
from raflora.cli.planning.checkpoint_shapes import estimate_shapes, exact_shapes
from raflora.cli.setup.init import proposed_settings
from raflora.cli.setup.init_options import ModelOptions, UpdateOptions
from raflora.cli.setup.model_files import MetadataUnavailable
from raflora.common.errors import ConfigError
from raflora.common.lora.adapter import count_parameters
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.config import ModelConfig
from raflora.worker.device.footprint import BaseFacts
from raflora.worker.trainer.model.shapes import shapes_of
from raflora.worker.trainer_protocol import ModelOrder

pytestmark = pytest.mark.torch
WITHOUT_TORCH = """
import sys
sys.modules.update(torch=None, transformers=None)
from raflora.cli.main import main
sys.exit(main(sys.argv[1:]))
"""
SIZES = {
    "hidden_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "intermediate_size": 96,
    "vocab_size": 500,
}
DECODER = {"num_key_value_heads": 2, "head_dim": 32, "pad_token_id": 0}
# The family, the class of the checkpoint, and further settings.
CHECKPOINTS: dict[str, tuple[str, str, dict[str, Any]]] = {
    "a pooler and a head for pretraining": ("bert", "AutoModelForPreTraining", {}),
    "a head of two layers": ("roberta", "AutoModelForMaskedLM", {}),
    "an image model": ("vit", "AutoModel", {"image_size": 32, "patch_size": 8}),
    "transposed weights": ("gpt2", "AutoModelForCausalLM", {}),
    "grouped queries and an output layer": ("qwen3", "AutoModelForCausalLM", DECODER),
    "tied weights": ("llama", "AutoModelForCausalLM", DECODER | {"tie_word_embeddings": True}),
    "experts": ("mixtral", "AutoModelForCausalLM", DECODER),
    "layers that the model never calls": ("mamba", "AutoModelForCausalLM", {}),
    "an encoder and a decoder": ("t5", "AutoModelForSeq2SeqLM", {"d_ff": 96, "d_kv": 16}),
}


def save_checkpoint(folder: Path, case: str) -> CoordinatorConfig:
    """Save the checkpoint in several files, and return the settings that `init` would write for it."""
    family, auto_class, more = CHECKPOINTS[case]
    settings = transformers.AutoConfig.for_model(family, **SIZES, **more)
    getattr(transformers, auto_class).from_config(settings).save_pretrained(folder, max_shard_size="200KB")
    labels = () if auto_class.endswith(("CausalLM", "Seq2SeqLM")) else ("a,b,c",)
    proposed = proposed_settings(ModelOptions(str(folder), labels=labels), UpdateOptions())
    return CoordinatorConfig.model_validate(proposed)


def change_json(file: Path, **changes: Any) -> None:
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))


@pytest.mark.parametrize("case", CHECKPOINTS)
def test_the_estimated_shapes_are_those_of_the_built_model(case: str, tmp_path: Path) -> None:
    config = save_checkpoint(tmp_path, case)
    change_json(tmp_path / "model.safetensors.index.json", metadata={"total_parameters": 7, "total_size": 28})
    adapter = config.adapter
    order = ModelOrder(config.model.task, config.model.labels, adapter.target_modules, adapter.modules_to_save, 1, 0)
    built = shapes_of(ModelConfig(path=str(tmp_path), device="cpu"), order)
    spec, base = estimate_shapes(config, str(tmp_path))
    found, expected = (sorted((m.out_features, m.in_features) for m in one.modules) for one in (spec, built.spec))
    assert found == expected
    assert count_parameters(spec, 4) == count_parameters(built.spec, 4)
    assert base.parameters == pytest.approx(built.base["parameters"], rel=0.01)
    assert (base.layers, base.heads, base.tokens) == (built.base["layers"], built.base["heads"], built.base["tokens"])


@pytest.mark.parametrize("family", ["gemma", "gemma2", "gemma3_text", "llama", "mistral", "qwen2", "qwen3", "smollm3"])
def test_a_usual_decoder_is_planned_exactly_without_building_it(family: str, tmp_path: Path) -> None:
    transformers.AutoConfig.for_model(family, **SIZES, **DECODER).save_pretrained(tmp_path)
    proposed = proposed_settings(ModelOptions(str(tmp_path), task="causal-lm"), UpdateOptions())
    config = CoordinatorConfig.model_validate(proposed)
    order = ModelOrder("causal-lm", (), config.adapter.target_modules, (), 1, 0)
    built = shapes_of(ModelConfig(path=str(tmp_path), device="cpu"), order)
    assert exact_shapes(config, str(tmp_path)) == (built.spec, BaseFacts.from_json(built.base, family))
    change_json(tmp_path / "config.json", attention_bias=True)
    assert exact_shapes(config, str(tmp_path)) is None


def test_the_separate_output_layer_of_flan_t5_is_counted(tmp_path: Path) -> None:
    save_checkpoint(tmp_path, "an encoder and a decoder")
    config = ModelConfig(path=str(tmp_path), device="cpu")
    order = ModelOrder("seq2seq", (), ("q",), (), 1, 0)
    tied = int(shapes_of(config, order).base["parameters"])
    change_json(tmp_path / "config.json", tie_word_embeddings=False)
    assert shapes_of(config, order).base["parameters"] == tied + SIZES["vocab_size"] * SIZES["hidden_size"]


def test_packed_weights_and_an_index_that_leaves_the_folder_are_refused(tmp_path: Path) -> None:
    config = save_checkpoint(tmp_path, "experts")
    change_json(tmp_path / "model.safetensors.index.json", weight_map={"a": "../other.safetensors"})
    with pytest.raises(MetadataUnavailable, match="beside it"):
        estimate_shapes(config, str(tmp_path))
    change_json(tmp_path / "config.json", quantization_config={"bits": 4})
    with pytest.raises(ConfigError, match="name the original model"):
        estimate_shapes(config, str(tmp_path))


def test_without_torch_the_plan_opens_with_its_conclusion_and_writes_nothing(tmp_path: Path) -> None:
    save_checkpoint(tmp_path / "model", "a head of two layers")
    flags = "--model model --labels no,yes --sites 8x3 --examples 900 --records-per-person 3 --epsilon 8"
    command = [sys.executable, "-c", WITHOUT_TORCH, "plan", *flags.split()]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    conclusion = done.stdout.partition("\n\n")[0]
    assert "On a GPU, a site needs about" in conclusion
    assert "900 persons" in conclusion
    assert "exact" not in done.stdout.split()
    assert [path.name for path in tmp_path.iterdir()] == ["model"]


@pytest.mark.parametrize("mode", [[], ["--secure-aggregation"], ["--epsilon", "4"]])
def test_the_plan_before_init_is_the_plan_after_it(
    mode: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    save_checkpoint(tmp_path / "model", "a head of two layers")
    subject = ["--model", "model", "--labels", "no,yes", *mode]
    assert main(["init", "fed", "--federation", "federation", "--name", "localhost", *subject]) == 0
    plans = []
    for source in (subject, ["fed/federation.toml"]):
        capsys.readouterr()
        assert main(["plan", *source, "--examples=500", "--set=rounds.num_rounds=7", "--format=json"]) == 0
        plans.append(json.loads(capsys.readouterr().out))
    assert plans[0] == plans[1]


@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        ("", "name a model"),
        ("--model ./a/b/c", "no folder"),
        ("--model some/model --offline", "--offline"),
        ("federation.toml --labels a,b", "already sets"),
        ("federation.toml --passes 5", "already sets"),
    ],
)
def test_a_plan_without_a_usable_model_says_why(flags: str, reason: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["plan", *flags.split()]) == 2
    assert reason in capsys.readouterr().err
