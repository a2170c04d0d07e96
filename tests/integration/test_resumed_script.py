"""A script that is started again goes on within its round, or has warned that it cannot."""

import os
import sys
from functools import partial

import pytest
from coordinators import serving
from ledger_entries import trainings_in
from masking_sites import stored
from own_sites import Tiny, beside, custom_federation, site_file, take_part
from own_trainer import HEAD, examples, trainer_of
from tiny_models import save_bert
from torch.utils.data import Dataset
from transformers import TrainerCallback

import raflora
from raflora.cli.support.roles import settings_of
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig

pytestmark = [pytest.mark.search, pytest.mark.torch]


def settings_file(folder, address, more="", seconds=0):
    file = site_file(folder, "ada", address, 2, more)
    file.write_text(f"checkpoint_seconds = {seconds}\n{file.read_text()}")
    return file


class Crash(TrainerCallback):
    def __init__(self, after):
        self.after = after
        self.steps = []

    def on_step_begin(self, _args, state, *_, **__):
        if len(self.steps) == self.after:
            raise InterruptedError
        self.steps.append(state.global_step + 1)


async def federate(folder, base, *, crash_after=None, more="", seconds=0, later_seed=1, **arguments):
    """Train two rounds of four steps. Return the steps of the last script, and the adapter's digest."""
    folder.mkdir()
    config = custom_federation(
        folder, adapter=HEAD, rounds__min_clients=1, rounds__num_rounds=2, training__local_steps=4
    )

    def script(file, crash, seed):
        trainer = trainer_of(base, folder / "out", train_dataset=examples(25, seed), callbacks=[crash])
        vars(trainer.args).update(arguments)
        raflora.federate(trainer, file)

    last = Crash(None)
    async with serving(config) as address:
        file = settings_file(folder, address, more, seconds)
        if crash_after:
            with pytest.raises(InterruptedError):
                await beside(partial(script, file, Crash(crash_after), 1))
        await beside(partial(script, file, last, later_seed))
    return last.steps, stored(config).adapter_digest


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return save_bert(tmp_path_factory.mktemp("base"))


@pytest.mark.parametrize(
    "arguments",
    [{}, pytest.param({"optim": "adafactor", "train_sampling_strategy": "sequential"}, marks=pytest.mark.nightly)],
)
async def test_a_trainer_goes_on_to_the_same_adapter(tmp_path, base, arguments, caplog):
    _, expected = await federate(tmp_path / "undisturbed", base, seconds=300, **arguments)
    assert await federate(tmp_path / "crashed", base, crash_after=6, **arguments) == ([3, 4], expected)
    assert "without a checkpoint" not in caplog.text


async def test_other_records_start_the_round_again(tmp_path, base):
    steps, _ = await federate(tmp_path / "crashed", base, crash_after=6, later_seed=2)
    assert steps == [1, 2, 3, 4]


async def test_dp_sgd_goes_on_under_its_ledger_entry(tmp_path, base):
    budget = '[policy.privacy]\nepsilon = 1\nnum_examples = "exact"'
    steps, _ = await federate(tmp_path / "crashed", base, crash_after=6, more=budget)
    assert steps == [3, 4]
    assert [each.round for each in trainings_in(tmp_path / "crashed/ada")] == [1, 2]


async def test_a_dataset_that_is_read_only_in_batches_trains_without_checkpoints(tmp_path, base):
    records = examples(25, 1)

    class Batched(Dataset):
        def __len__(self):
            return len(records)

        def __getitems__(self, numbers):
            return [records[number] for number in numbers]

    config = custom_federation(tmp_path, adapter=HEAD, rounds__min_clients=1, rounds__num_rounds=1)
    trainer = trainer_of(base, tmp_path / "out", train_dataset=Batched())
    async with serving(config) as address:
        await beside(partial(raflora.federate, trainer, settings_file(tmp_path, address)))
    assert len(stored(config).history) == 1


class Divergence(TrainerCallback):
    has_diverged = False

    def on_train_end(self, *_, model, **__):
        if not self.has_diverged:
            next(each for each in model.parameters() if each.requires_grad).data.fill_(float("nan"))
        self.has_diverged = True


@pytest.mark.filterwarnings("ignore:round 1 was not submitted")
async def test_dp_sgd_that_failed_is_charged_again(tmp_path, base):
    config = custom_federation(
        tmp_path, adapter=HEAD, rounds__min_clients=1, rounds__num_rounds=2, training__local_steps=4
    )
    budget = '[policy.privacy]\nepsilon = 1\nnum_examples = "exact"'
    trainer = trainer_of(base, tmp_path / "out", callbacks=[Divergence(), Crash(after=5)])
    async with serving(config) as address:
        with pytest.raises(InterruptedError):
            await beside(partial(raflora.federate, trainer, settings_file(tmp_path, address, budget)))
    assert [each.round for each in trainings_in(tmp_path / "ada")] == [1, 1]


async def test_a_custom_loop_warns_once_of_a_long_round(tmp_path, caplog):
    async with serving(custom_federation(tmp_path, rounds__min_clients=1)) as address:
        await beside(partial(take_part, settings_file(tmp_path, address), 0, Tiny()))
    assert caplog.text.count("without a checkpoint") == 1


KILLED_SCRIPT = """
import sys
import raflora
from own_trainer import trainer_of
from raflora.common.system.failpoints import arm_as_planned
arm_as_planned("kill@checkpoint.saved:3")
raflora.federate(trainer_of(sys.argv[1], sys.argv[2] + "/out"), sys.argv[2] + "/ada.toml")
"""


@pytest.mark.nightly
async def test_two_processes_finish_a_round_that_is_longer_than_their_lives(tmp_path, base, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(sys.path))
    (tmp_path / "train.py").write_text(KILLED_SCRIPT)
    more = f'[trainer]\nscript = "{tmp_path}/train.py"\narguments = ["{base}", "{tmp_path}"]\n[launch]\nprocesses = 2'
    config = custom_federation(
        tmp_path, adapter=HEAD, rounds__min_clients=1, rounds__num_rounds=1, training__local_steps=5
    )
    async with serving(config) as address:
        await work(settings_of(WorkerConfig, settings_file(tmp_path, address, more)))
    assert stored(config).clients["ada"].last_failure
    assert len(stored(config).history) == 1
