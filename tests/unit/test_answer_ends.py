"""An end-of-turn token that differs from the EOS token is learned, stops generation, and is exported.

For example, a base model whose EOS token is <|endoftext|> may use ChatML, which ends turns with <|im_end|>.
"""

import dataclasses
import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from tiny_models import BOS, EOS, FOREIGN_END, FOREIGN_TEMPLATE, LLAMA_ORDER, PLAN, tiny_llama
from transformers import AutoModelForCausalLM, AutoTokenizer

from raflora.common.lora.adapter import initial_adapter
from raflora.worker.adapter_files.peft_format import write_peft_folder
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.loading import LocalData, load_data
from raflora.worker.trainer.measuring.evaluation import EvaluationOptions, TestData, evaluate_by
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model, read_adapter, write_adapter
from raflora.worker.trainer.model.merge import MergeRequest, merge
from raflora.worker.trainer.tasks.language.chat_templates import answer_ends
from raflora.worker.trainer.training import train
from raflora.worker.trainer_protocol import EXACT, GENERATION, EvaluationPlan

pytestmark = pytest.mark.torch

QUESTION = "Which city?"
ANSWER = "Rome"


@dataclass(frozen=True)
class Taught:
    """A model trained on one answer, and its site's test data."""

    model: AdaptedModel
    tests: TestData


def foreign_llama(folder: Path) -> Path:
    tiny_llama(folder)
    (folder / "chat_template.jinja").write_text(FOREIGN_TEMPLATE)
    return folder


@pytest.fixture(scope="module")
def taught(tmp_path_factory: pytest.TempPathFactory) -> Taught:
    return teach(foreign_llama(tmp_path_factory.mktemp("llama")))


def teach(folder: Path) -> Taught:
    path = folder / "train.jsonl"
    path.write_text((json.dumps({"prompt": QUESTION, "response": ANSWER}) + "\n") * 4)
    order = dataclasses.replace(LLAMA_ORDER, target_modules=("all-linear",), lora_rank=8)
    model = load_model(ModelConfig(path=str(folder), device="cpu", offline=True), order)
    config = DataConfig(train=str(path), test=str(path), chat=True, max_length=64)
    preparation = model.task.prepare(folder, model.base, (), config)
    data: LocalData = load_data(config, preparation, seed=1, offline=True)
    write_adapter(model, initial_adapter(model.spec, 8, seed=5), scaling=1.0)
    plan = dataclasses.replace(PLAN, local_steps=60, learning_rate=2e-2)
    train(model, data.train, plan, collator=preparation.collator, report=lambda *_: None)
    return Taught(model, TestData(data, preparation, config, seed=1))


def test_the_federated_evaluation_sees_where_the_answer_ends(taught: Taught) -> None:
    heard: list[tuple[int, int, float]] = []
    pace = EvaluationOptions(memory_batch=4, report=lambda *how_far: heard.append(how_far))
    _, metrics = evaluate_by(EvaluationPlan(GENERATION, 50, EXACT), taught.model, taught.tests, pace)
    assert metrics["exact_match"] == 1.0
    assert len(heard) < 20, "generation stops at the end-of-turn token, instead of being truncated afterwards"


@pytest.mark.search
def test_an_evaluation_by_generation_counts_an_answer_before_the_last(taught: Taught, tmp_path: Path) -> None:
    turns = zip(["user", "assistant"] * 2, [QUESTION, ANSWER, "And?", "Oslo"], strict=True)
    path = tmp_path / "test.jsonl"
    path.write_text(json.dumps({"messages": [{"role": role, "content": text} for role, text in turns]}))
    config = DataConfig(test=str(path), chat=True)
    tests = dataclasses.replace(taught.tests, data=load_data(config, taught.tests.preparation, seed=1, offline=True))
    pace = EvaluationOptions(memory_batch=4, report=lambda *_: None)
    count, metrics = evaluate_by(EvaluationPlan(GENERATION, 8, EXACT), taught.model, tests, pace)
    assert (count, metrics["exact_match"]) == (1, 0.5)


def test_answers_stop_although_the_base_model_never_learned_the_end_of_turn_token(tmp_path: Path) -> None:
    base = AutoModelForCausalLM.from_pretrained(foreign_llama(tmp_path / "chat"))
    with torch.no_grad():
        base.lm_head.weight[3] = base.lm_head.weight[2]  # greedy decoding prefers the padding token to FOREIGN_END
    base.save_pretrained(foreign_llama(tmp_path / "base"))
    taught = teach(tmp_path / "base")
    heard: list[tuple[int, int, float]] = []
    pace = EvaluationOptions(memory_batch=4, report=lambda *how_far: heard.append(how_far))
    assert evaluate_by(EvaluationPlan(GENERATION, 50, EXACT), taught.model, taught.tests, pace)[1]["exact_match"] == 1.0
    assert len(heard) < 20


def test_a_merged_model_stops_generating_at_the_end_of_turn_token(taught: Taught, tmp_path: Path) -> None:
    folder = merged(taught, tmp_path)
    tokenizer = AutoTokenizer.from_pretrained(folder, local_files_only=True)
    model = AutoModelForCausalLM.from_pretrained(folder, local_files_only=True).eval()
    asked = tokenizer.apply_chat_template(
        [{"role": "user", "content": QUESTION}], add_generation_prompt=True, return_tensors="pt", return_dict=True
    )
    with torch.inference_mode():
        said = model.generate(**asked, max_new_tokens=50, do_sample=False)[0, asked["input_ids"].shape[1] :]
    assert tokenizer.decode(said) == ANSWER + FOREIGN_END
    ends = json.loads((folder / "generation_config.json").read_text())["eos_token_id"]
    assert ends == tokenizer.convert_tokens_to_ids([EOS, FOREIGN_END])


def merged(taught: Taught, around: Path) -> Path:
    adapter = around / "adapter"
    folder = around / "merged"
    folder.mkdir()
    write_peft_folder(
        adapter, read_adapter(taught.model), scaling=1.0, base_model="b", task="causal-lm", modules_to_save=[]
    )
    order = MergeRequest(
        model=ModelConfig(path=str(taught.model.folder), device="cpu"),
        adapter=adapter,
        base_model_digest=taught.model.base_model_digest,
        task="causal-lm",
        labels=(),
        modules_to_save=(),
    )
    assert merge(order, folder) == "float32"
    return folder


TEMPLATES: dict[str, tuple[str, list[str]]] = {
    "another token": (FOREIGN_TEMPLATE, [EOS, FOREIGN_END]),
    "the end of sequence": (FOREIGN_TEMPLATE.replace(FOREIGN_END, EOS), [EOS]),
    "the first of two": (FOREIGN_TEMPLATE.replace(FOREIGN_END, FOREIGN_END + BOS), [EOS, FOREIGN_END]),
    "nothing": (FOREIGN_TEMPLATE.replace(FOREIGN_END, "\n"), [EOS]),
    "no words of the assistant's": ("{{ messages | length }}" + FOREIGN_END, [EOS]),
    "a refusal": ("{{ raise_exception('A system message is needed') }}", [EOS]),
    "no template": ("", [EOS]),
}


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Any]:
    loaded = AutoTokenizer.from_pretrained(tiny_llama(tmp_path_factory.mktemp("any")), local_files_only=True)

    def with_template(template: str) -> Any:
        loaded.chat_template = template or None
        return loaded

    return with_template


@pytest.mark.parametrize("case", TEMPLATES)
def test_the_end_tokens_are_derived_from_the_template(case: str, tokenizer: Callable[[str], Any]) -> None:
    template, ends = TEMPLATES[case]
    found = tokenizer(template)
    assert answer_ends(found) == tuple(sorted(found.convert_tokens_to_ids(ends)))
