"""How the federation's batch is split across the processes of one worker."""

from types import SimpleNamespace
from typing import Any

import pytest
import torch

from raflora.worker.trainer.distributed.group import Group
from raflora.worker.trainer.distributed.group_training import UnevenBatch, for_group, per_process_batch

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

    class Trainer:
        accelerator = SimpleNamespace(sync_gradients=True)

        def training_step(self, *_: Any) -> torch.Tensor:
            done.append("step")
            return torch.tensor(1.0)

    for_group(Trainer, Group(size=2))().training_step(torch.nn.Linear(2, 1), {})
    agreement = 5
    gradients_and_loss = 2 + 1 + 1
    assert done == [agreement, gradients_and_loss, "step", agreement, gradients_and_loss]


def test_a_single_process_that_leaves_out_gaps_allocates_no_buffer() -> None:
    class Trainer:
        accelerator = SimpleNamespace(sync_gradients=True)

        def training_step(self, *_: Any) -> torch.Tensor:
            return torch.tensor(1.5)

    trainer = for_group(Trainer, Group(size=1), gaps={3})()
    assert trainer.training_step(torch.nn.Linear(2, 1), {}) == 1.5
    assert not [name for name, value in vars(trainer).items() if isinstance(value, torch.Tensor)]
