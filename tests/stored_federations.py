"""Three federations with the formats of 0.4.0, each in two halves, so that one release can begin and another finish.

`python tests/stored_federations.py FOLDER`, run by 5e3dcfa3, wrote tests/stored/state-5e3dcfa3.tar.gz.
"""

import asyncio
import shutil
import sys
import tarfile
from pathlib import Path

import numpy as np
import statistics_trainer
from coordinators import BASE_MODEL, SPEC, NumpyClient, config_of, observing, serving
from masking_sites import RANKS, masking, site_of

from raflora.cli.main import main
from raflora.common.lora.head_statistics import OutputLayer
from raflora.common.lora.statistics_file import StatisticsLayout, encode_statistics
from raflora.common.reports.counting import count_predictions
from raflora.common.reports.counts import encode_counts
from raflora.common.version import PROTOCOL
from raflora.v1 import admin_pb2, status_pb2
from raflora.worker.agent.messages import Evaluation, JoinDetails, RankProfile, TaskKind
from raflora.worker.agent.run import work

LAYER = OutputLayer("classifier", 3, 16, has_bias=True)
RECIPE = {
    "adapter__download": "whole",
    "adapter__remainder": "fine",
    "adapter__core": True,
    "adapter__head": "closed-form",
    "aggregation__shrinkage": "sqrt-share",
    "aggregation__momentum": "auto",
    "aggregation__max_change": 4.0,
    "training__core_optimizer": "muon",
    "training__drift_correction": True,
    "training__learning_rate": 0.02,
    "recovery__max_rollbacks": 3,
    "rounds__evaluate_every": 1,
    "rounds__min_clients": 5,
    "rounds__num_rounds": 5,
}


async def play(config, stop_at_round=0, interventions=False):
    """Let five clients work until a round's first update is in, or to the end. Return the plans and the adapter."""
    plans = []
    async with serving(config) as address, observing(address) as observer:
        clients = [NumpyClient(address, name, rank, 40, extra_core_rank=8) for name, rank in RANKS.items()]
        try:
            for client in clients:
                profile = RankProfile(client.rank, "cpu", 1 << 30, 40, sends_statistics=True)
                await client.rpc.join(JoinDetails(PROTOCOL, profile, BASE_MODEL, SPEC))
            while client := await _next_client(observer, clients):
                task = await client.fetch_task()
                await _do(client, task)
                if task.kind is TaskKind.TRAIN:
                    plans.append((task.round, task.plan.learning_rate, task.plan.muon_step))
                    if interventions and task.round == 3:
                        await observer.admin.SetTraining(
                            admin_pb2.SetTrainingRequest(settings={"training.batch_size": "4"})
                        )
                        await observer.admin.RollBack(admin_pb2.RollBackRequest(round=1))
                        interventions = False
                    if task.round == stop_at_round:
                        break
            return plans, (await observer.fetch())[1]
        finally:
            await asyncio.gather(*(client.rpc.close() for client in clients))


async def _next_client(observer, clients):
    """Return the first client that has a task, or None at the end."""
    assignments = (await observer.see()).assignments
    waiting = [each.client_id for each in assignments if each.state != status_pb2.ASSIGNMENT_STATE_DONE]
    if not waiting and (await clients[0].rpc.poll_task(30.0)).is_finished:
        return None
    return next((client for client in clients if client.client_id in waiting), clients[0])


async def _do(client, task):
    if task.kind is TaskKind.STATISTICS:
        content = encode_statistics(statistics_trainer.statistics_of(client.client_id, LAYER), StatisticsLayout(LAYER))
        await client.upload(task, content)
        await client.submit(task, content)
    elif task.kind is TaskKind.EVALUATE:
        labels = np.arange(30) % 3
        counts = count_predictions(np.eye(3)[np.where(np.arange(30) < 12 + task.round, labels, 0)], labels)
        metrics = {"accuracy": 0.6 + task.round / 45, "eval_loss": 1.0}
        await client.rpc.submit_evaluation(Evaluation(task, 30, metrics, encode_counts(counts), "sent"))
    else:
        await client.do(task)


async def play_secure(folder, num_rounds):
    """Let five workers train this many rounds with secure aggregation and a closed-form head. Return the adapter."""
    config = masking(folder, adapter__head="closed-form", rounds__num_rounds=num_rounds)
    async with serving(config) as address, observing(address) as observer:
        async with asyncio.TaskGroup() as group:
            for name in RANKS:
                site = site_of(folder, address, name).model_copy(update={"home": "off"})
                site.state_dir.mkdir(exist_ok=True)
                group.create_task(work(site, statistics_trainer.COMMAND))
        return (await observer.fetch())[1]


def configs(folder):
    """Return the settings of the federation with the default recipe, and of the one that starts from its export."""
    warm = RECIPE | {"adapter__initial": str(folder / "export"), "rounds__num_rounds": 2}
    return config_of(folder / "recipe", **RECIPE), config_of(folder / "warm", **warm)


async def finish(folder):
    """Finish the three federations, and return their adapters and plans as arrays."""
    found = {"secure": np.frombuffer(await play_secure(folder / "secure", 2), np.uint8)}
    for name, config in zip(("recipe", "warm"), configs(folder), strict=True):
        plans, adapter = await play(config)
        found |= {name: np.frombuffer(adapter, np.uint8), f"{name} plans": np.array(plans)}
    return found


async def record(folder):
    begun = folder / "begun"
    begun.mkdir(parents=True)
    recipe, warm = configs(begun)
    await play(recipe, stop_at_round=4, interventions=True)
    async with serving(recipe) as address:
        assert await asyncio.to_thread(main, ["export", str(begun / "export"), "--coordinator", address]) == 0
    await play(warm, stop_at_round=2)
    await play_secure(begun / "secure", 1)
    np.savez(begun / "finished.npz", **await finish(shutil.copytree(begun, folder / "finished")))
    with tarfile.open(folder / "state-5e3dcfa3.tar.gz", "w:gz") as archive:
        archive.add(begun, ".")


if __name__ == "__main__":
    asyncio.run(record(Path(sys.argv[1])))
