"""`raflora simulate --ray` on a two-node cluster gives the same bytes as one machine, even if a node dies."""

import itertools
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from ray_cluster import two_nodes

pytest.importorskip("torch")
pytest.importorskip("sklearn")

from raflora.cli.main import main
from raflora.cli.studies.screen import SimulationScreen
from raflora.common.version import software_version
from raflora.coordinator.federation.events import AdapterPublished
from raflora.coordinator.stores.event_codec import event_of
from raflora.coordinator.stores.journal import SqlJournal
from raflora.simulation.engine.run import RunProgress
from raflora.simulation.executors import ray_backend
from raflora.simulation.executors.pool import Device, TrainerLost
from raflora.simulation.executors.resources import ExperimentPaths
from raflora.simulation.executors.trainer import Hello, PutBase
from raflora.simulation.schedule import RunPlan
from raflora.worker.device.hardware import has_gpu_device

pytestmark = [pytest.mark.torch, pytest.mark.nightly, pytest.mark.timeout(600)]

SETTINGS = """
name = "tiny"
seeds = [0, 1]
model = { path = "digits", task = "image-classification" }
data = { train = "digits", test = "digits", max_train = 400, max_test = 50 }
clients = { count = 8, alpha = 10.0, ranks = [2, 4], per_round = 6 }
rounds = { num_rounds = 3 }
training = { learning_rate = 4e-3, local_steps = 3, batch_size = 8 }
arms = [{ name = "raflora" }, { name = "flora", method = "flora" }]
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[tuple[Any, Any]]:
    with two_nodes() as nodes:
        yield nodes


def published(results: Path) -> Mapping[str, list[str]]:
    """The digests of every run's adapters."""
    found = {}
    for file in sorted(results.glob("runs/*/*/journal.sqlite")):
        journal = SqlJournal(f"sqlite:///{file}")
        events = [event_of(entry) for entry in journal.read("tiny")]
        journal.close()
        found[file.parent.name] = [event.adapter_digest for event in events if isinstance(event, AdapterPublished)]
    return found


def tables(results: Path) -> Mapping[str, bytes]:
    return {name: (results / f"{name}.csv").read_bytes() for name in ("rounds", "partitions", "accuracy")}


def test_a_cluster_gives_the_same_bytes_as_one_machine_even_if_a_node_dies(
    cluster: tuple[Any, Any], tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "tiny.toml").write_text(SETTINGS, encoding="utf-8")
    arguments = ["simulate", str(tmp_path / "tiny.toml"), "--cache", str(tmp_path / "cache")]
    assert main([*arguments, "--out", str(tmp_path / "here")]) == 0
    expected = published(tmp_path / "here"), tables(tmp_path / "here")
    assert [len(digests) for digests in expected[0].values()] == [3] * 4

    whole, mortal = cluster
    assert main([*arguments, "--out", str(tmp_path / "far"), "--ray", whole.address]) == 0
    assert (published(tmp_path / "far"), tables(tmp_path / "far")) == expected
    assert "#1 (1 core), " in capsys.readouterr().out

    moved = SimulationScreen.moved

    def moved_once(screen: SimulationScreen, plan: RunPlan, progress: RunProgress) -> None:
        """Kill the node after the first client is done, while the rest of its round is training."""
        monkeypatch.setattr(SimulationScreen, "moved", moved)
        whole.remove_node(mortal, allow_graceful=False)

    monkeypatch.setattr(SimulationScreen, "moved", moved_once)
    assert main([*arguments, "--out", str(tmp_path / "torn"), "--ray", whole.address]) == 0
    assert (published(tmp_path / "torn"), tables(tmp_path / "torn")) == expected
    assert "; other trainers take over" in capsys.readouterr().out


@pytest.mark.nightly
@pytest.mark.skipif(has_gpu_device(), reason="torch must find no GPU")
def test_a_gpu_that_torch_cannot_use_leaves_no_core_idle(cluster: tuple[Any, Any], tmp_path: Path) -> None:
    node = cluster[0].add_node(num_cpus=1, num_gpus=1, node_ip_address="127.0.0.1", object_store_memory=100_000_000)
    backend = ray_backend.RayBackend(cluster[0].address, ExperimentPaths(tmp_path, tmp_path, tmp_path))
    trainer = backend.start(Device(node.node_id, 0, "GPU", "counted"))
    try:
        assert {device.kind for device in backend.devices()} == {"core"}
        with pytest.raises(TrainerLost, match="torch cannot use"):
            trainer.ask(Hello())
    finally:
        trainer.end()
        backend.close()
        cluster[0].remove_node(node)


class Endless(PutBase):
    """A request that blocks the receiving process forever when it is unpickled."""

    def __reduce__(self) -> tuple[Any, ...]:
        return signal.pause, ()


def test_a_trainer_that_hangs_is_reported_as_lost(
    cluster: tuple[Any, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ray_backend, "SILENCE_SECONDS", 0.0)
    backend = ray_backend.RayBackend(cluster[0].address, ExperimentPaths(tmp_path, tmp_path, tmp_path))
    # Use the head: Ray may still list the node that another test has just killed.
    trainer = backend.start(next(each for each in backend.devices() if each.address == cluster[0].head_node.node_id))
    try:
        assert trainer.ask(Hello()) == software_version()
        with pytest.raises(TrainerLost, match="did not respond for 0 s"):
            trainer.ask(Endless({}))
    finally:
        trainer.end()
        backend.close()


@pytest.mark.parametrize("ray_tells", [True, False])
def test_an_unreachable_cluster_gives_a_clear_error(
    ray_tells: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    if not ray_tells:
        monkeypatch.delattr("ray._private.services.canonicalize_bootstrap_address")
    (tmp_path / "tiny.toml").write_text(SETTINGS, encoding="utf-8")
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))  # and does not listen
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        assert main(["simulate", str(tmp_path / "tiny.toml"), "--out", str(tmp_path / "out"), "--ray", address]) == 2
    assert f"--ray {address}: cannot connect to {address}" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("kill", "sentence"),
    [
        ("kill_gcs_server", "the head of the Ray cluster is unreachable: cannot connect to "),
        ("kill_raylet", "the Ray node on this machine is down"),
    ],
)
def test_without_the_head_or_the_local_node_the_command_explains_how_to_resume(
    kill: str, sentence: str, tmp_path: Path
) -> None:
    (tmp_path / "tiny.toml").write_text(SETTINGS.replace("num_rounds = 3", "num_rounds = 100000"), encoding="utf-8")
    arguments = ["simulate", str(tmp_path / "tiny.toml"), "--out", str(tmp_path / "out")]
    patience = {"RAY_gcs_rpc_server_reconnect_timeout_s": "5"}  # Ray's default is a minute
    with (
        two_nodes() as (cluster, _),
        subprocess.Popen(
            [sys.executable, "-m", "raflora.cli.main", *arguments, "--ray", cluster.address],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=os.environ | patience,
        ) as process,
    ):
        assert process.stdout is not None
        try:
            said = list(itertools.takewhile(lambda line: "training on" not in line, process.stdout))
            getattr(cluster.head_node, kill)()
            said += process.stdout
        finally:
            process.kill()
    assert process.returncode == 1
    assert not any("state-dump" in line for line in said)
    assert any(sentence in line for line in said), said
    assert any("the same command then resumes from the last finished round" in line for line in said)
