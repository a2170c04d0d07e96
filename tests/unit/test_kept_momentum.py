"""Muon's momentum between rounds: its rotation, its file, and which tasks continue it."""

from dataclasses import replace

import pytest
import torch
from structlog.testing import capture_logs

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.adapter_steps import Role
from raflora.common.recipe.versions import VERSIONS
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.worker.agent.messages import Blob, MaskedTask, Task, TaskKind
from raflora.worker.agent.momentum_store import momentum_files
from raflora.worker.trainer.optim.kept_momentum import (
    LayerMomentum,
    encode_momentum,
    momentum_in,
    projected,
    restore_momentum,
)
from raflora.worker.trainer_protocol import MomentumFiles, Train, request_from_line, to_line

pytestmark = pytest.mark.torch

RECIPE = VERSIONS["5"]
PLAN = TrainingPlan(1e-3, 1, 0.0, 8, 0.0, 1.0, warmup_steps=0, seed=1)
FIRST = Task(TaskKind.TRAIN, 1, 1, 1, 4, 1.0, Blob("a" * 64, 1), PLAN, "b" * 64)
SECOND = replace(FIRST, round=2)
MASKED = MaskedTask(MaskedStep.WORK, 3, ())


def orthonormal(rows, width):
    return torch.linalg.qr(torch.randn(width, rows))[0].T


def layer_of(inputs, outputs, rank, fill=torch.zeros):
    velocities = {
        Role.LORA_A: fill(rank, inputs.shape[1]),
        Role.LORA_B: fill(outputs.shape[1], rank),
        Role.CORE: fill(len(inputs), len(inputs)),
    }
    return LayerMomentum(velocities, projected(inputs, RECIPE), projected(outputs, RECIPE))


def trained(folder, task, stamp=""):
    """Return the momentum from which the task starts."""
    with momentum_in(momentum_files(folder, task, stamp)) as kept:
        kept.latest = f"round {task.round}, attempt {task.attempt}".encode()
    return kept.earlier


@pytest.mark.parametrize(("rank", "global_rank", "width"), [(3, 8, 20), (3, 8, 301), (32, 128, 3000)])
def test_rotated_directions_get_the_same_change_of_the_weights(rank, global_rank, width):
    def effects(layer, inputs, outputs):
        lora_A, lora_B, core = layer.velocities.values()
        return outputs[:rank].T @ lora_A, lora_B @ inputs[:rank], outputs.T @ core @ inputs

    torch.manual_seed(0)
    before = [orthonormal(global_rank, each) for each in (width, width // 2)]
    of_slice = orthonormal(rank, rank)
    rest = global_rank - rank
    after = [torch.block_diag(of_slice, orthonormal(rest, rest)) @ each for each in before]
    earlier = layer_of(*before, rank, torch.randn)
    later = layer_of(*after, rank)
    restore_momentum([later], encode_momentum([earlier]), RECIPE)
    for found, expected in zip(effects(later, *after), effects(earlier, *before), strict=True):
        assert (found - expected).norm() < 0.01 * expected.norm()


@pytest.mark.parametrize(("rank", "layers", "value"), [(3, 1, 1.0), (2, 2, 1.0), (2, 1, torch.nan)])
def test_a_momentum_that_does_not_fit_is_dropped_with_a_warning(rank, layers, value):
    directions = torch.eye(4)
    earlier = [layer_of(directions, directions, rank, lambda *shape: torch.full(shape, value)) for _ in range(layers)]
    later = layer_of(directions, directions, 2)
    with capture_logs() as logs:
        restore_momentum([later], encode_momentum(earlier), RECIPE)
    assert "does not fit" in logs[0]["event"]
    assert not any(each.any() for each in later.velocities.values())


@pytest.mark.parametrize(("length", "ending"), [(0, b""), (-1, b""), (-1, b"0")], ids=["empty", "cut", "one bit"])
def test_a_damaged_file_is_dropped_with_a_warning(length, ending, tmp_path):
    trained(tmp_path, FIRST)
    (path,) = (tmp_path / "momentum").iterdir()
    path.write_bytes(path.read_bytes()[:length] + ending)
    with capture_logs() as logs:
        assert trained(tmp_path, SECOND) == b""
    assert "damaged" in logs[0]["event"]


def test_a_retry_starts_from_the_same_momentum_and_two_files_stay(tmp_path):
    assert trained(tmp_path, FIRST) == b""
    assert trained(tmp_path, SECOND) == trained(tmp_path, replace(SECOND, attempt=2)) == b"round 1, attempt 1"
    assert trained(tmp_path, replace(FIRST, round=3, masked=MASKED)) == b"round 2, attempt 2"
    assert [path.stat().st_mode & 0o777 for path in (tmp_path / "momentum").iterdir()] == [0o600] * 2


@pytest.mark.parametrize(
    ("task", "stamp"),
    [
        pytest.param(replace(SECOND, round=3), "", id="missed round"),
        pytest.param(replace(SECOND, discarded_rounds=(1,)), "", id="rollback"),
        pytest.param(replace(SECOND, manifest_digest="c" * 64), "", id="another federation"),
        pytest.param(replace(SECOND, attempt=2, masked=MASKED), "", id="repeated secure sum"),
        pytest.param(SECOND, "other records", id="opt-out"),
    ],
)
def test_a_momentum_that_no_longer_applies_is_deleted(task, stamp, tmp_path):
    trained(tmp_path, FIRST)
    assert trained(tmp_path, task, stamp) == b""
    assert len(list((tmp_path / "momentum").iterdir())) == 1
    assert trained(tmp_path, replace(task, round=task.round + 1, attempt=1), stamp)


def test_a_file_that_cannot_be_written_does_not_end_the_training(tmp_path):
    (tmp_path / "momentum").touch()
    with capture_logs() as logs:
        trained(tmp_path, FIRST)
    assert "without momentum" in logs[0]["event"]


def test_the_trainer_receives_the_files():
    request = Train("slice", "update", 4, 1.0, "float32", PLAN, momentum=MomentumFiles("earlier", "latest"))
    assert request_from_line(to_line(request)) == request
