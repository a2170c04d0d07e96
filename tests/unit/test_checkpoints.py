"""Training that is interrupted goes on from its checkpoint, to the same bytes."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest
from recipe_pins import _config, _work

from raflora.common.lora.codec import encode
from raflora.common.recipe.cursor import Cursor, round_blocks
from raflora.common.recipe.partial_training import TimeLimit
from raflora.coordinator.manifest import Manifest
from raflora.simulation.clients.distribution import AdapterDistributor
from raflora.worker.trainer.checkpoints import Checkpoints
from raflora.worker.trainer.distributed.group import SINGLE_PROCESS
from raflora.worker.trainer.progress import Stopped
from raflora.worker.trainer.slice_training import SliceTask, train_slice
from raflora.worker.trainer.time_limit import StopInTime
from raflora.worker.trainer.training import train

pytestmark = pytest.mark.torch


def training_of(task, folder, *, has_cursor):
    """Return a function that trains ten steps with a checkpoint after each, and returns the steps that it took too."""
    work = _work(task, folder)
    manifest = Manifest.of(_config(task, "plain", work.spec, {"warmup_steps": 4, "lora_dropout": 0.1}), work.spec, "")
    given = AdapterDistributor(manifest, manifest.first_adapter()).for_rank(2)
    plan = replace(manifest.plan(1, "ada"), batch_size=8, local_epochs=2.0, epoch_parts=0)
    data = work._examples
    rank = manifest.extra_core_rank
    own = SliceTask(
        given.adapter, 1.0, given.remainder, {}, plan, data.train, data.collator, rank, False, plan.uses_moments
    )
    blocks = round_blocks(Cursor(), plan, len(data.train)) if has_cursor else None

    def run(name, until=None, memory_batch=4):
        steps = []

        def report(step, *_):
            steps.append(step)
            if step == until:
                raise Stopped("")

        trains = partial(train, blocks=blocks, checkpoints=Checkpoints(folder / name, 0.0, SINGLE_PROCESS))
        update, outcome = train_slice(work._model, own, trains, memory_batch=memory_batch, report=report)
        return encode(update), pytest.approx(outcome.metrics["train_loss"]), steps[-1] - steps[0]

    return run


@pytest.mark.parametrize(("task", "has_cursor"), [("causal-lm", True), ("regression", False), ("dpo", True)])
def test_interrupted_training_goes_on_to_the_same_update(task, has_cursor, tmp_path):
    run = training_of(task, tmp_path, has_cursor=has_cursor)
    update, loss, _ = run("undisturbed")
    for step in (4, 6, 8):
        with pytest.raises(Stopped):
            run("disturbed", until=step)
    (file,) = (tmp_path / "disturbed").iterdir()
    assert (file.name, file.stat().st_mode & 0o777) == ("7-0-of-1.safetensors", 0o600)
    assert run("disturbed") == (update, loss.expected, 3)
    assert run("disturbed", memory_batch=2)[2] == 1, "a restarted site may have less memory"


def test_a_checkpoint_that_cannot_be_read_or_written_does_not_stop_the_round(tmp_path):
    run = training_of("regression", tmp_path, has_cursor=True)
    update, *_ = run("damaged")
    (file,) = (tmp_path / "damaged").iterdir()
    file.write_bytes(file.read_bytes()[:-9])
    (tmp_path / "no folder").touch()
    assert run("damaged")[::2] == run("no folder")[::2] == (update, 10)


@pytest.mark.parametrize("task", ["causal-lm", "sequence-classification", "dpo", "seq2seq", "regression"])
def test_a_short_batch_within_a_round_trains_like_one_at_its_end(task, tmp_path):
    work = _work(task, tmp_path)
    manifest = Manifest.of(_config(task, "plain", work.spec, {}), work.spec, "")
    given = AdapterDistributor(manifest, manifest.first_adapter()).for_rank(2)
    examples = list(work._examples.train)[:27]
    if task == "causal-lm":
        work._examples.collator.by_length = True

    def one_pass_of(passes):
        plan = replace(manifest.plan(1, "ada"), batch_size=8, local_epochs=passes, epoch_parts=0)
        blocks = round_blocks(Cursor(), plan, len(examples))
        trains = partial(train, blocks=blocks, stop=StopInTime(TimeLimit(0.0), block_ends=blocks.stops))
        rank = manifest.extra_core_rank
        own = SliceTask(
            given.adapter,
            1.0,
            given.remainder,
            {},
            plan,
            examples,
            work._examples.collator,
            rank,
            False,
            plan.uses_moments,
        )
        update, outcome = train_slice(work._model, own, trains, memory_batch=2, report=lambda *_: None)
        return np.concatenate([[outcome.metrics["train_loss"]], *(each.ravel() for each in update.tensors.values())])

    np.testing.assert_allclose(one_pass_of(2), one_pass_of(1), atol=1e-4)
