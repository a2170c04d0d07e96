"""The trial of a model on synthetic inputs, and the sums and DP-SGD steps of models that must not see a batch."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from model_families import CONVBERT, DECODER, FAMILIES, IMAGES, LONGROPE, TEXTS, save_model
from task_cases import CASES
from tiny_models import PLAN, VIT_ORDER, random_adapter, save_vit

from raflora.common.privacy.queries import HEAD_QUERIES, Query, SumRequest
from raflora.worker.agent.supervision.process import TaskFailed
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.data.columns.detection import detect_columns
from raflora.worker.data.loading import load_data
from raflora.worker.readers.reading import read_rows
from raflora.worker.trainer.dp.clipped_gradients import ClippedGradients
from raflora.worker.trainer.dp.per_sample_gradients import NotPrivate, example_gradients
from raflora.worker.trainer.dp.sums import Summed, clipped_sum
from raflora.worker.trainer.dp.training import train_with_dp_sgd
from raflora.worker.trainer.dp.trial import needs_single_examples
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model, read_adapter, write_adapter
from raflora.worker.trainer_protocol import Load, ModelOrder, Privacy

pytestmark = pytest.mark.torch


def model_of(folder: Path, kind: str, task: str, sizes: dict[str, Any], head: tuple[str, ...], **more: Any) -> Any:
    save_model(folder, kind, task, sizes)
    # An expert's gate has one output, which limits the rank.
    order = replace(CASES[task].order(task), modules_to_save=head, lora_rank=1, trains_core=True)
    return load_model(ModelConfig(path=str(folder), device="cpu", **more), order)


def split_of(model: AdaptedModel, folder: Path) -> Summed:
    task = model.task.name
    case = CASES[task]
    file = case.write(folder / "data.jsonl", range(6))
    found = detect_columns(task, case.labels, list(read_rows(file, ())))
    config = found.applied_to(DataConfig(train=str(file), test=str(file)))
    preparation = model.task.prepare(model.folder, model.base, model.labels, config)
    examples = load_data(config, preparation, seed=0, offline=True, task=task, labels=case.labels).train
    return Summed(examples, [[number] for number in range(len(examples))], preparation.collator)


def ignore(*_: object) -> None:
    pass


@pytest.fixture(scope="module", params=FAMILIES)
def family(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> tuple[AdaptedModel, Summed]:
    folder = tmp_path_factory.mktemp("family")
    model = model_of(folder / "model", *FAMILIES[request.param])
    return model, split_of(model, folder)


def test_a_record_adds_to_every_sum_what_it_gives_alone(family: tuple[AdaptedModel, Summed]) -> None:
    model, split = family
    assert needs_single_examples(model)
    for query in (*(HEAD_QUERIES if model.heads else ()), Query.GRADIENTS, Query.TEST):
        request = SumRequest(query, 1.0, b"")
        alone = [clipped_sum(model, replace(split, units=[unit]), request, 32, ignore) for unit in split.units]
        assert 0 < max(map(np.linalg.norm, alone)) <= 1.001
        np.testing.assert_allclose(clipped_sum(model, split, request, 32, ignore), sum(alone), atol=1e-9)


def test_dp_sgd_trains_with_the_gradients_of_ordinary_backward_passes(family: tuple[AdaptedModel, Summed]) -> None:
    model, split = family
    start = random_adapter(model.spec, 1)
    write_adapter(model, start, scaling=0.1)
    parameters = [parameter for parameter in model.live.parameters() if parameter.requires_grad]
    examples = [split.examples[1]]
    torch.manual_seed(0)
    loss = model.task.example_losses(model.live.train(), split.collator(examples)).sum()
    expected = torch.autograd.grad(loss, parameters, materialize_grads=True)
    with example_gradients(model.live) as collected:
        torch.manual_seed(0)
        found = ClippedGradients(model, split.collator, collected, 1).dense(examples, parameters)[0, :-1]
    torch.testing.assert_close(found, torch.cat([each.flatten() for each in expected]), rtol=1e-3, atol=1e-4)
    privacy = Privacy(noise=0.0, clip=1.0, sampling_rate=1.0, steps=1)
    options: Any = {"privacy": privacy, "collator": split.collator, "report": ignore}
    train_with_dp_sgd(model, split.examples, PLAN, **options)
    trained = read_adapter(model).modules
    assert any(not np.array_equal(trained[name].lora_B, factors.lora_B) for name, factors in start.modules.items())


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("task", CASES)
def test_an_ordinary_model_keeps_its_batches_and_its_adapter(task: str, dtype: Any, tmp_path: Path) -> None:
    config = ModelConfig(path=str(CASES[task].save(tmp_path)), device="cpu", dtype=dtype)
    model = load_model(config, CASES[task].order(task))
    before = {name: values.clone() for name, values in model.live.state_dict().items()}
    random_state = torch.get_rng_state()
    assert needs_single_examples(model) == (task == "image-text-to-text")  # its projector gets all images together
    torch.testing.assert_close(model.live.state_dict(), before, rtol=0, atol=0)
    assert torch.equal(torch.get_rng_state(), random_state)


@pytest.mark.parametrize("task", CASES)
def test_a_weak_coupling_of_the_examples_is_found_in_every_task(task: str, tmp_path: Path) -> None:
    model = load_model(ModelConfig(path=str(CASES[task].save(tmp_path)), device="cpu"), CASES[task].order(task))
    for layer in model.layers.values():
        layer.register_forward_hook(lambda _, __, output: output + 1e-4 * output.mean(dim=0))
    assert needs_single_examples(model)


@pytest.mark.parametrize("kind", ["convbert", "canine"])
def test_a_model_that_reads_its_padding_is_found_in_bfloat16(kind: str, tmp_path: Path) -> None:
    assert needs_single_examples(model_of(tmp_path, kind, TEXTS, CONVBERT, ("classifier",), dtype="bfloat16"))


@pytest.mark.parametrize(("max_length", "is_single"), [(256, False), (257, True)])
def test_positions_that_follow_the_longest_example_count(max_length: int, is_single: bool, tmp_path: Path) -> None:
    sizes = {**DECODER, "original_max_position_embeddings": 256, "rope_parameters": LONGROPE}
    model = model_of(tmp_path, "phi3", "causal-lm", sizes, ())
    assert needs_single_examples(model, DataConfig(max_length=max_length)) == is_single


def used_outside(model: AdaptedModel) -> None:
    head = model.heads["classifier"]
    head.register_forward_hook(lambda layer, _, output: output * layer.weight.sum())


def without_backward(model: AdaptedModel) -> None:
    model.heads["classifier"].register_forward_hook(lambda _, __, output: output.detach())


@pytest.mark.parametrize(("spoil", "why"), [(used_outside, "outside its own layer"), (without_backward, "no gradient")])
def test_a_model_without_gradients_is_refused(spoil: Callable[[AdaptedModel], None], why: str, tmp_path: Path) -> None:
    model = load_model(ModelConfig(path=str(CASES[TEXTS].save(tmp_path)), device="cpu"), CASES[TEXTS].order(TEXTS))
    spoil(model)
    with pytest.raises(NotPrivate, match=why):
        needs_single_examples(model)


async def load_with_a_budget(folder: Path, order: ModelOrder) -> None:
    site = {
        "state_dir": str(folder / "state"),
        "model": {"path": str(folder / "model"), "device": "cpu"},
        "data": {"train": str(folder / "data.jsonl")},
        "policy": {"privacy": {"epsilon": 8.0}},
    }
    trainer = TrainerProcess(120)
    try:
        await trainer.load(Load(WorkerConfig.model_validate(site).model_dump_json(), order))
    finally:
        await trainer.stop()


async def test_the_trainer_refuses_a_model_at_loading_before_it_reads_a_record(tmp_path: Path) -> None:
    save_vit(tmp_path / "model")
    order = replace(VIT_ORDER, modules_to_save=("classifier", "layernorm"))
    with pytest.raises(TaskFailed, match="is a LayerNorm") as failure:
        await load_with_a_budget(tmp_path, order)
    assert failure.value.word == "not_private"


async def test_a_head_that_is_computed_needs_no_gradient(tmp_path: Path) -> None:
    save_vit(tmp_path / "model")
    case = CASES[IMAGES]
    case.write(tmp_path / "data.jsonl", range(40))
    order = replace(case.order(IMAGES), modules_to_save=("classifier", "layernorm"))
    await load_with_a_budget(tmp_path, replace(order, has_noised_sums=True))
    await load_with_a_budget(tmp_path, replace(order, computes_head=True))
