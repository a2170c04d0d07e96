"""How a process group combines its processes' responses. Both ranks run in this process and share a torch store."""

from typing import Any

import pytest
from torch import distributed

from raflora.worker.trainer.distributed.group import Group
from raflora.worker.trainer_protocol import Answer, Failed, Loaded

pytestmark = pytest.mark.torch

STORE: Any = distributed.HashStore  # type: ignore[attr-defined] # torch exports it, but not to a type checker

LOADED = Loaded("a" * 64, (("q_proj", 4, 4),), (), 7, "cpu", 1 << 30)


def concluded(first: Answer, second: Answer) -> Answer:
    """Return the response that process 0 sends to the agent."""
    store = STORE()
    groups = [Group(rank, 2, store=store) for rank in range(2)]
    groups[1].conclude(second)
    return groups[0].conclude(first)


def test_processes_that_loaded_different_models_or_data_fail() -> None:
    assert concluded(LOADED, LOADED) == LOADED
    model = Loaded("b" * 64, LOADED.modules, (), 7, "cpu", 1 << 30)
    assert concluded(LOADED, model) == Failed(
        "model_error", "process 1 loaded a different base model than process 0", fatal=True
    )
    data = Loaded("a" * 64, LOADED.modules, (), 8, "cpu", 1 << 30)
    assert concluded(LOADED, data) == Failed(
        "data_error", "process 1 has different layers or examples than process 0", fatal=True
    )


def test_the_original_failure_is_reported_and_not_its_consequences() -> None:
    hearsay = Failed("elsewhere", "another process failed")
    cause = Failed("data_error", "no such file")
    assert concluded(hearsay, cause) == Failed("data_error", "process 1 of 2: no such file")


def test_process_0_does_not_wait_for_the_others_after_a_fatal_failure() -> None:
    end = Failed("out_of_memory", "no memory", fatal=True)
    assert Group(0, 2, store=STORE()).conclude(end) == end
