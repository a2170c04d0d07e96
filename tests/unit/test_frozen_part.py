"""Activation caching: frozen lower layers run once per record, and loss and gradients match the full model's."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image
from structlog.testing import capture_logs
from tiny_models import (
    BERT_ORDER,
    DISTILBERT_ORDER,
    LLAMA_ORDER,
    PLAN,
    SIDES,
    VIT_ORDER,
    save_bert,
    save_dinov2,
    save_distilbert,
    save_vit,
    side_images,
    tiny_llama,
    word_problems,
)
from transformers import Dinov2ForImageClassification, ViTForImageClassification, ViTImageProcessorPil

from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.loading import Example, LocalData
from raflora.worker.readers.rows import Row
from raflora.worker.trainer.activation_cache import keep_frozen
from raflora.worker.trainer.dp.training import train_with_dp_sgd
from raflora.worker.trainer.measuring.generation import DecodingOptions, generate
from raflora.worker.trainer.measuring.losses import evaluate
from raflora.worker.trainer.model.adapter import AdaptedModel, live_factors, load_model
from raflora.worker.trainer.model.frozen_part import (
    RECORD,
    CachedActivationCollator,
    batches_by_length,
    check_cached_forward,
    layers_of,
    run_frozen,
    top_layers,
)
from raflora.worker.trainer.tasks.classification import image_processor_in
from raflora.worker.trainer.tasks.image_scaling import scale_to
from raflora.worker.trainer.tasks.task import Collator, ModelError
from raflora.worker.trainer.training import train
from raflora.worker.trainer_protocol import ModelOrder, Privacy

pytestmark = pytest.mark.torch

TEXTS = ("a good film", "the bad book", "very", "not a very good book", "good good")
TAGS = ("O", "B-THING", "I-THING")


@dataclass(frozen=True)
class Loaded:
    """A model with LoRA on its top layers, and examples prepared for it."""

    model: AdaptedModel
    collator: Collator
    examples: Sequence[Example]


def loaded(folder: Path, order: ModelOrder, rows: Sequence[Mapping[str, object]], **columns: str) -> Loaded:
    model = load_model(ModelConfig(path=str(folder), device="cpu", offline=True), order)
    preparation = model.task.prepare(
        folder, model.base, order.labels, DataConfig.model_validate({"train": "none", **columns})
    )
    return Loaded(model, preparation.collator, [preparation.example(Row("a row", folder, row)) for row in rows])


def pictures(folder: Path) -> Loaded:
    return loaded(save_vit(folder, layers=3), replace(VIT_ORDER, target_modules=("2.attention.q_proj",)), PICTURES)


def texts(folder: Path) -> Loaded:
    order = replace(DISTILBERT_ORDER, target_modules=("2.attention.q_lin", "1.attention.v_lin"))
    rows = [{"text": text, "label": number % 3} for number, text in enumerate(TEXTS)]
    return loaded(save_distilbert(folder, dropout=0.0, layers=3), order, rows)


def entities(folder: Path) -> Loaded:
    order = replace(BERT_ORDER, task="token-classification", labels=TAGS, target_modules=("1.attention.self.query",))
    rows = [{"text": text, "spans": [[0, text.find(" ") % len(text) + 1, "THING"]]} for text in ("a film", "the book")]
    return loaded(save_bert(folder, dropout=0.0, layers=2), order, [*rows, {"text": "very good film", "spans": []}])


def language(folder: Path) -> Loaded:
    order = replace(LLAMA_ORDER, target_modules=("1.self_attn.q_proj",))
    return loaded(tiny_llama(folder), order, word_problems(5), prompt_column="question", response_column="answer")


PICTURES = side_images(6)
TASKS = [pictures, texts, entities, language]


def recalling(given: Loaded) -> tuple[CachedActivationCollator, list[Example]]:
    """Return a collator that uses cached activations, and the examples with their record numbers."""
    kept: dict[int, Any] = {}
    for numbers in batches_by_length(given.examples):
        states = run_frozen(given.model, given.collator([given.examples[number] for number in numbers]))
        kept.update(zip(numbers, states, strict=True))
    numbered = [{**example, RECORD: number} for number, example in enumerate(given.examples)]
    return CachedActivationCollator(given.model, given.collator, kept), numbered


def loss_and_gradients(model: AdaptedModel, batch: Mapping[str, Any]) -> tuple[float, list[torch.Tensor]]:
    model.live.train()
    model.live.zero_grad(set_to_none=True)
    loss = model.live(**batch).loss
    loss.backward()
    return float(loss.detach()), [p.grad.clone() for p in model.live.parameters() if p.grad is not None]


@pytest.mark.parametrize("task", TASKS)
def test_loss_and_gradients_match_the_full_model(tmp_path: Path, task: Any) -> None:
    given = task(tmp_path)
    for _, lora_B in live_factors(given.model):
        torch.nn.init.normal_(lora_B)  # or lora_A's gradients would all be zero
    whole_loss, whole = loss_and_gradients(given.model, given.collator(list(given.examples)))
    collator, examples = recalling(given)
    for layer in layers_of(given.model).frozen:
        for parameter in layer.parameters():
            parameter.data.fill_(torch.nan)  # any use of the frozen layers now yields NaN
    loss, gradients = loss_and_gradients(given.model, collator(examples))
    assert loss == pytest.approx(whole_loss, rel=1e-5)
    assert len(gradients) == len(whole) > 0
    for one, other in zip(gradients, whole, strict=True):
        torch.testing.assert_close(one, other, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("task", TASKS)
def test_training_and_evaluation_work_on_cached_activations(tmp_path: Path, task: Any) -> None:
    given = task(tmp_path)
    how: dict[str, Any] = {"report": lambda *_: None}
    whole = evaluate(given.model, given.examples, collator=given.collator, memory_batch=None, **how).metrics
    collator, examples = recalling(given)
    assert evaluate(given.model, examples, collator=collator, memory_batch=None, **how).metrics == pytest.approx(
        whole, rel=1e-5
    )
    train(given.model, examples, PLAN, collator=collator, **how)
    learnt = evaluate(given.model, examples, collator=collator, memory_batch=None, **how).metrics
    assert learnt["eval_loss"] != whole["eval_loss"]
    assert learnt == pytest.approx(
        evaluate(given.model, given.examples, collator=given.collator, memory_batch=None, **how).metrics
    )


@pytest.mark.parametrize("task", TASKS)
def test_dp_sgd_works_on_cached_activations(tmp_path: Path, task: Any) -> None:
    given = task(tmp_path)
    collator, examples = recalling(given)
    privacy = Privacy(noise=1.0, clip=1.0, sampling_rate=0.9, steps=2)
    how: dict[str, Any] = {"privacy": privacy, "collator": collator, "report": lambda *_: None}
    before = [lora_B.clone() for _, lora_B in live_factors(given.model)]
    train_with_dp_sgd(given.model, examples, PLAN, **how)
    after = [lora_B for _, lora_B in live_factors(given.model)]
    assert not any(torch.equal(one, other) for one, other in zip(before, after, strict=True))


def test_a_model_with_cached_activations_still_generates_text(tmp_path: Path) -> None:
    given = language(tmp_path)
    prompts = [list(example["input_ids"][:5]) for example in given.examples]
    writer = DecodingOptions(given.collator.tokenizer, 6, ())  # type: ignore[attr-defined]
    before = generate(given.model, prompts, writer=writer, batch=2, report=lambda *_: None)
    recalling(given)
    assert generate(given.model, prompts, writer=writer, batch=2, report=lambda *_: None) == before


def test_top_layers_are_counted_from_above(tmp_path: Path) -> None:
    base = texts(tmp_path).model.base
    names = [f"distilbert.transformer.layer.{number}.attention.q_lin" for number in range(3)]
    assert top_layers(base, names, 2) == tuple(names[1:])
    with pytest.raises(ModelError, match="has 3 layers; 4 of them cannot be trained"):
        top_layers(base, names, 4)
    with pytest.raises(ModelError, match="are not in a list of layers"):
        top_layers(base, ["pre_classifier"], 1)


def test_trained_parameters_below_the_first_lora_layer_are_refused(tmp_path: Path) -> None:
    given = texts(tmp_path)
    given.model.base.distilbert.embeddings.word_embeddings.weight.requires_grad_(True)
    with pytest.raises(ModelError, match=r"word_embeddings\.weight is trained below the first layer with LoRA"):
        layers_of(given.model)


def test_a_model_whose_layers_need_more_than_the_previous_output_is_refused(tmp_path: Path) -> None:
    given = texts(tmp_path)
    first = layers_of(given.model).frozen[0]
    top = layers_of(given.model).above[0]
    for parameter in first.parameters():
        torch.nn.init.normal_(parameter)  # makes the layer's output differ clearly from its input
    recalling(given)
    check_cached_forward(given.model, given.collator, given.examples[0])
    seen: list[torch.Tensor] = []
    first.register_forward_pre_hook(lambda _, inputs: seen.append(inputs[0]))
    top.register_forward_hook(lambda _, __, hidden: hidden + 10 * seen[-1])  # simulates a skip connection
    with pytest.raises(ModelError, match="cached activations change its output"):
        check_cached_forward(given.model, given.collator, given.examples[0])


def test_activations_do_not_depend_on_other_records_in_the_batch(tmp_path: Path) -> None:
    given = texts(tmp_path)
    together = run_frozen(given.model, given.collator([given.examples[0], given.examples[1]]))
    alone = run_frozen(given.model, given.collator([given.examples[1]]))
    np.testing.assert_allclose(together[1], alone[0], atol=1e-6)


def test_caching_replaces_the_inputs_with_placeholders(tmp_path: Path) -> None:
    given = pictures(tmp_path)
    preparation = given.model.task.prepare(tmp_path, given.model.base, SIDES, DataConfig(train="none"))
    data = LocalData(given.examples[:4], given.examples[4:])
    how: dict[str, Any] = {"report": lambda *_: None}
    whole = evaluate(given.model, data.test, collator=preparation.collator, memory_batch=None, **how).metrics
    with capture_logs() as lines:
        keeping, kept = keep_frozen(given.model, preparation, data)
    told = [(line["done"], line["records"]) for line in lines if line["event"].startswith("running the frozen layers")]
    assert told == [(0, len(data.train)), (0, len(data.test))]
    assert kept.num_examples == 4
    assert not any(example["pixel_values"].any() for example in (*kept.train, *kept.test))
    assert evaluate(
        given.model, kept.test, collator=keeping.collator, memory_batch=None, **how
    ).metrics == pytest.approx(whole, rel=1e-5)
    with pytest.raises(ModelError, match="packed examples cannot be cached"):
        keep_frozen(given.model, preparation, replace(data, num_packed=2))


def test_another_image_size_is_applied_or_refused_depending_on_the_model(tmp_path: Path) -> None:
    folder = save_dinov2(tmp_path / "any")
    model = Dinov2ForImageClassification.from_pretrained(folder)
    processor = image_processor_in(folder)
    scale_to(56, processor, model)
    picture = Image.new("RGB", (20, 30))
    assert processor(images=picture, return_tensors="pt")["pixel_values"].shape == (1, 3, 56, 56)
    fixed = ViTForImageClassification.from_pretrained(save_vit(tmp_path))
    with pytest.raises(ModelError, match=r"data\.image_size 12: ViTForImageClassification does not accept this size"):
        scale_to(12, ViTImageProcessorPil.from_pretrained(tmp_path), fixed)
