"""Real local training on a tiny ViT: one model for all clients, with a base model that can be changed and restored."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from tiny_models import SIDES, VIT_ORDER, random_adapter, save_vit, side_images

from raflora.common.lora.adapter import Adapter, Factors, initial_adapter, slice_adapter
from raflora.common.lora.codec import encode
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.config import TrainingConfig
from raflora.coordinator.manifest import build_plan
from raflora.simulation.clients.local_work import EvaluationSet, LocalTask, LocalUpdate
from raflora.simulation.clients.torch_work import Examples, TorchWork
from raflora.simulation.data.population import SimulatedClient
from raflora.simulation.engine.base_change import accumulated
from raflora.simulation.executors.process_backend import ProcessBackend
from raflora.simulation.executors.resources import ExperimentPaths
from raflora.simulation.executors.trainer import Load
from raflora.simulation.experiment import ExperimentConfig
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.readers.rows import Row
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer_protocol import Diverged

pytestmark = pytest.mark.torch

TEST = EvaluationSet("test")


@pytest.fixture(scope="module")
def work(tmp_path_factory: pytest.TempPathFactory) -> TorchWork:
    folder = save_vit(tmp_path_factory.mktemp("vit"))
    model = load_model(ModelConfig(path=str(folder), device="cpu", offline=True), VIT_ORDER)
    preparation = model.task.prepare(model.folder, model.base, SIDES, DataConfig(train="none"))
    train, test = (
        [preparation.example(Row("row", folder, row)) for row in side_images(count, seed)]
        for count, seed in ((40, 0), (16, 1))
    )
    return TorchWork(model, Examples(train, test, preparation.collator))


def client_of(name: str, first: int) -> SimulatedClient:
    return SimulatedClient(name, 4, np.arange(first, first + 12), np.arange(first + 12, first + 15))


def task_of(work: TorchWork, client: SimulatedClient, rank: int = 4, rate: float = 1e-2, **plan: bool) -> LocalTask:
    training = TrainingConfig(learning_rate=1e-2, local_steps=2, batch_size=4, max_grad_norm=1e30)
    return LocalTask(
        client=client,
        adapter=slice_adapter(initial_adapter(work.spec, 8, seed=1), rank, scaling=1.0),
        scaling=1.0,
        plan=build_plan(training, learning_rate=rate, seed=7, freezes_lora_A=plan.get("freezes_lora_A", False)),
        method=MethodOptions("raflora"),
    )


def bytes_of(trained: LocalUpdate) -> bytes:
    return encode(trained.adapter)


def test_the_order_of_clients_and_ranks_changes_no_byte(work: TorchWork) -> None:
    ada = task_of(work, client_of("ada", 0))
    bob = task_of(work, client_of("bob", 15), rank=8)
    forwards = [bytes_of(work.train(task)) for task in (ada, bob)]
    backwards = [bytes_of(work.train(task)) for task in (bob, ada)]
    assert forwards == backwards[::-1]
    assert work.train(ada).train_loss > 0.0


def test_neither_an_evaluation_nor_a_client_that_diverged_changes_a_byte_of_the_next(work: TorchWork) -> None:
    task = task_of(work, client_of("ada", 0))
    first = bytes_of(work.train(task))
    work.evaluate(task.adapter, TEST, scaling=1.0)
    assert bytes_of(work.train(task)) == first
    with pytest.raises(Diverged):
        work.train(task_of(work, client_of("ada", 0), rate=1e30))
    assert bytes_of(work.train(task)) == first


@pytest.mark.search
def test_one_process_trains_each_client_as_a_process_of_its_own_would(tmp_path: Path) -> None:
    digits = {"path": "digits", "task": "image-classification", "modules_to_save": ["classifier"]}
    experiment = ExperimentConfig.model_validate(
        {
            "name": "digits",
            "seeds": [0],
            "model": digits,
            "data": {"train": "digits", "test": "digits"},
            "clients": {"count": 4, "ranks": [2, 8], "per_round": 2},
            "rounds": {"num_rounds": 1},
            "training": {"learning_rate": 0.01},
            "arms": [{"name": "ours"}],
        }
    )
    backend = ProcessBackend(ExperimentPaths(tmp_path, tmp_path / "results", tmp_path / "cache"), 1)
    training = TrainingConfig(
        learning_rate=1e-2, local_epochs=2.0, batch_size=5, weight_decay=0.1, warmup_steps=2, lora_dropout=0.2
    )

    def trained(*seeds: int) -> list[bytes]:
        """Train one client per seed, in a new process."""
        trainer = backend.start(*backend.devices())
        try:
            spec = trainer.ask(Load(experiment)).spec
            first = initial_adapter(spec, 8, seed=1)
            tasks = [
                LocalTask(
                    client=client_of(str(seed), 20 * seed),
                    adapter=slice_adapter(first, 8 if seed % 2 else 2, scaling=1.0),
                    scaling=1.0,
                    plan=build_plan(training, learning_rate=1e-2, seed=seed, freezes_lora_A=seed > 2),
                    method=MethodOptions("raflora"),
                )
                for seed in seeds
            ]
            return [bytes_of(trainer.ask(task)) for task in tasks]
        finally:
            trainer.end()

    alone = [trained(seed)[0] for seed in range(4)]
    assert trained(*range(4)) == alone
    assert len(set(alone)) == 4


def test_a_client_trains_only_on_its_own_examples(work: TorchWork) -> None:
    one, other = (bytes_of(work.train(task_of(work, client_of("ada", first)))) for first in (0, 20))
    assert one != other


def test_a_frozen_lora_A_is_returned_unchanged(work: TorchWork) -> None:
    task = task_of(work, client_of("ada", 0), freezes_lora_A=True)
    trained = work.train(task).adapter
    for name, factors in trained.modules.items():
        assert np.array_equal(factors.lora_A, task.adapter.modules[name].lora_A)
        assert np.any(factors.lora_B != 0.0)


def test_the_penalty_of_a_client_that_may_prune_pulls_its_last_directions_down(work: TorchWork) -> None:
    def tail(adapter: Adapter) -> float:
        return float(
            sum(np.linalg.norm(f.lora_B[:, 2:]) * np.linalg.norm(f.lora_A[2:]) for f in adapter.modules.values())
        )

    def trained(penalty: float) -> LocalUpdate:
        learned = random_adapter(work.spec, 4, seed=3)
        options = MethodOptions("hetlora", prune_share=0.5, prune_penalty=penalty)
        return work.train(replace(task_of(work, client_of("ada", 0)), adapter=learned, method=options))

    plain = trained(0.0)
    pruning = trained(1.0)
    assert tail(pruning.adapter) < tail(plain.adapter)
    assert pruning.train_loss > plain.train_loss + 0.1, "the loss includes the penalty"


def test_divergence_raises_work_diverged(work: TorchWork) -> None:
    with pytest.raises(Diverged, match="learning rate"):
        work.train(task_of(work, client_of("ada", 0), rate=1e30))


def test_validation_splits_index_the_training_data(work: TorchWork) -> None:
    adapter = task_of(work, client_of("ada", 0)).adapter
    held_out = EvaluationSet("validation", np.arange(12, 15))
    assert work.evaluate(adapter, held_out, scaling=1.0).num_examples == 3
    evaluated = work.evaluate(adapter, TEST, scaling=1.0)
    assert evaluated.num_examples == 16
    assert 0.0 <= evaluated.accuracy <= 1.0


def test_per_example_outcomes_average_to_the_accuracy(work: TorchWork) -> None:
    learned = random_adapter(work.spec, 4, seed=3)
    held_out = np.arange(5, 35)
    judged = work.judge(learned, held_out, scaling=1.0)
    assert (judged.outcomes.shape, judged.num_classes) == ((30,), 2)
    evaluated = work.evaluate(learned, EvaluationSet("validation", held_out), scaling=1.0)
    assert judged.outcomes.mean() == pytest.approx(evaluated.accuracy)
    assert np.array_equal(work.judge(learned, held_out[::-1], scaling=1.0).outcomes, judged.outcomes[::-1])
    assert work.judge(learned, held_out[:0], scaling=1.0).outcomes.size == 0


def test_a_change_of_the_base_does_what_the_same_adapter_does(work: TorchWork) -> None:
    nothing = task_of(work, client_of("ada", 0)).adapter
    learned = random_adapter(work.spec, 4, seed=3)
    small = Adapter({n: Factors(f.lora_A, 0.1 * f.lora_B) for n, f in learned.modules.items()}, {})
    before = work.evaluate(nothing, TEST, scaling=1.0)
    by_adapter = work.evaluate(small, TEST, scaling=1.0)
    work.put_base(accumulated({}, small.modules))
    by_base = work.evaluate(nothing, TEST, scaling=1.0)
    work.put_base(accumulated(accumulated({}, small.modules), small.modules))
    twice = work.evaluate(nothing, TEST, scaling=1.0)
    work.put_base({})
    assert by_base.loss == pytest.approx(by_adapter.loss, rel=1e-5)
    assert len({before.loss, by_base.loss, twice.loss}) == 3
    assert work.evaluate(nothing, TEST, scaling=1.0) == before


def test_a_restored_base_is_the_original_bit_for_bit(work: TorchWork) -> None:
    task = task_of(work, client_of("ada", 0))
    original = bytes_of(work.train(task))
    change = accumulated({}, random_adapter(work.spec, 2, seed=5).modules)
    work.put_base({next(iter(change)): next(iter(change.values()))})
    assert bytes_of(work.train(task)) != original
    work.put_base({})
    assert bytes_of(work.train(task)) == original


def test_a_plan_has_all_of_the_settings() -> None:
    changed = {"local_steps": 3, "batch_size": 5, "weight_decay": 0.1, "max_grad_norm": 2.0, "warmup_steps": 4}
    training = TrainingConfig(learning_rate=1e-2, lora_dropout=0.3, freeze_token_layers=True, replay=True, **changed)
    found = dict(vars(build_plan(training, learning_rate=1e-3, seed=7, freezes_lora_A=True)))
    assert (found.pop("learning_rate"), found.pop("seed"), found.pop("freezes_lora_A")) == (1e-3, 7, True)
    set_by_manifest = ("freezes_head", "muon_step", "skew_factor", "corrects_drift", "recipe_name")
    set_by_manifest += ("epoch_parts", "part_number", "omits_step_weights", "uses_adapter_muon", "skips_rounds")
    set_by_manifest += ("has_step_weights", "balances_sites")
    assert found.pop("freezes_token_layers")
    assert found.pop("uses_replay")
    assert not any(found.pop(name) for name in set_by_manifest)
    assert found == {name: getattr(training, name) for name in found}
    assert found["lora_dropout"] == 0.3
