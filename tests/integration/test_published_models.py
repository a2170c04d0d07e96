"""Checkpoints with a vision tower or with experts, from `raflora init` to an export that other software can load."""

import json
import tomllib
from pathlib import Path

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from published_models import save_export, save_published
from random_exports import exported
from safetensors.torch import load_file
from structlog.testing import capture_logs
from tiny_models import SIDES, save_vit
from transformers import AutoModelForCausalLM, AutoModelForImageTextToText

import raflora
from raflora.cli.main import main
from raflora.worker.adapter_files.peft_format import read_peft_folder
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer_protocol import ModelOrder

pytestmark = pytest.mark.torch
IDS = torch.arange(6, 16)[None]


@pytest.fixture(autouse=True)
def _in_a_folder_without_the_hub(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")


def export(capsys, folder, *options):
    capsys.readouterr()
    assert main(["export", folder, "--from", "adapter", "--format", "json", *options]) == 0
    return json.loads(capsys.readouterr().out)


@pytest.mark.parametrize("family", ["qwen3_5", "gemma3", "mistral3"])
def test_a_new_federation_trains_the_language_model_under_its_published_names(family, tmp_path):
    base = save_published(tmp_path / "base", family)
    assert main(["init", "fed", "--model", "base"]) == 0
    targets = tomllib.loads((tmp_path / "fed/federation.toml").read_text())["adapter"]["target_modules"]
    model = load_model(ModelConfig(path="base", device="cpu"), ModelOrder("causal-lm", (), tuple(targets), (), 2, 0))
    model.task.prepare(base, model.base, (), DataConfig())
    assert len(model.layers) >= 13
    assert all(name.startswith("model.language_model.layers.") for name in model.layers)


@pytest.mark.search
@pytest.mark.parametrize(
    ("options", "num_layers"),
    [
        (["--target-modules=q_proj,v_proj"], 4),
        (["--target-modules=*.layers.0.*"], 7),
        (["--target-modules=all-linear"], 14),
        (["--labels=no,yes"], 14),
    ],
    ids=str,
)
def test_no_text_task_adapts_the_vision_tower(options, num_layers, tmp_path):
    save_published(tmp_path / "base", "gemma3")
    assert main(["init", "fed", "--model", "base", *options]) == 0
    written = tomllib.loads((tmp_path / "fed/federation.toml").read_text())
    task, labels = written["model"]["task"], tuple(written["model"].get("labels", ()))
    targets, saved = (tuple(written["adapter"].get(key, ())) for key in ("target_modules", "modules_to_save"))
    model = load_model(ModelConfig(path="base", device="cpu"), ModelOrder(task, labels, targets, saved, 2, 0))
    assert [".language_model." in name for name in model.layers] == [True] * num_layers


def test_a_worker_warns_of_adapted_layers_that_no_text_reaches(tmp_path):
    save_published(tmp_path / "base", "gemma3")
    with capture_logs() as logs:
        load_model(ModelConfig(path="base", device="cpu"), ModelOrder("causal-lm", (), ("q_proj",), (), 2, 0))
    assert [line["layers"] for line in logs if "tower" in line["event"]] == [1]


@pytest.mark.parametrize(("target", "is_published"), [("all-linear", False), ("language_model.*.q_proj", True)])
def test_a_worker_warns_if_it_trains_under_names_that_the_checkpoint_lacks(target, is_published, tmp_path):
    save_published(tmp_path / "base", "qwen3_5")
    with capture_logs() as logs:
        model = load_model(ModelConfig(path="base", device="cpu"), ModelOrder("causal-lm", (), (target,), (), 2, 0))
    assert ({f"{name}.weight" for name in model.layers} <= load_file("base/model.safetensors").keys()) is is_published
    assert any("other layer names" in line["event"] for line in logs) is not is_published


def test_the_adapter_of_an_earlier_federation_is_renamed_and_computes_the_same(tmp_path, capsys):
    save_export(save_published(tmp_path / "base", "qwen3_5"), tmp_path / "adapter")
    wanted = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained("base"), "adapter")(IDS).logits
    report = export(capsys, "served", "--for", "vllm")
    assert report["layer_check"] == {"num_layers": 15, "missing": [], "is_renamed": True, "not_checked": ""}
    layers = json.loads((tmp_path / "served/adapter_config.json").read_text())["target_modules"]
    assert {f"{name}.weight" for name in layers} <= load_file("base/model.safetensors").keys()
    printed = {}
    exec("\n".join(report["load"]), printed)  # noqa: S102
    assert torch.allclose(printed["model"](IDS).logits, wanted, atol=1e-4)

    export(capsys, "merged", "--merged", "--model", "base")
    assert load_file("merged/model.safetensors").keys() == load_file("base/model.safetensors").keys()
    assert torch.allclose(AutoModelForImageTextToText.from_pretrained("merged")(IDS).logits, wanted, atol=1e-3)
    (tmp_path / "in.csv").write_text("prompt,response\nWho?,Ada\nHow many does Ada have?,four\nWhy?,No\n")
    compared = []
    for name in ("adapter", "served"):
        assert main(["predict", name, "in.csv", "--compare", "--max-new-tokens", "4", "--format", "json"]) == 0
        records = json.loads(capsys.readouterr().out)["answers"]
        compared.append([r[model][key] for r in records for model in ("base", "adapter") for key in ("text", "loss")])
    assert compared[1] == pytest.approx(compared[0], abs=1e-3)
    answers = {raflora.load(name, max_new_tokens=4).predict("Who?").text for name in ("adapter", "served", "merged")}
    assert len(answers) == 1
    assert main(["init", "fed", "--from-adapter", "served"]) == 0


@pytest.mark.parametrize("options", [(), ("--for", "vllm")])
def test_layers_that_the_checkpoint_lacks_are_reported(options, tmp_path, capsys):
    save_export(save_published(tmp_path / "base", "llama"), tmp_path / "adapter")
    save_published(tmp_path / "shorter", "llama", num_hidden_layers=1)
    report = export(capsys, "one", "--model", "shorter", *options)
    assert len(report["layer_check"]["missing"]) == 7
    assert any("no layer named model.layers.1." in line for line in report["warnings"])
    assert "--model" in export(capsys, "two", "--model", "elsewhere", *options)["layer_check"]["not_checked"]


def test_layers_that_transformers_renames_while_loading_are_found(tmp_path, capsys):
    save_vit(tmp_path / "base")
    exported(tmp_path, "image-classification", SIDES, None)
    check = export(capsys, "out")["layer_check"]
    assert (check["missing"], check["not_checked"]) == ([], "")


def test_init_gives_the_share_of_the_experts(tmp_path, capsys):
    save_published(tmp_path / "base", "mixtral", num_local_experts=4)
    sizes = {name: tensor.numel() for name, tensor in load_file("base/model.safetensors").items()}
    share = sum(size for name, size in sizes.items() if ".experts." in name) / sum(sizes.values())
    assert main(["init", "fed", "--model", "base"]) == 0
    assert f"They hold {100 * share:.1f} % of its weights" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (("--from-adapter", "adapter"), "LoRA on the output layer lm_head"),
        (("--model", "adapter"), "pass --from-adapter"),
        (("--model", "tied", "--head", "lm_head"), "(tied)"),
        (("--model", "pickled"), "pytorch_model.bin"),
        (("--model", "model-q4.gguf"), "GGUF weights cannot be trained"),
    ],
)
def test_init_refuses_what_no_site_can_train(options, words, tmp_path, capsys):
    base = AutoModelForCausalLM.from_pretrained(save_published(tmp_path / "base", "llama"))
    adapter = get_peft_model(base, LoraConfig(target_modules=["q_proj", "lm_head"], task_type="CAUSAL_LM"))
    adapter.save_pretrained("adapter", save_embedding_layers=False)
    save_published(tmp_path / "tied", "llama", tie_word_embeddings=True)
    base.config.save_pretrained("pickled")
    (tmp_path / "pickled/pytorch_model.bin").touch()
    assert main(["init", "fed", *options]) == 2
    assert words in capsys.readouterr().err
    assert not (tmp_path / "fed").exists()


def test_a_merge_into_a_bfloat16_model_keeps_a_small_change(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    base = save_published(Path("base"), "llama")
    AutoModelForCausalLM.from_pretrained(base).to(torch.bfloat16).save_pretrained(base)
    adapter, scaling = read_peft_folder(save_export(base, Path("adapter"), scaling=2**-10))
    assert main(["export", "merged", "--from", "adapter", "--merged", "--model", "base"]) == 0
    before, after = (AutoModelForCausalLM.from_pretrained(each).float().state_dict() for each in (base, "merged"))
    for name, factors in adapter.modules.items():
        change = torch.tensor(scaling * factors.lora_B @ factors.lora_A)
        assert (after[f"{name}.weight"] - before[f"{name}.weight"] - change).norm() < 0.01 * change.norm()
