"""`raflora.federate` with an existing Trainer that has a custom loss, alongside a site with a plain training loop."""

from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from coordinators import observing, serving
from own_sites import beside, custom_federation, site_file
from own_trainer import HEAD, Weighted, examples, model_in, trainer_of
from tiny_models import save_bert
from transformers import TrainerCallback

import raflora
from raflora.common.errors import InvalidRequest
from raflora.v1 import status_pb2
from raflora.worker.trainer.custom.federate import metric_name

pytestmark = [pytest.mark.search, pytest.mark.torch]


def plain_loop(settings: Path, model: Any) -> None:
    batch = examples(16, 3)
    ids, labels = (torch.stack([one[name] for one in batch]) for name in ("input_ids", "labels"))
    with raflora.join(settings, model, num_examples=16) as site:
        for round in site:
            optimizer = torch.optim.AdamW(
                (p for p in model.parameters() if p.requires_grad), lr=round.plan.learning_rate
            )
            for _ in range(round.plan.local_steps):
                loss = model(input_ids=ids, labels=labels).loss
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
            round.submit(metrics={"train_loss": loss.item()})


async def test_a_trainer_with_a_custom_loss_takes_part(tmp_path: Path) -> None:
    base = save_bert(tmp_path / "base")
    config = custom_federation(
        tmp_path,
        adapter=HEAD,
        rounds__evaluate_every=1,
        training__learning_rate=0.02,
        training__local_steps=40,
        training__batch_size=12,
    )
    trainer = trainer_of(base, tmp_path / "out")
    async with serving(config) as address, observing(address) as observer:
        calls = [
            partial(raflora.federate, trainer, site_file(tmp_path, "ada", address, 4)),
            partial(plain_loop, site_file(tmp_path, "bob", address, 2), model_in(base)),
        ]
        await beside(*calls)
        await observer.finished()
        last = (await observer.status.ListRounds(status_pb2.ListRoundsRequest())).rounds[-1]
    [evaluation] = last.evaluations  # bob has nothing to evaluate on
    assert (evaluation.client_id, evaluation.num_examples) == ("ada", 10)
    assert trainer.evaluate()["eval_loss"] == pytest.approx(evaluation.metrics["eval_loss"], abs=1e-5)
    assert evaluation.metrics["eval_loss"] < 0.5  # random guessing gives 1.1
    assert trainer.state.max_steps == 40
    assert (trainer.args.seed, trainer.args.per_device_train_batch_size) == (7, 3)  # as they were
    trainer.save_model(str(tmp_path / "kept"))
    assert (tmp_path / "kept/adapter_model.safetensors").is_file()


async def test_a_trainer_takes_part_in_recipe_5_beside_a_plain_loop_and_deletes_a_kept_momentum(tmp_path):
    class Watching(TrainerCallback):
        def on_train_begin(self, *_, **__):
            files.append(len(list(tmp_path.glob("ada/momentum/*"))))

    files = []
    (tmp_path / "ada/momentum").mkdir(parents=True)
    (tmp_path / "ada/momentum/0123456789abcdef-1.bin").touch()
    base = save_bert(tmp_path / "base")
    adapter = {**HEAD, "core": True, "download": "whole", "transfer": "changes"}
    config = custom_federation(tmp_path, adapter=adapter, training__optimizer="muon")
    trainer = trainer_of(base, tmp_path / "out")
    trainer.add_callback(Watching())
    async with serving(config) as address, observing(address) as observer:
        await beside(
            partial(raflora.federate, trainer, site_file(tmp_path, "ada", address, 4)),
            partial(plain_loop, site_file(tmp_path, "bob", address, 2), model_in(base)),
        )
        rounds = (await observer.status.ListRounds(status_pb2.ListRoundsRequest())).rounds
    assert (files, [len(each.contributions) for each in rounds]) == ([0, 0], [2, 2])


async def test_a_trainer_that_runs_out_of_time_uploads_what_it_has(tmp_path, caplog):
    trainer = trainer_of(save_bert(tmp_path / "base"), tmp_path / "out")
    settings = {"rounds__min_clients": 1, "rounds__finish_in": "0.001s", "training__local_steps": 40}
    async with (
        serving(custom_federation(tmp_path, adapter=HEAD, **settings)) as address,
        observing(address) as observer,
    ):
        await beside(partial(raflora.federate, trainer, site_file(tmp_path, "ada", address, 4)))
        rounds = (await observer.status.ListRounds(status_pb2.ListRoundsRequest())).rounds
    assert [(one.steps, one.planned_steps) for each in rounds for one in each.contributions] == [(4, 40)] * 2
    assert "counts it as a full round" not in caplog.text


class Small(Weighted):
    """Simulates a device with memory for two examples."""

    def compute_loss(self, model: Any, inputs: Any, return_outputs: bool = False, **more: Any) -> Any:
        if len(inputs["labels"]) > 2:
            raise MemoryError
        return super().compute_loss(model, inputs, return_outputs, **more)


async def test_auto_find_batch_size_keeps_the_federations_batch_size(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    base = save_bert(tmp_path / "base")
    usual = trainer_of(base, tmp_path / "out")
    usual.args.auto_find_batch_size = True
    usual.args.per_device_train_batch_size = 8
    seen: list[tuple[int, int]] = []

    class Watch(TrainerCallback):
        def on_train_end(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
            seen.append((args.per_device_train_batch_size * args.gradient_accumulation_steps, state.global_step))

    trainer = Small(model=usual.model, args=usual.args, train_dataset=usual.train_dataset, callbacks=[Watch()])
    config = custom_federation(
        tmp_path, adapter=HEAD, rounds__min_clients=1, training__batch_size=8, rounds__evaluate_every=0
    )
    async with serving(config) as address:
        await beside(partial(raflora.federate, trainer, site_file(tmp_path, "ada", address, 4)))
    assert seen == [(8, 3), (8, 3)]
    assert "overrides this trainer's seed=7; a round has 3 steps of 8" in caplog.text


class StopsItself(TrainerCallback):
    def on_step_end(self, _: Any, state: Any, control: Any, **__: Any) -> None:
        control.should_training_stop = state.global_step == 2


class OwnRate(Weighted):
    def create_optimizer(self, model: Any = None) -> Any:
        self.optimizer = torch.optim.SGD([p for p in (model or self.model).parameters() if p.requires_grad], lr=0.7)
        return self.optimizer


async def test_deviations_from_the_training_plan_are_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    usual = trainer_of(save_bert(tmp_path / "base"), tmp_path / "out")
    trainer = OwnRate(model=usual.model, args=usual.args, train_dataset=usual.train_dataset, callbacks=[StopsItself()])
    config = custom_federation(tmp_path, adapter=HEAD, rounds__min_clients=1, rounds__evaluate_every=0)
    async with serving(config) as address:
        await beside(partial(raflora.federate, trainer, site_file(tmp_path, "ada", address, 4)))
    assert caplog.text.count("optimizer uses learning rate 0.7, not the federation's 0.05") == 1
    assert "round 2 ended after 2 of its 3 steps" in caplog.text


def test_an_unsuitable_trainer_is_rejected_with_the_reason(tmp_path: Path) -> None:
    base = save_bert(tmp_path / "base")
    model = model_in(base)
    with pytest.raises(InvalidRequest, match="Linear is not a transformers or trl Trainer"):
        raflora.federate(torch.nn.Linear(1, 1), "worker.toml")
    with pytest.raises(InvalidRequest, match="has no length"):
        raflora.federate(trainer_of(base, tmp_path, train_dataset=None), "worker.toml")
    optimizer = torch.optim.AdamW(model.parameters())
    with pytest.raises(InvalidRequest, match="optimizer_cls_and_kwargs"):
        raflora.federate(trainer_of(base, tmp_path, optimizers=(optimizer, None)), "worker.toml")


@pytest.mark.parametrize(
    ("given", "sent"),
    [
        ("eval_Macro F1", "macro_f1"),
        ("eval_loss", "eval_loss"),
        ("eval_2020_accuracy", "eval_2020_accuracy"),
        ("eval_" + 70 * "a", 63 * "a"),
    ],
)
def test_metrics_get_names_that_a_coordinator_accepts(given: str, sent: str) -> None:
    assert metric_name(given) == sent
