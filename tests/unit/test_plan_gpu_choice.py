"""`raflora plan --gpu-memory` names the choice of the probe, and its estimates match the recorded measurements."""

import csv
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raflora.cli.main import main
from raflora.common.lora.adapter import AdapterSpec, ModuleShape
from raflora.worker.device.footprint import BaseFacts, StepSetting, footprint_of

RECORDED = list(csv.DictReader((Path(__file__).parents[2] / "docs/results/gpu-memory.csv").read_text().splitlines()))
SIZES = {"llama-3.1-8b": (4096, 14336, 2), "llama-3.2-3b": (3072, 8192, 1)}  # widths, and tables of the vocabulary
WORDS = 128_256


def llama(name: str, blocks: int) -> tuple[AdapterSpec, BaseFacts]:
    hidden, inner, tables = SIZES[name]
    sides = {"self_attn.q_proj": (hidden, hidden), "self_attn.o_proj": (hidden, hidden)}
    sides |= {"self_attn.k_proj": (1024, hidden), "self_attn.v_proj": (1024, hidden)}
    sides |= {"mlp.gate_proj": (inner, hidden), "mlp.up_proj": (inner, hidden), "mlp.down_proj": (hidden, inner)}
    modules = [ModuleShape(f"model.layers.{n}.{layer}", *each) for n in range(blocks) for layer, each in sides.items()]
    linear = sum(module.out_features * module.in_features for module in modules)
    return AdapterSpec(tuple(modules)), BaseFacts(linear + tables * WORDS * hidden, linear, hidden, blocks, WORDS)


def test_the_estimates_are_within_a_tenth_of_the_recorded_peaks() -> None:
    step = StepSetting(1, 1024, "bfloat16", "4bit", True, True, extra_core_rank=64, uses_adapter_muon=True)
    assert {row["offload"] for row in RECORDED} >= {"none", "optimizer", "blocks"}
    for row in RECORDED:
        spec, base = llama(row["model"], int(row["blocks"]))
        planned = footprint_of(spec, 64, base, replace(step, offload=row["offload"]))
        assert planned.total_bytes == pytest.approx(int(row["memory_bytes"]), rel=0.1), row


@pytest.fixture
def planned(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Any:
    sizes = {"hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32, "vocab_size": WORDS}
    heads = {"num_attention_heads": 32, "num_key_value_heads": 8, "tie_word_embeddings": False}
    kind = {"model_type": "llama", "architectures": ["LlamaForCausalLM"], "dtype": "bfloat16"}
    (tmp_path / "config.json").write_text(json.dumps(sizes | heads | kind))

    def plan(*options: str) -> Any:
        assert main(["plan", f"--model={tmp_path}", "--offline", "--max-length=1024", "--format=json", *options]) == 0
        return json.loads(capsys.readouterr().out)

    return plan


@pytest.mark.search
def test_smaller_gpus_offload_more_and_keep_the_global_rank(planned: Any) -> None:
    expected = {24: ("none", "none"), 12: ("4bit", "none"), 8: ("4bit", "embedding"), 7: ("4bit", "optimizer")}
    for gibibytes, setting in (expected | {4: ("4bit", "blocks")}).items():
        found = planned(f"--gpu-memory={gibibytes}")
        gpu = found["gpu"]
        assert (gpu["lora_rank"], gpu["quantization"], gpu["offload"]) == (64, *setting)
        assert (gpu["host_bytes"] > 0) == (gpu["offload"] != "none")
    assert any("of main memory for offloading" in sentence for sentence in found["conclusion"])


@pytest.mark.search
def test_a_given_option_is_kept_and_a_gpu_can_be_too_small(planned: Any) -> None:
    gpu = planned("--gpu-memory=8", "--quantization=none")["gpu"]
    assert (gpu["quantization"], gpu["offload"]) == ("none", "blocks")
    found = planned("--gpu-memory=1")
    assert found["gpu"]["lora_rank"] == 0
    assert any("is too small" in sentence for sentence in found["conclusion"])
