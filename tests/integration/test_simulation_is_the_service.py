"""In every round, a simulation publishes the same bytes as a coordinator with real workers."""

import json
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from numpy_site import CONTENTS, run_plan
from served_simulation import serve, served, told_by
from tiny_models import SIDES, VIT_ORDER, save_vit, side_images

from raflora.coordinator.config import BaseModelConfig
from raflora.coordinator.federation.events import AdapterPublished
from raflora.coordinator.global_adapter.merging import report_from_json
from raflora.coordinator.manifest import Manifest, transfers_changes
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.coordinator.stores.event_codec import event_of
from raflora.coordinator.stores.journal import SqlJournal
from raflora.simulation.clients.torch_work import Examples, TorchWork
from raflora.simulation.data.population import SimulatedClient, make_population
from raflora.simulation.engine.driver import Setup
from raflora.simulation.engine.federation import initialize_federation, publish_next
from raflora.simulation.engine.run import RunProgress, RunResources, coordinator_config, execute_run
from raflora.simulation.schedule import RunPlan
from raflora.worker.config import CoordinatorAddress, DataConfig, ModelConfig, WorkerConfig
from raflora.worker.data.loading import load_data
from raflora.worker.trainer.model.adapter import load_model

pytestmark = [pytest.mark.search, pytest.mark.torch, pytest.mark.slow, pytest.mark.timeout(300)]

NUM_EXAMPLES = 60
WHOLE = {"method": "raflora", "shrinkage": "sqrt-share", "download": "whole"}
CORRECTED = {"preset": "init", "drift_correction": True}
TERNARY = {**CORRECTED, "preset": "init-secure", "set": {"adapter.remainder": "ternary"}}
MUON = {"adapter.head": "trained", "training.optimizer": "muon", "adapter.transfer": "changes"}


@pytest.fixture(autouse=True)
def _one_thread() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(1)  # like the workers; the exact results can depend on the thread count
    yield
    torch.set_num_threads(before)


def plan_of(method: Mapping[str, Any], per_round: int, num_rounds: int) -> RunPlan:
    muon = {"training__core_optimizer": "muon"} if "preset" in method else {}
    is_secure = method.get("preset") == "init-secure"  # it needs four batches
    return run_plan(
        **muon,
        method={name: value for name, value in method.items() if name != "drift_correction"},
        training__drift_correction="drift_correction" in method,
        training__optimizer=method.get("set", {}).get("training.optimizer", "adamw"),
        seed=5,
        clients__count=3,
        clients__per_round=per_round,
        clients__ranks=[2, 4, 8],
        clients__alpha=2.0,
        **({"clients__min_examples": 18} if is_secure else {}),
        rounds__num_rounds=num_rounds,
        rounds__quorum=1.0,
        rounds__evaluate_every=1,
        training__learning_rate=5e-3,
        training__local_steps=4 if is_secure else 3,
        training__batch_size=4,
    )


def material_in(folder: Path, modules_to_save: tuple[str, ...] = ()) -> RunResources:
    """Build run resources from the tiny ViT and images labeled with their bright side."""
    order = replace(VIT_ORDER, modules_to_save=modules_to_save)
    save_vit(folder)
    rows = side_images(NUM_EXAMPLES)
    (folder / "train.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (folder / "test.jsonl").write_text("".join(json.dumps(row) + "\n" for row in side_images(20, seed=1)))

    def load(rank: int) -> TorchWork:
        model = load_model(ModelConfig(path=str(folder), device="cpu", offline=True), order)
        config = DataConfig(train=str(folder / "train.jsonl"), test=str(folder / "test.jsonl"))
        preparation = model.task.prepare(model.folder, model.base, model.labels, config)
        data = load_data(config, preparation, seed=0, offline=True)
        return TorchWork(model, Examples(data.train, data.test, preparation.collator))

    return RunResources(
        model=BaseModelConfig(base_model="vit", task="image-classification", labels=SIDES),
        target_modules=VIT_ORDER.target_modules,
        modules_to_save=modules_to_save,
        train_labels=[SIDES.index(str(row["label"])) for row in rows],
        train_groups=None,
        contents=CONTENTS,
        work=load,
    )


def worker_of(folder: Path, base: Path, address: str, client: SimulatedClient) -> WorkerConfig:
    """Return the settings of a worker that has the simulated client's training data."""
    state_dir = folder / client.client_id
    rows = side_images(NUM_EXAMPLES)
    state_dir.mkdir()
    (state_dir / "train.jsonl").write_text("".join(json.dumps(rows[index]) + "\n" for index in client.train))
    return WorkerConfig(
        name=client.client_id,
        rank=client.rank,
        threads=1,
        state_dir=state_dir,
        coordinator=CoordinatorAddress(address=address),
        model=ModelConfig(path=str(base), device="cpu", offline=True),
        data=DataConfig(train=str(state_dir / "train.jsonl"), test=str(base / "test.jsonl")),
    )


def clipped_in(journal_file: Path) -> list[str]:
    """Return the IDs of the clients whose updates were clipped."""
    journal = SqlJournal(f"sqlite:///{journal_file}")
    try:
        published = [e for entry in journal.read("points") if isinstance(e := event_of(entry), AdapterPublished)]
    finally:
        journal.close()
    return [name for event in published for name in report_from_json(event.report_json)[0].clipping.worst]


@pytest.mark.parametrize(
    ("method", "per_round", "num_rounds", "modules_to_save"),
    [
        ({**WHOLE, "max_change": 1.05}, 2, 3, ()),
        ({"method": "core"}, 3, 2, ("classifier",)),
        ({**WHOLE, "max_change": 1.05, "core": True}, 2, 2, ()),
        ({"preset": "init"}, 3, 3, ("classifier",)),
        pytest.param({"preset": "init-secure"}, 3, 3, ("classifier",), marks=pytest.mark.search),
        ({"preset": "init-secure", "set": {"adapter.head": "trained", "adapter.remainder": "rotated"}}, 3, 2, ()),
        pytest.param({"preset": "init", "set": MUON}, 3, 3, ("classifier",), marks=pytest.mark.search),
        pytest.param({"preset": "init-secure", "set": MUON}, 3, 3, (), marks=pytest.mark.search),
        pytest.param({"preset": "init", "set": MUON}, 2, 5, (), marks=pytest.mark.nightly),
        pytest.param(TERNARY, 3, 3, (), marks=pytest.mark.nightly),
        pytest.param(CORRECTED, 2, 4, (), marks=pytest.mark.nightly),
        pytest.param({"method": "fedit"}, 3, 2, (), marks=pytest.mark.nightly),
        pytest.param({"method": "ffa-lora"}, 2, 2, ("classifier",), marks=pytest.mark.nightly),
    ],
)
async def test_a_simulated_federation_publishes_the_bytes_of_a_real_one(
    method: Mapping[str, Any], per_round: int, num_rounds: int, modules_to_save: tuple[str, ...], tmp_path: Path
) -> None:
    await assert_same_bytes(method, per_round, num_rounds, modules_to_save, tmp_path)


async def assert_same_bytes(method, per_round, num_rounds, modules_to_save, tmp_path):
    plan = plan_of(method, per_round, num_rounds)
    base = tmp_path / "base"
    material = material_in(base, modules_to_save)
    row = execute_run(plan, material, tmp_path / "simulated")
    assert (row.status, row.rounds) == ("finished", num_rounds)

    clients = make_population(material.train_labels, None, plan.experiment.clients, validation=0.2, seed=plan.key.seed)
    assert sorted(client.rank for client in clients) == [2, 4, 8]
    config = coordinator_config(plan, material, clients, narrowest_layer=material.work(8).spec.largest_rank)
    config = served(config, tmp_path / "real", material.work(8))
    assert (config.adapter.remainder == "ternary") == (method is TERNARY)
    assert transfers_changes(config) == (method.get("set") is MUON)
    await serve(config, clients, partial(worker_of, tmp_path, base))

    simulated = told_by(tmp_path / "simulated" / "journal.sqlite")
    real = told_by(tmp_path / "real" / "journal.sqlite")
    assert len(set(real[2])) == num_rounds
    assert simulated == real
    assert bool(clipped_in(tmp_path / "real" / "journal.sqlite")) == ("max_change" in method)
    assert not any((tmp_path / clients[0].client_id / name).exists() for name in ("drift", "changes"))


@pytest.mark.parametrize("method", [CORRECTED, {"preset": "init", "set": MUON}])
def test_a_resumed_run_keeps_the_clients_state(method: Mapping[str, Any], tmp_path: Path) -> None:
    def stop_after_round_one(progress: RunProgress) -> None:
        if progress.round == 1:
            raise InterruptedError

    plan = plan_of(method, 3, 2)
    material = material_in(tmp_path / "base")
    execute_run(plan, material, tmp_path / "whole")
    with pytest.raises(InterruptedError):
        execute_run(plan, material, tmp_path / "resumed", stop_after_round_one)
    assert len(FileBlobs(tmp_path / "resumed" / "blobs").digests()) == 2, "the adapter, and drifts or transfers"
    execute_run(plan, material, tmp_path / "resumed")
    assert told_by(tmp_path / "resumed" / "journal.sqlite") == told_by(tmp_path / "whole" / "journal.sqlite")


@pytest.mark.parametrize("preset", ["init", "init-secure"])
async def test_real_sites_get_the_step_weights_of_simulated_ones(preset, tmp_path):
    plan = plan_of({"preset": preset, "set": MUON}, 3, 1)
    material = material_in(tmp_path / "base")
    work = material.work(8)
    clients = make_population(material.train_labels, None, plan.experiment.clients, validation=0.2, seed=plan.key.seed)
    clients = (replace(clients[0], train=clients[0].train[:10]), *clients[1:])
    config = coordinator_config(plan, material, clients, narrowest_layer=work.spec.largest_rank)
    training = config.training.model_copy(update={"local_steps": 0, "batch_size": 2})

    def simulated(*, step_weights):
        aggregation = config.aggregation.model_copy(update={"step_weights": step_weights})
        changed = config.model_copy(update={"training": training, "aggregation": aggregation})
        setup = Setup(Manifest.of(changed, work.spec, work.base_model_digest), clients, work)
        return changed, publish_next(setup, initialize_federation(setup).checkpoint).checkpoint

    weighted, expected = simulated(step_weights="balanced")
    assert expected.state.adapter_digest != simulated(step_weights=True)[1].state.adapter_digest
    await serve(served(weighted, tmp_path / "real", work), clients, partial(worker_of, tmp_path, tmp_path / "base"))
    assert told_by(tmp_path / "real" / "journal.sqlite")[2] == [expected.state.adapter_digest]
