"""Flower's simulation with one Ray actor per worker. It runs in .venv-rivals: on_flower.py FOLDER WORKERS."""

import json
import random
import sys
import time
from contextlib import redirect_stdout

import numpy as np
from flower_client import app_in
from flwr.app import ArrayRecord, Context, Message, RecordDict
from flwr.serverapp import Grid, ServerApp
from flwr.simulation import run_simulation
from rival_client import client_in

_LOOK_SECONDS = 0.2
_STORE_BYTES = 100_000_000

server = ServerApp()
folder = sys.argv[1]
workers = int(sys.argv[2])
round_seconds: list[float] = []


@server.main()
def main(grid: Grid, _: Context) -> None:
    """Run the rounds with FedAvg."""
    client = client_in(folder)
    setting = client.setting
    weights = client.weights()
    while len(nodes := sorted(grid.get_node_ids())) < setting["clients"]:
        time.sleep(_LOOK_SECONDS)
    for _ in range(setting["rounds"]):
        started = time.perf_counter()
        content = RecordDict({"arrays": ArrayRecord(weights)})
        cohort = random.sample(nodes, setting["per_round"])
        replies = list(grid.send_and_receive(_orders(content, cohort)))
        received = [reply.content.array_records["arrays"].to_numpy_ndarrays() for reply in replies]
        assert len(received) == setting["per_round"]
        weights = [np.mean(arrays, axis=0, dtype=np.float32) for arrays in zip(*received, strict=True)]
        round_seconds.append(time.perf_counter() - started)


def _orders(content: RecordDict, cohort: list[int]) -> list[Message]:
    return [Message(content=content, dst_node_id=node, message_type="train") for node in cohort]


with redirect_stdout(sys.stderr):  # standard output is reserved for the result
    run_simulation(
        server_app=server,
        client_app=app_in(folder),
        num_supernodes=client_in(folder).setting["clients"],
        backend_config={
            "init_args": {"num_cpus": workers, "object_store_memory": _STORE_BYTES, "log_to_driver": False},
            "client_resources": {"num_cpus": 1, "num_gpus": 0.0},
        },
    )
print(json.dumps({"round_seconds": round_seconds}), flush=True)
