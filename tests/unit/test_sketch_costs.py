"""The memory and the size of a basis sketch, and what a site is told about them."""

from dataclasses import replace

import pytest
from coordinators import config_of
from model_families import DECODER, save_model
from task_cases import CASES
from tiny_models import PLAN, same
from torch.multiprocessing.reductions import StorageWeakRef

from raflora.cli.joining.preview import data_lines
from raflora.cli.planning.moments_and_sketches import sketch_advice
from raflora.common.lora.adapter import initial_adapter
from raflora.coordinator.servicers.handshake import handshake_response
from raflora.worker.agent.transport.wire_messages import handshake_result_of
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.policy_config import SitePolicy
from raflora.worker.trainer.model.adapter import load_model, write_adapter
from raflora.worker.trainer.moments_and_sketches.basis_sketch import collect_sketch

pytestmark = pytest.mark.torch

LM = "causal-lm"
QWEN3_32B = 8_388_608  # LoRA parameters per rank


def sketch_and_held_inputs(folder, **settings):
    """Return a sketch, and how many layers' inputs are still in memory after the forward pass."""
    order = replace(CASES[LM].order(LM), target_modules=("all-linear",))
    model = load_model(ModelConfig(path=str(folder), device="cpu", offline=True, **settings), order)
    write_adapter(model, initial_adapter(model.spec, 4, seed=0), scaling=1.0)
    inputs = []
    held = []
    for layer in model.layers.values():
        layer.register_forward_pre_hook(lambda _, given: inputs.append(StorageWeakRef(given[0].untyped_storage())))
    model.base.model.norm.register_forward_hook(lambda *_: held.append(sum(not each.expired() for each in inputs)))
    collator = model.task.prepare(model.folder, model.base, model.labels, DataConfig()).collator
    examples = [{"input_ids": [11, 12, 13], "labels": [11, 12, 13]}]
    return collect_sketch(model, examples, PLAN, 4, collator=collator, memory_batch=None, report=lambda *_: None), held[
        -1
    ]


def test_with_checkpointing_the_same_sketch_holds_no_inputs(tmp_path):
    folder = save_model(tmp_path, "llama", LM, DECODER | {"num_hidden_layers": 2})
    usual, num_usual = sketch_and_held_inputs(folder)
    found, num_found = sketch_and_held_inputs(folder, gradient_checkpointing=True)
    assert same(found, usual)
    assert (num_usual, num_found) == (14, 0)


def site_and_handshake(folder, **policy):
    adapter = {
        "download": "whole",
        "core": True,
        "bases": "data",
        "global_rank": 112,
        "target_modules": ["all-linear"],
        "modules_to_save": [],
    }
    federation = config_of(
        folder, model__task=LM, model__labels=[], **{f"adapter__{key}": value for key, value in adapter.items()}
    )
    model = ModelConfig(path=str(folder / "model"), offline=True)
    site = WorkerConfig(
        state_dir=folder,
        model=model,
        data=DataConfig(train=str(folder / "a.jsonl"), prompt_column="question", response_column="answer"),
        policy=SitePolicy(**policy),
    )
    return site, handshake_result_of(handshake_response(federation, ""))


def test_the_advice_has_the_host_memory_and_a_limit_that_suffices(tmp_path):
    def advice(rank, **policy):
        return list(sketch_advice(*site_and_handshake(tmp_path, **policy), QWEN3_32B, rank))

    memory, refusal = advice(16)
    assert "7.0 GiB" in memory
    assert "from rank 8 on" in refusal
    assert f"policy.max_update_bytes={2 << 30}" in refusal
    assert advice(16, max_update_bytes=2 << 30) == [memory]
    assert len(advice(7)) == 1
    assert advice(16, may_send_basis_sketch=False) == []


async def test_joining_warns_of_a_sketch_above_the_policy(tmp_path):
    CASES[LM].save(tmp_path / "model")
    CASES[LM].write(tmp_path / "a.jsonl", range(20))
    lines = await data_lines(*site_and_handshake(tmp_path, max_update_bytes=1000))
    assert any(line.startswith("! from rank 1 on") for line in lines)
