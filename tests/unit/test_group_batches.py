"""How the federation's batch is split across the processes of one worker."""

import pytest
import torch
from tiny_models import LLAMA_ORDER, PLAN, tiny_llama

from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.trainer.distributed.group import Group
from raflora.worker.trainer.distributed.group_training import GradientSum, UnevenBatch, per_process_batch
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.terms import Terms
from raflora.worker.trainer.training_options import TrainingOptions

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(("batch_size", "processes", "own"), [(8, 1, 8), (8, 2, 4), (8, 8, 1)])
def test_a_batch_is_split_evenly(batch_size: int, processes: int, own: int) -> None:
    assert per_process_batch(batch_size, processes) == own


@pytest.mark.parametrize(("batch_size", "processes", "sizes"), [(8, 3, "6 or 9"), (2, 4, "4")])
def test_an_uneven_batch_error_suggests_valid_sizes(batch_size: int, processes: int, sizes: str) -> None:
    with pytest.raises(UnevenBatch, match=rf"batch of {batch_size} .* {processes} processes .*batch_size {sizes}, or"):
        per_process_batch(batch_size, processes)


def test_the_group_runs_one_all_reduce_before_activations_fill_the_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    done: list[object] = []
    monkeypatch.setattr(torch.distributed, "all_reduce", lambda tensor: done.append(tensor.numel()))

    summing = GradientSum(list(torch.nn.Linear(2, 1).parameters()), Group(size=2))
    done.append("step")
    summing.add_up(torch.tensor(1.0))
    agreement = 5
    gradients_and_loss = 2 + 1 + 1
    assert done == [agreement, gradients_and_loss, "step", agreement, gradients_and_loss]


def test_a_single_process_allocates_no_buffer() -> None:
    summing = GradientSum(list(torch.nn.Linear(2, 1).parameters()), Group(size=1))
    assert summing.add_up(torch.tensor(1.5)) == 1.5
    assert not [name for name, value in vars(summing).items() if isinstance(value, torch.Tensor)]


def test_a_process_without_examples_gets_zero_gradients_like_the_others(tmp_path, monkeypatch) -> None:
    """AdamW would skip a parameter without a gradient, and this process's copy would then take other steps."""
    monkeypatch.setattr(torch.distributed, "all_reduce", lambda _: None)
    model = load_model(ModelConfig(path=str(tiny_llama(tmp_path)), device="cpu"), LLAMA_ORDER)
    collator = model.task.prepare(tmp_path, model.base, (), DataConfig()).collator
    options = TrainingOptions(group=Group(rank=0, size=2))
    terms = Terms(model, [{"input_ids": [5, 6, 7], "labels": [5, 6, 7]}], PLAN, collator, options)
    (placeholder,) = terms.passes(0, [0])
    placeholder()[0].backward()
    assert not any(each.grad.any() for each in model.live.parameters() if each.requires_grad)
