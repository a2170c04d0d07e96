"""The length that joining chooses, the limit that a message names, and micro-batches by length."""

import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from recipe_pins import _COLUMNS
from task_cases import CASES
from tiny_models import LLAMA_ORDER, random_adapter, tiny_llama
from transformers import LlamaConfig

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.reports.preprocessing import CHAT, Preprocessing, settings_by_site
from raflora.worker.agent.messages import HandshakeResult, ModelRequest
from raflora.worker.agent.profiling.max_length import choose_max_length, truncates_texts
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.trainer.measuring.data_preview import survey_lengths
from raflora.worker.trainer.model.adapter import load_model, read_adapter, write_adapter
from raflora.worker.trainer.tasks.language.passes import CPU, GPU, Room, batches_of
from raflora.worker.trainer.tasks.language.targets import Text, labeled_targets
from raflora.worker.trainer.training import train
from raflora.worker.trainer.training_options import TrainingOptions
from raflora.worker.trainer_protocol import LengthSurvey

pytestmark = pytest.mark.torch
LLAMA_8B = {"parameters": 8 * 10**9, "hidden_size": 4096, "layers": 32, "vocabulary": 128_000}
SURVEY = LengthSurvey([5000], 32_768, "its positions", [(4096, 4096)], LLAMA_8B, "bfloat16", "cuda:0", 80 << 30)


@pytest.mark.parametrize(
    ("changes", "length", "why"),
    [
        ({}, 8192, "enough"),
        ({"lengths": [20]}, 256, "enough"),
        ({"lengths": [512] * 99 + [9000]}, 512, "99% of 100"),
        ({"lengths": []}, 1024, "not taken from the records"),
        ({"limit": 3000}, 3000, "its positions"),
        ({"memory_bytes": 32 << 30}, 2048, "memory of cuda:0"),
        ({"memory_bytes": 6 << 30, "base": LLAMA_8B | {"linear_parameters": 7 * 10**9}}, 4096, "memory of cuda:0"),
        ({"device": "cpu"}, 512, "smaller batch_size"),
    ],
)
def test_the_records_the_model_and_the_memory_decide_the_length(changes, length, why):
    config = WorkerConfig(model=ModelConfig(path="llama"), data=DataConfig(train="a.jsonl"))
    handshake = HandshakeResult(1, "", ModelRequest("", "", "causal-lm", (), (), (), 8, 0), batch_size=8)
    found = choose_max_length(replace(SURVEY, **changes), config, handshake)
    assert found[0] == length
    assert why in found[1]


@pytest.mark.parametrize("task", list(filter(truncates_texts, CASES)))
def test_a_survey_measures_the_records_unless_there_is_a_budget(tmp_path, task):
    case = CASES[task]
    data = DataConfig(train=str(case.write(tmp_path / "a.jsonl", range(9))), **_COLUMNS.get(task, {}))
    settings = {"model": ModelConfig(path=str(case.save(tmp_path / "model"))), "data": data}
    assert len(survey_lengths(WorkerConfig(**settings), case.order(task)).lengths) == 9
    assert not survey_lengths(WorkerConfig(**settings, policy={"privacy": {"epsilon": 8}}), case.order(task)).lengths


def test_sites_of_a_chat_model_need_not_agree_on_the_length():
    assert not list(settings_by_site({str(n): Preprocessing(n, prompt_format=CHAT) for n in (256, 512)}))


def test_a_refusal_names_the_tokenizers_limit(tmp_path):
    model = load_model(ModelConfig(path=str(tiny_llama(tmp_path))), LLAMA_ORDER)
    file = tmp_path / "tokenizer_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"model_max_length": 16}))
    preparation = model.task.prepare(tmp_path, model.base, (), DataConfig())
    with pytest.raises(DataError, match=r"tokenizer's model_max_length .*\(16 tokens\)"):
        preparation.examples([Row("", Path(), {"prompt": "why " * 30, "response": "so"})], is_training=True)


@pytest.mark.parametrize(
    ("shared", "own", "shares_tokens", "expected"),
    [(50, 250, True, [2] * 4), (50, 250, False, [1] * 8), (50, 900, True, [1] * 8), (1500, 300, True, [8])],
)
def test_a_cpu_pass_has_few_tokens_unless_its_examples_share_many(shared, own, shares_tokens, expected):
    rows = (np.arange(shared + own) >= shared) * np.arange(1, 9)[:, None]
    texts = [Text(tokens, labeled_targets(tokens, 1.0, is_reported=True)) for tokens in rows]
    base = SimpleNamespace(config=LlamaConfig(attn_implementation="sdpa"))
    passes = batches_of(texts, base, CPU, room=Room(8), shares_tokens=shares_tokens)
    assert [len(inputs["packing"].texts) for inputs, _ in passes] == expected
    found = [inputs["input_ids"][0, own].tolist() for inputs, _ in passes for own in inputs["packing"].texts]
    assert found == rows.tolist()


def test_short_texts_after_a_long_common_beginning_do_not_overfill_a_pass():
    rows = [np.array([0] * 1000 + [n + 1] * own) for n, own in enumerate([500] + [25] * 20)]
    texts = [Text(tokens, labeled_targets(tokens, 1.0, is_reported=True)) for tokens in rows]
    base = SimpleNamespace(config=LlamaConfig(attn_implementation="sdpa"))
    passes = batches_of(texts, base, GPU, Room(1), shares_tokens=True)
    assert max(len(inputs["packing"].texts) for inputs, _ in passes) == 2


@pytest.mark.parametrize("memory_batch", [8, 2])
def test_regrouped_batches_take_the_same_steps_with_less_padding(tmp_path, memory_batch):
    model = load_model(ModelConfig(path=str(tiny_llama(tmp_path)), device="cpu"), LLAMA_ORDER)
    texts = [list(range(n + 3, n + 3 + (5, 100, 7)[n % 3])) for n in range(19)]
    examples = [{"input_ids": ids, "labels": ids} for ids in texts]

    def trained(is_regrouped):
        padding = model.task.prepare(tmp_path, model.base, (), DataConfig()).collator

        def collator(examples):  # a batch with any further input is trained as it is
            return padding(examples) | ({} if is_regrouped else {"output_attentions": False})

        write_adapter(model, random_adapter(model.spec, 4), scaling=1.0)
        plan = TrainingPlan(1e-2, 0, 1.0, 8, 0.0, 1.0, 0, 0)
        passes, steps = [], {0: 0.0}
        with model.base.get_input_embeddings().register_forward_pre_hook(lambda _, given: passes.append(given[0])):
            train(
                model,
                examples,
                plan,
                collator=collator,
                report=lambda step, _, loss: steps.setdefault(step, loss),
                options=TrainingOptions(memory_batch=memory_batch),
            )
        assert max(map(torch.numel, passes)) <= memory_batch * max(map(len, texts))
        factors = np.concatenate([each.lora_B.ravel() for each in read_adapter(model).modules.values()])
        return list(steps.values()), factors, sum(map(torch.numel, passes)) / sum(map(len, texts))

    plain, grouped = map(trained, (False, True))
    np.testing.assert_allclose(grouped[0], plain[0], rtol=1e-5)
    np.testing.assert_allclose(grouped[1], plain[1], atol=1e-4)
    assert grouped[2] < 1.05
    assert plain[2] > 1.3
