"""A simulated language model adds the passes that a real federation adds."""

import json
from dataclasses import replace
from functools import partial

import pytest
import torch
from numpy_site import journal_of, run_plan
from served_simulation import serve, served, told_by
from tiny_models import tiny_llama, word_problems

from raflora.coordinator.federation.events import TrainingChanged
from raflora.simulation.data.population import make_population
from raflora.simulation.data.prepare import Files, prepare
from raflora.simulation.engine.play import run_resources
from raflora.simulation.engine.run import coordinator_config, execute_run
from raflora.worker.config import WorkerConfig

pytestmark = [pytest.mark.search, pytest.mark.torch, pytest.mark.slow, pytest.mark.timeout(600)]

RECORDS = [{"prompt": each["question"], "response": each["answer"]} for each in word_problems(90)]


@pytest.fixture
def experiment(tmp_path):
    """Return a run with the preset `init`, and its model and data."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)  # like the workers
    plan = run_plan(
        method={"preset": "init", "set": {"training.batch_size": 2}},
        model__path=str(tiny_llama(tmp_path / "base", layers=1, chat_template=False)),
        model__task="causal-lm",
        data__train=write_records(tmp_path / "all.jsonl", range(len(RECORDS))),
        data__test=write_records(tmp_path / "test.jsonl", range(4)),
        data__labels=[],
        data__max_length=128,
        clients__count=3,
        clients__per_round=3,
        clients__partition="iid",
        rounds__num_rounds=None,
        rounds__passes=1,
        rounds__max_passes=9,
        rounds__quorum=1.0,
        rounds__evaluate_every=100,
    )
    key = replace(plan.key, learning_rate=1e-2, decay="cooldown")
    plan = replace(plan, key=key, experiment=plan.experiment.for_arm(plan.arm))
    prepared = prepare(plan.experiment, Files(tmp_path, tmp_path / "cache", tmp_path / "made"), lambda *_: None)
    yield plan, run_resources(plan, prepared)
    torch.set_num_threads(threads)


def write_records(path, numbers):
    path.write_text("".join(json.dumps(RECORDS[number]) + "\n" for number in numbers))
    return str(path)


def passes_in(folder):
    changes = (event.change for event in journal_of(folder) if isinstance(event, TrainingChanged))
    return list(dict.fromkeys(change.training.passes for change in changes))


def worker_of(folder, address, client):
    name = client.client_id
    data = {
        "train": write_records(folder / f"{name}.jsonl", client.train),
        "test": write_records(folder / f"{name}-test.jsonl", client.validation),
        "prompt_template": "{prompt}",
        "max_length": 128,
        "replace_identifiers": False,
    }
    settings = {"name": name, "rank": client.rank, "threads": 1, "state_dir": folder / name, "home": "off"}
    model = {"path": str(folder / "base"), "device": "cpu", "offline": True}
    return WorkerConfig.model_validate({**settings, "coordinator": {"address": address}, "model": model, "data": data})


async def test_a_real_federation_makes_the_same_passes(experiment, tmp_path):
    plan, material = experiment
    assert execute_run(plan, material, tmp_path / "simulated").status == "finished"

    clients = make_population(material.train_labels, None, plan.experiment.clients, validation=0.2, seed=plan.key.seed)
    trainer = material.work(8)
    config = coordinator_config(plan, material, clients, narrowest_layer=trainer.spec.largest_rank)
    await serve(served(config, tmp_path / "real", trainer), clients, partial(worker_of, tmp_path))

    assert max(passes_in(tmp_path / "real")) > plan.experiment.rounds.passes
    assert passes_in(tmp_path / "simulated") == passes_in(tmp_path / "real")
    assert told_by(tmp_path / "simulated/journal.sqlite") == told_by(tmp_path / "real/journal.sqlite")


def test_a_resumed_run_continues_in_each_clients_records(experiment, tmp_path):
    def stop_after_round_two(progress):
        if progress.round == 2:
            raise InterruptedError

    plan, material = experiment
    execute_run(plan, material, tmp_path / "whole")
    with pytest.raises(InterruptedError):
        execute_run(plan, material, tmp_path / "resumed", stop_after_round_two)
    execute_run(plan, material, tmp_path / "resumed")
    assert told_by(tmp_path / "resumed/journal.sqlite") == told_by(tmp_path / "whole/journal.sqlite")
