"""Training that is interrupted goes on from its checkpoint, to the same bytes."""

import json
import tarfile
from dataclasses import astuple, replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from recipe_pins import _COLUMNS, _config, _work
from safetensors.torch import load_file
from task_cases import CASES
from torch.optim.optimizer import register_optimizer_step_pre_hook

from raflora.common.lora.codec import encode
from raflora.common.lora.head_statistics import output_layer_for
from raflora.common.privacy.queries import Query, SumRequest
from raflora.common.recipe.cursor import Cursor, round_blocks
from raflora.common.recipe.partial_training import TimeLimit
from raflora.coordinator.manifest import Manifest
from raflora.simulation.clients.distribution import AdapterDistributor
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.data.site.splitting import SiteHistory
from raflora.worker.trainer.checkpoint_files import CheckpointFiles
from raflora.worker.trainer.data_loading import prepare_data
from raflora.worker.trainer.dp.sums import Summed, clipped_sum
from raflora.worker.trainer.dp.training import train_with_dp_sgd
from raflora.worker.trainer.measuring.head_statistics import collect_statistics
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.progress import Stopped
from raflora.worker.trainer.record_digest import digest_of_data, digest_of_records
from raflora.worker.trainer.slice_training import SliceTask, train_slice
from raflora.worker.trainer.time_limit import StopInTime
from raflora.worker.trainer.training import train
from raflora.worker.trainer.training_options import TrainingOptions
from raflora.worker.trainer_protocol import Privacy

pytestmark = pytest.mark.torch
STORED = Path(__file__).parents[1] / "stored"


class Steps(list):
    """The reported steps of a task, which is stopped at one of them."""

    def __init__(self, until=None):
        self.until = until

    def __call__(self, step, *_):
        self.append(step)
        if step == self.until:
            raise Stopped("")


def files_in(folder, data_digest=""):
    return CheckpointFiles(folder, 0.0, lambda: data_digest)


def training_of(task, folder, *, has_cursor=False, privacy=None, options="plain"):
    """Return a function that trains ten steps with a checkpoint after each, and returns the steps that it took too."""
    work = _work(task, folder)
    manifest = Manifest.of(
        _config(task, options, work.spec, {"warmup_steps": 4, "lora_dropout": 0.0 if privacy else 0.1}), work.spec, ""
    )
    given = AdapterDistributor(manifest, manifest.first_adapter()).for_rank(2)
    plan = replace(manifest.plan(1, "ada"), batch_size=8, local_epochs=2.0, epoch_parts=0)
    data = work._examples
    rank = manifest.extra_core_rank
    own = SliceTask(given.adapter, 1.0, given.remainder, {}, plan, data.train, data.collator, rank, bool(privacy))
    blocks = round_blocks(Cursor(), plan, len(data.train)) if has_cursor else None

    def run(name, until=None, memory_batch=4, data_digest=""):
        steps = Steps(until)
        files = files_in(folder / name, data_digest)
        trains = train
        options = TrainingOptions(memory_batch, blocks=blocks, checkpoints=files)
        if privacy:
            trains = partial(train_with_dp_sgd, privacy=privacy)
        update, outcome = train_slice(work.model, own, trains, options=options, report=steps)
        return encode(update), pytest.approx(outcome.metrics["train_loss"]), steps[-1] - steps[0]

    return run


@pytest.mark.parametrize(
    ("task", "has_cursor", "options"),
    [("causal-lm", True, "plain"), ("regression", False, "plain"), ("dpo", True, "plain")],
)
def test_interrupted_training_goes_on_to_the_same_update(task, has_cursor, options, tmp_path):
    run = training_of(task, tmp_path, has_cursor=has_cursor, options=options)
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
    # Recipe 5 shortens the steps of the longer round.
    recipe_4 = {"recipe": "classifier", "optimizer": "adamw", "core_optimizer": "muon"}
    manifest = Manifest.of(_config(task, "plain", work.spec, recipe_4), work.spec, "")
    given = AdapterDistributor(manifest, manifest.first_adapter()).for_rank(2)
    examples = list(work._examples.train)[:27]

    def one_pass_of(passes):
        plan = replace(manifest.plan(1, "ada"), batch_size=8, local_epochs=passes, epoch_parts=0)
        blocks = round_blocks(Cursor(), plan, len(examples))
        options = TrainingOptions(2, blocks=blocks, stop=StopInTime(TimeLimit(0.0), block_ends=blocks.stops))
        rank = manifest.extra_core_rank
        own = SliceTask(given.adapter, 1.0, given.remainder, {}, plan, examples, work._examples.collator, rank, False)
        update, outcome = train_slice(work.model, own, train, options=options, report=lambda *_: None)
        return np.concatenate([[outcome.metrics["train_loss"]], *(each.ravel() for each in update.tensors.values())])

    np.testing.assert_allclose(one_pass_of(2), one_pass_of(1), atol=1e-4)


@pytest.mark.parametrize(("task", "options"), [("regression", "plain"), ("causal-lm", "plain")])
def test_a_checkpoint_of_the_trainer_of_0_12_0_goes_on_in_the_loop(task, options, tmp_path):
    """Both were saved after step 5. Their dropout drew other numbers, so only the stored state can be compared."""
    with tarfile.open(STORED / "checkpoints-7ab8d7ba.tar.gz") as archive:
        archive.extractall(tmp_path / "stored", filter="data")
    (file,) = (tmp_path / "stored" / task).iterdir()
    earlier = load_file(file)
    seen = {}

    def note_state(optimizer, *_):
        moments = [each["exp_avg"] for each in optimizer.state.values()]
        seen.setdefault(type(optimizer), [each.clone() for each in moments or optimizer.snapshot().values()])

    with register_optimizer_step_pre_hook(note_state):
        _, _, steps = training_of(task, tmp_path, options=options)(file.parent)
    restored = [each for own in seen.values() for each in own]
    wanted = [each for name, each in earlier.items() if name.startswith("muon/") or name.endswith("/exp_avg")]
    assert steps == 5
    assert sorted(each.double().norm() for each in restored) == sorted(each.double().norm() for each in wanted)


def test_interrupted_dp_sgd_takes_the_remaining_steps_unless_the_data_has_changed(tmp_path):
    run = training_of("dpo", tmp_path, privacy=Privacy(noise=0.0, clip=1.0, sampling_rate=1.0, steps=3))
    update, loss, _ = run("undisturbed", memory_batch=40)
    with pytest.raises(Stopped):
        run("disturbed", until=2, memory_batch=40)
    assert run("disturbed", memory_batch=40) == (update, loss.expected, 2)
    with pytest.raises(Stopped):
        run("disturbed", until=0, data_digest="other")
    assert not list((tmp_path / "disturbed").iterdir())


def test_a_checkpoint_does_not_repeat_its_noise(tmp_path):
    run = training_of("dpo", tmp_path, privacy=Privacy(noise=1.0, clip=1.0, sampling_rate=1.0, steps=2))
    updates, _, steps = zip(*(run("same", memory_batch=40) for _ in range(3)), strict=True)
    assert (len(set(updates)), steps) == (3, (2, 1, 1))


@pytest.fixture
def classifier(tmp_path):
    task = "sequence-classification"
    case = CASES[task]
    data = DataConfig(train=str(case.write(tmp_path / "a.jsonl", range(24))), **_COLUMNS[task])
    config = WorkerConfig(model=ModelConfig(path=str(case.save(tmp_path / "model")), device="cpu"), data=data)
    return config, load_model(config.model, replace(case.order(task), trains_core=True))


@pytest.mark.parametrize("query", [*Query, "statistics"])
def test_an_interrupted_sum_holds_every_unit_once(classifier, query, tmp_path):
    config, model = classifier
    preparation, data = prepare_data(config, model, 0)
    examples = data.train[:15]
    for module in model.live.modules():
        if isinstance(module, torch.nn.Dropout):
            module.p = 0.0

    def total(files, batch_size, report):
        if query != "statistics":
            persons = [range(first, first + 3) for first in range(0, 15, 3)]  # they straddle the batches
            summed = Summed(examples, persons, preparation.collator, checkpoints=files)
            return clipped_sum(model, summed, SumRequest(query, 1.0), batch_size, report)
        layer = output_layer_for(model.spec, model.task.name, len(model.labels))
        options = {"collator": preparation.collator, "min_records": 1, "checkpoints": files}
        found = collect_statistics(model, examples, layer, batch_size=batch_size, report=report, **options)
        return np.concatenate([np.ravel(each) for each in astuple(found)])

    for step in (3, 6):
        with pytest.raises(Stopped):
            total(files_in(tmp_path / "sum"), 2, Steps(step))
    assert [file.stat().st_mode & 0o777 for file in tmp_path.glob("sum/*/*")] == [0o600]
    steps = Steps()
    expected = total(None, 2, Steps())
    assert expected.any()
    np.testing.assert_allclose(total(files_in(tmp_path / "sum"), 4, steps), expected, atol=1e-4)
    assert steps == [3, 4]


@pytest.mark.parametrize("has_copy", [False, True])
def test_the_digest_of_the_data_follows_its_order_and_its_labels(classifier, has_copy, tmp_path):
    file = tmp_path / "a.jsonl"
    rows = list(map(json.loads, file.read_text().splitlines()))

    def digest(records):
        file.write_text("\n".join(map(json.dumps, records)))
        history = SiteHistory(state_dir=tmp_path if has_copy else None)
        return digest_of_data(prepare_data(*classifier, 0, history=history)[1])

    swapped = [rows[0] | {"mood": rows[1]["mood"]}, rows[1] | {"mood": rows[0]["mood"]}, *rows[2:]]
    assert digest(rows) == digest(rows) not in (digest(rows[::-1]), digest(swapped))


@pytest.mark.parametrize("kind", [np.array, torch.tensor, list])
def test_the_digest_of_a_users_records_reads_every_value(kind):
    same, again, other = (digest_of_records([{"x": kind([0] * 999 + [n] + [0] * 999)}]) for n in (1, 1, 2))
    assert same == again != other
