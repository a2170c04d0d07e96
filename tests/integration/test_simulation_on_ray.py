"""`raflora simulate --ray` on a cluster of two nodes: the bytes of one machine, also when a node dies in the middle."""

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
from raflora.simulation.executors.pool import TrainerLost
from raflora.simulation.executors.resources import ExperimentPaths
from raflora.simulation.executors.trainer import Hello, PutBase
from raflora.simulation.schedule import RunPlan

pytestmark = [pytest.mark.torch, pytest.mark.search, pytest.mark.timeout(600)]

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


def test_a_cluster_gives_the_bytes_of_one_machine_also_when_a_node_dies(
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
        """The first client is done: the others of its round are being trained."""
        monkeypatch.setattr(SimulationScreen, "moved", moved)
        whole.remove_node(mortal, allow_graceful=False)

    monkeypatch.setattr(SimulationScreen, "moved", moved_once)
    assert main([*arguments, "--out", str(tmp_path / "torn"), "--ray", whole.address]) == 0
    assert (published(tmp_path / "torn"), tables(tmp_path / "torn")) == expected
    assert "; others take over" in capsys.readouterr().out


class Endless(PutBase):
    """An order that whoever receives it never has done with."""

    def __reduce__(self) -> tuple[Any, ...]:
        return signal.pause, ()


def test_a_trainer_that_hangs_is_given_up(
    cluster: tuple[Any, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ray_backend, "SILENCE_SECONDS", 0.0)
    fleet = ray_backend.RayBackend(cluster[0].address, ExperimentPaths(tmp_path, tmp_path, tmp_path))
    trainer = fleet.start(fleet.devices()[0])
    try:
        assert trainer.ask(Hello()) == software_version()
        with pytest.raises(TrainerLost, match="said nothing for 0 s"):
            trainer.ask(Endless({}))
    finally:
        trainer.end()
        fleet.close()


@pytest.mark.parametrize("ray_tells", [True, False])
def test_a_cluster_that_is_not_there_is_a_sentence(
    ray_tells: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    if not ray_tells:
        monkeypatch.delattr("ray._private.services.canonicalize_bootstrap_address")
    (tmp_path / "tiny.toml").write_text(SETTINGS, encoding="utf-8")
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))  # and does not listen
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        assert main(["simulate", str(tmp_path / "tiny.toml"), "--out", str(tmp_path / "out"), "--ray", address]) == 2
    assert f"--ray {address}: nobody answers at {address}" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("kill", "sentence"),
    [
        ("kill_gcs_server", "the head of the Ray cluster has gone: nobody answers at "),
        ("kill_raylet", "Ray's node on this machine has gone"),
    ],
)
def test_without_the_head_or_its_own_node_the_command_says_how_to_go_on(
    kill: str, sentence: str, tmp_path: Path
) -> None:
    (tmp_path / "tiny.toml").write_text(SETTINGS.replace("num_rounds = 3", "num_rounds = 100000"), encoding="utf-8")
    arguments = ["simulate", str(tmp_path / "tiny.toml"), "--out", str(tmp_path / "out")]
    patience = {"RAY_gcs_rpc_server_reconnect_timeout_s": "5"}  # Ray's own is a minute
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
    assert any("the same command then goes on from the last finished round" in line for line in said)
