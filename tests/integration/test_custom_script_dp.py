"""A custom training script with differential privacy, in a real federation."""

import asyncio
import json
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from coordinators import Observer, observing, serving
from ledger_entries import trainings_in
from own_sites import Tiny, beside, custom_federation, site_file, take_part
from own_trainer import HEAD, trainer_of
from tiny_models import save_bert
from transformers import TrainerCallback

import raflora
from raflora.common.errors import Evicted
from raflora.v1 import admin_pb2, status_pb2
from raflora.worker.trainer.dp.per_sample_gradients import NotPrivate

pytestmark = [pytest.mark.search, pytest.mark.torch]

FOR_ONE_ROUND = '[policy.privacy]\nepsilon = 1\nrounds = 1\nnum_examples = "exact"'


class Reader(TrainerCallback):
    """Records the contents of the site's privacy ledger whenever training begins."""

    def __init__(self, state_dir: Path) -> None:
        self.state_dir = state_dir
        self.rounds: list[list[int]] = []

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        self.rounds.append([training.round for training in trainings_in(self.state_dir)])


async def refused_task(observer: Observer) -> None:
    """Wait until the site has refused a task."""
    async for answer in observer.status.WatchStatus(status_pb2.WatchStatusRequest(), timeout=60):
        if any("policy_refused" in assignment.last_failure for assignment in answer.status.assignments):
            return


async def test_each_training_is_recorded_before_it_begins_until_the_privacy_budget_is_used_up(tmp_path: Path) -> None:
    trainer = trainer_of(save_bert(tmp_path / "base"), tmp_path / "out")
    reader = Reader(tmp_path / "ada")
    trainer.add_callback(reader)
    config = custom_federation(
        tmp_path, adapter=HEAD, rounds__min_clients=1, rounds__max_failures=9, training__local_steps=5
    )
    async with serving(config) as address, observing(address) as observer:
        file = site_file(tmp_path, "ada", address, 4, FOR_ONE_ROUND)

        async def watch() -> None:
            await refused_task(observer)
            await observer.admin.EvictClient(admin_pb2.EvictClientRequest(client_id="ada"))

        taking_part = beside(partial(raflora.federate, trainer, file))
        with pytest.raises(Evicted):
            await asyncio.gather(taking_part, watch())
        [first] = (await observer.status.ListRounds(status_pb2.ListRoundsRequest())).rounds

    assert reader.rounds == [[1]]
    [training] = trainings_in(tmp_path / "ada")
    assert (training.steps, training.num_examples) == (5, 24)
    assert trainer.state.global_step == 5
    assert [contribution.client_id for contribution in first.contributions] == ["ada"]
    left = [json.loads(line) for line in (tmp_path / "ada/egress.jsonl").read_text().splitlines()]
    [update] = [one for one in left if one["kind"] == "update"]
    assert (update["words"], update["metrics"]) == ("trained under differential privacy", {})
    assert "the privacy budget is used up" in (tmp_path / "ada/refusals.jsonl").read_text()


async def test_a_custom_loop_is_refused_and_pointed_to_federate(tmp_path: Path) -> None:
    async with serving(custom_federation(tmp_path, rounds__min_clients=1)) as address:
        file = site_file(tmp_path, "ada", address, 2, FOR_ONE_ROUND)
        with pytest.raises(NotPrivate, match="pass a Trainer to raflora"):
            await beside(partial(take_part, file, 0, Tiny()))
    assert not (tmp_path / "ada/privacy.json").exists()
    assert json.loads((tmp_path / "ada/refusals.jsonl").read_text())["reason"] == "not_private"


async def test_a_trainer_that_does_not_support_dp_spends_no_privacy_budget(tmp_path: Path) -> None:
    trainer = trainer_of(save_bert(tmp_path / "base"), tmp_path / "out")
    trainer.args.packing = True  # type: ignore[attr-defined] # as in trl's trainers
    async with serving(custom_federation(tmp_path, adapter=HEAD, rounds__min_clients=1)) as address:
        file = site_file(tmp_path, "ada", address, 2, FOR_ONE_ROUND)
        with pytest.raises(NotPrivate, match="set packing=False"):
            await beside(partial(raflora.federate, trainer, file))
    assert not (tmp_path / "ada/privacy.json").exists()
