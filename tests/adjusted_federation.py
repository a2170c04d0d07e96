"""A federation with a warm start, new settings and both kinds of rollback, which can be played from any state."""

import asyncio
from pathlib import Path
from typing import Any

import grpc.aio
from coordinators import SPEC, NumpyClient, Observer, observing, settings_of

from raflora.common.errors import RafloraError
from raflora.common.lora.adapter import Adapter, Factors, initial_adapter
from raflora.v1 import admin_pb2, status_pb2
from raflora.worker.adapter_files.peft_format import write_peft_folder
from raflora.worker.agent.messages import Evaluation, Task, TaskKind

DIVERGES_IN = 2
SET_IN = 3
ROLLED_BACK_IN = 5
BACK_TO = 3
LAST = 6
_ZERO = initial_adapter(SPEC, 4, seed=3)
START = Adapter({n: Factors(f.lora_A, f.lora_B + 0.1) for n, f in _ZERO.modules.items()}, _ZERO.tensors)


def adjusted_settings(folder: Path, **changes: Any) -> dict[str, Any]:
    """Write the initial adapter, and return the settings of four rounds that keep as few adapters as they can."""
    settings = settings_of(
        folder,
        adapter__initial=str(folder / "start"),
        aggregation__momentum=0.5,
        aggregation__max_change=4.0,
        recovery__max_rollbacks=3,
        store__keep_rounds=1,
        **{"rounds__num_rounds": 4, "rounds__min_clients": 2, "rounds__evaluate_every": 1, **changes},
    )
    task = settings["model"]["task"]
    write_peft_folder(
        folder / "start", START, scaling=2.0, base_model="tiny", task=task, modules_to_save=["classifier"]
    )
    return settings


async def play(address: str) -> list[tuple[str, float, bool]]:
    """Work as both sites and the operator until the end. Return every round's adapter, rate and whether it is kept."""
    clients = [NumpyClient(address, "ada", 4), NumpyClient(address, "bob", 8)]
    try:
        while True:
            try:
                async with observing(address) as observer:
                    return await _play(clients, observer)
            except RafloraError, grpc.aio.AioRpcError:
                await asyncio.sleep(0.05)  # until the coordinator is back
    finally:
        for client in clients:
            await client.rpc.close()


async def _play(clients: list[NumpyClient], observer: Observer) -> list[tuple[str, float, bool]]:
    for client in clients:
        await client.join()
    while (await observer.see()).phase != status_pb2.PHASE_FINISHED:
        for client in clients:
            for task in (await client.rpc.poll_task(0.05)).tasks:
                if not await _intervenes(task, observer):
                    await _do(client, task)
    rounds = (await observer.status.ListRounds(status_pb2.ListRoundsRequest())).rounds
    return [(summary.adapter_digest, summary.learning_rate, not summary.discarded) for summary in rounds]


async def _intervenes(task: Task, observer: Observer) -> bool:
    """Make the operator's change for this round unless the status shows it. Return whether the task is obsolete."""
    made = len((await observer.see()).changes)
    if task.kind is TaskKind.TRAIN and (task.round, made) == (SET_IN, 1):
        settings = {"training.learning_rate": "0.02", "training.local_steps": "7"}
        await observer.admin.SetTraining(admin_pb2.SetTrainingRequest(settings=settings))
    if task.kind is TaskKind.TRAIN and (task.round, made) == (ROLLED_BACK_IN, 2):
        await observer.admin.RollBack(admin_pb2.RollBackRequest(round=BACK_TO))
        return True
    return False


async def _do(client: NumpyClient, task: Task) -> None:
    if task.kind is TaskKind.EVALUATE:
        loss = 50.0 if task.round == DIVERGES_IN else 1.0
        await client.rpc.submit_evaluation(Evaluation(task, 10, {"eval_loss": loss, "accuracy": task.round / 10}))
    else:
        assert task.plan.local_steps == (7 if task.round > SET_IN else 0)
        await client.do(task)
