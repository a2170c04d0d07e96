"""A language model's step: one packed pass with folded factors, compared with plain PEFT on each text by itself."""

import copy
from dataclasses import replace

import numpy as np
import pytest
import torch
from published_models import save_published
from tiny_models import PLAN, random_adapter
from torch.func import functional_call
from torch.nn import functional
from torch.optim.optimizer import register_optimizer_step_pre_hook
from transformers import AutoModelForCausalLM

from benchmarks.common.operators import Operators
from raflora.common.lora.adapter import Factors, slice_adapter
from raflora.common.recipe.versions import Recipe
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.trainer.measuring.generation import CutTexts, DecodingOptions, generate
from raflora.worker.trainer.model.adapter import load_model, put_lora, write_adapter
from raflora.worker.trainer.model.folded_factors import folded_factors
from raflora.worker.trainer.packing import FAMILIES, packed
from raflora.worker.trainer.replay_term import Conversations
from raflora.worker.trainer.tasks.language import passes
from raflora.worker.trainer.tasks.task import tokenizer_in
from raflora.worker.trainer.training import train
from raflora.worker.trainer.training_options import TrainingOptions
from raflora.worker.trainer_protocol import ModelOrder

pytestmark = pytest.mark.torch

RANK = 2
GLOBAL_RANK = 6
SCALING = 0.5
ORDER = ModelOrder("causal-lm", (), ("all-linear",), (), RANK, 0, extra_core_rank=GLOBAL_RANK)
MUON = replace(PLAN, local_steps=1, batch_size=4, uses_adapter_muon=True, recipe_name="5")
SYSTEM = [7, 8, 9]
TEXTS = [[*SYSTEM, *range(start, start + length)] for start, length in ((10, 21), (40, 4), (10, 6), (60, 15))]
EXAMPLES = [{"input_ids": ids, "labels": [-100] * 5 + ids[5:]} for ids in TEXTS]
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
SETTINGS = {
    "gpt2": {"attn_pdrop": 0.0, "resid_pdrop": 0.0, "embd_pdrop": 0.0},
    "granite": {"logits_scaling": 4.0},
    "gemma2": {"final_logit_softcapping": 2.0},
    "gemma3_text": {"layer_types": ["sliding_attention", "full_attention"], "final_logit_softcapping": 2.0},
    "qwen2_moe": EXPERTS | {"shared_expert_intermediate_size": 16},
    "qwen3_moe": EXPERTS,
    "opt": {"ffn_dim": 96, "word_embed_proj_dim": 128, "dropout": 0.0},
}
PADDED = {"gemma2": {}, "opt": {}, "qwen3_5": {}, "bloom": {}, "mistral": {"sliding_window": 8}}
CASES = [*((family, {}, True) for family in sorted(FAMILIES)), *((*each, False) for each in PADDED.items())]


def model_of(folder, family="llama", config=None, **settings):
    save_published(folder, family, **{"hidden_size": 128} | SETTINGS.get(family, {}) | settings)
    model = load_model(ModelConfig(path=str(folder), device="cpu", **config or {"dtype": "float32"}), ORDER)
    whole = random_adapter(model.spec, GLOBAL_RANK)
    whole = replace(whole, modules={name: Factors(f.lora_A / 50, f.lora_B) for name, f in whole.modules.items()})
    above = {name: Factors(f.lora_A[RANK:], f.lora_B[:, RANK:]) for name, f in whole.modules.items()}
    own = slice_adapter(whole, RANK, scaling=SCALING)
    write_adapter(model, own, scaling=SCALING, remainder=above, has_extra_core=True)
    for core in model.remainder:
        torch.nn.init.normal_(core.parameter, std=0.02 / Recipe.core_step)
    return model


def conversations():
    tokens = torch.tensor([[*SYSTEM, *range(start, start + 9)] for start in (80, 95)])
    probabilities = torch.rand(2, 5, 4, generator=torch.Generator().manual_seed(0)) / 4
    is_answer = torch.tensor([[1, 1, 0, 1, 0], [1, 1, 1, 1, 1]]).bool()
    return Conversations(tokens, torch.arange(40).view(2, 5, 4), probabilities, is_answer)


def train_on(model, plan=MUON, **options):
    collator = model.task.prepare(model.folder, model.base, (), DataConfig()).collator
    given = TrainingOptions(replay=conversations(), shares_tokens=True, **options)
    shapes = []
    gradients = {}

    def note_gradients(*_):
        trained = (each for each in model.live.parameters() if each.grad is not None)
        gradients.update({each: each.grad.clone() for each in trained if each not in gradients})

    with (
        model.base.get_input_embeddings().register_forward_pre_hook(lambda _, ids: shapes.append(ids[0].shape)),
        register_optimizer_step_pre_hook(note_gradients),
    ):
        outcome = train(model, EXAMPLES, plan, collator=collator, report=lambda *_: None, options=given)
    return outcome.metrics["train_loss"], gradients, shapes


class PlainPeft:
    """A stock LoRA adapter whose factors are made of copies of the model's slice, remainder and core."""

    def __init__(self, model):
        loaded = type(model.base).from_pretrained(model.folder, attn_implementation="eager", dtype=torch.float32)
        self.peft = put_lora(loaded, list(model.layers), (), RANK + GLOBAL_RANK).eval()
        self.copies = {}
        self.factors = {}
        for core in model.remainder:
            own = core.layer.lora_A["one"].weight, core.layer.lora_B["one"].weight, core.parameter
            A, B, K = (self.copies.setdefault(each, copy.deepcopy(each)) for each in own)
            V, U = core.bases
            mixing = core.strengths + Recipe.core_step * K
            self.factors[f"base_model.model.{core.name}.lora_A.one.weight"] = torch.cat([A, V])
            self.factors[f"base_model.model.{core.name}.lora_B.one.weight"] = torch.cat([SCALING * B, U @ mixing], 1)

    def logits(self, tokens):
        return functional_call(self.peft, self.factors, (), {"input_ids": torch.as_tensor(tokens)[None]}).logits[0]

    def loss_and_gradients(self):
        sums = [
            functional.cross_entropy(self.logits(ids)[4:-1], torch.tensor(ids[5:]), reduction="sum") for ids in TEXTS
        ]
        answers = sum(sums) / sum(len(ids) - 5 for ids in TEXTS)
        replay = conversations()
        weights = torch.tensor([[1, 1 / 2, 0, 1, 0], [1, 1 / 2, 1 / 3, 1 / 4, 1 / 5]])
        listed = torch.stack([self.logits(ids)[-6:-1] for ids in replay.tokens]).softmax(2).gather(2, replay.top_tokens)
        base, adapted = (torch.cat([top, 1 - top.sum(2, keepdim=True)], 2) for top in (replay.probabilities, listed))
        divergence = ((base * (base / adapted).log()).sum(2) * weights).sum() / weights.sum()
        (answers + 0.8 * divergence).backward()
        return answers.item(), {own: each.grad for own, each in self.copies.items()}

    @torch.no_grad()
    def continued(self, tokens, count):
        for _ in range(count):
            tokens = [*tokens, int(self.logits(tokens)[-1].argmax())]
        return tokens[-count:]


def assert_same_gradients(found, expected, tolerance=1e-3):
    assert found.keys() == expected.keys()
    for parameter, gradient in expected.items():
        assert (found[parameter] - gradient).norm() < tolerance * gradient.norm()


@pytest.mark.parametrize(("family", "settings", "packs"), CASES, ids=str)
def test_a_family_decodes_and_trains_as_with_plain_peft(tmp_path, monkeypatch, family, settings, packs):
    monkeypatch.setattr(passes, "CPU", passes.GPU)
    model = model_of(tmp_path, family, **settings)
    plain = PlainPeft(model)

    tokenizer = tokenizer_in(tmp_path)
    tokenizer.pad_token_id = model.base.config.get_text_config().pad_token_id
    writer = DecodingOptions(tokenizer, 3, ())
    written = generate(model, TEXTS, writer=writer, batch=4, report=lambda *_: None, cuts=CutTexts(is_deferred=True))
    assert written == [tokenizer.decode(plain.continued(ids, 3), skip_special_tokens=True) for ids in TEXTS]

    loss, gradients, shapes = train_on(model)
    expected_loss, expected = plain.loss_and_gradients()
    assert shapes == [(1, 64) if packs else (6, 24)]
    assert loss == pytest.approx(expected_loss, rel=1e-5)
    assert_same_gradients(gradients, expected)


@pytest.mark.parametrize(
    ("config", "memory_batch", "num_passes", "tolerance"),
    [
        ({"dtype": "float32"}, 1, 4, 1e-3),
        ({"dtype": "float32", "gradient_checkpointing": True}, None, 1, 1e-3),
        ({"dtype": "bfloat16"}, None, 1, 0.1),
    ],
    ids=str,
)
def test_the_gradient_does_not_depend_on_how_it_is_computed(tmp_path, config, memory_batch, num_passes, tolerance):
    _, expected = PlainPeft(model_of(tmp_path)).loss_and_gradients()
    model = model_of(tmp_path, config=config)
    _, gradients, shapes = train_on(model, memory_batch=memory_batch)
    own = [each for core in model.remainder for each in core.layer.parameters() if each.requires_grad]
    assert len(shapes) == num_passes
    assert_same_gradients(gradients, dict(zip(own, expected.values(), strict=True)), tolerance)


def test_texts_share_only_what_begins_them():
    inputs = packed([np.array(ids) for ids in ([1, 2, 3], [4, 2, 3], [1, 2], [1, 5, 3])], shares_tokens=True)
    assert inputs["input_ids"].tolist() == [[1, 2, 3, 5, 3, 4, 2, 3]]
    assert inputs["position_ids"].tolist() == [[0, 1, 2, 1, 2, 0, 1, 2]]


def test_a_model_that_would_attend_across_a_packed_row_fails(tmp_path):
    model = AutoModelForCausalLM.from_pretrained(save_published(tmp_path, "llama"), attn_implementation="eager")
    with pytest.raises(RuntimeError):
        model(**packed([np.array(ids) for ids in TEXTS], shares_tokens=True), use_cache=False)


def test_a_step_waits_once_and_takes_the_products_of_plain_lora(tmp_path):
    model = model_of(tmp_path, num_hidden_layers=3)
    train_on(model)
    totals = []
    for steps in (1, 2):
        with Operators() as operators:
            train_on(model, replace(MUON, local_steps=steps, batch_size=2))
        totals.append(operators)
    assert totals[1].waits - totals[0].waits == 1

    layer = model.remainder[0].layer
    with folded_factors(model), Operators() as operators:
        layer(torch.ones(1, 5, layer.in_features, requires_grad=True)).backward(torch.ones(1, 5, layer.out_features))
    assert operators.counts["mm"] + operators.counts["addmm"] == 2 + 6  # the frozen layer's, and the adapter's


@pytest.mark.filterwarnings("ignore::UserWarning", "ignore::DeprecationWarning")  # from within the compiler
def test_a_block_compiles_without_a_graph_break(tmp_path):
    model = model_of(tmp_path)
    _, expected = PlainPeft(model).loss_and_gradients()
    collator = model.task.prepare(model.folder, model.base, (), DataConfig()).collator
    for block in model.base.model.layers:
        block.compile(fullgraph=True, backend="aot_eager")
    gradients = {}
    plan = replace(MUON, uses_adapter_muon=False, max_grad_norm=0.0)
    with register_optimizer_step_pre_hook(lambda *_: gradients.update({p: p.grad.clone() for p in expected})):
        options = TrainingOptions(replay=conversations())
        train(model, EXAMPLES, plan, collator=collator, report=lambda *_: None, options=options)
    assert_same_gradients(gradients, expected)
