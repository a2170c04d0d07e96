"""`raflora worker` with a folder of settings files: one process serves several federations on a single device."""

import asyncio
import json
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
from coordinators import START_SECONDS, Observer, config_of, observing, serving, to_toml
from tiny_models import save_bert

from raflora.cli.main import main
from raflora.v1 import status_pb2

pytestmark = [pytest.mark.search, pytest.mark.torch]
FEDERATIONS = ("eyes", "lungs", "skin")


@pytest.fixture
async def federations(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[dict[str, Observer]]:
    """Three coordinators that wait for `param` clients (default 1), with worker settings for each in `sites`."""
    base = save_bert(tmp_path / "base")
    data = tmp_path / "notes.jsonl"
    data.write_text("".join(json.dumps({"text": f"{word} film", "label": word}) + "\n" for word in ("no", "yes") * 8))
    (tmp_path / "sites").mkdir()
    async with AsyncExitStack() as stack:
        observers = {}
        for name in FEDERATIONS:
            config = config_of(
                tmp_path / name,
                name=name,
                rounds__min_clients=getattr(request, "param", 1),
                rounds__num_rounds=1,
                training__local_steps=2,
            )
            address = await stack.enter_async_context(serving(config))
            observers[name] = await stack.enter_async_context(observing(address))
            settings = worker_settings(tmp_path, name, address, model={"path": str(base), "offline": True})
            (tmp_path / f"sites/{name}.toml").write_text(to_toml(settings | {"data": {"train": str(data)}}))
        yield observers


def worker_settings(folder: Path, name: str, address: str = "127.0.0.1:1", **more: Any) -> dict[str, Any]:
    return {
        "name": "clinic",
        "rank": 4,
        "state_dir": str(folder / f"{name}-state"),
        "log_format": "json",
        "coordinator": {"address": address},
        "turns": {"wait": "always", "folder": str(folder / "turns")},
        **more,
    }


@contextmanager
def service(*arguments: str) -> Iterator[subprocess.Popen[str]]:
    command = (sys.executable, "-P", "-m", "raflora.cli.main", "worker", *arguments)
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def ended(process: subprocess.Popen[str]) -> list[dict[str, Any]]:
    """Wait for the process to exit and return its JSON log lines."""
    _, said = process.communicate(timeout=START_SECONDS)
    return [json.loads(line) for line in said.splitlines() if line.startswith("{")]


@pytest.mark.nightly
async def test_one_service_takes_part_in_three_federations_with_one_trainer_at_a_time(
    federations: dict[str, Observer], tmp_path: Path
) -> None:
    (tmp_path / "sites/broken.toml").write_text("rank = 4\nrankk = 5\n")
    with service("--config", str(tmp_path / "sites")) as process:
        log = await asyncio.to_thread(ended, process)
    assert process.returncode == 2  # the broken file's exit code, after the others have finished
    for observer in federations.values():
        status = await observer.see()
        assert (status.last_round.round, status.phase) == (1, status_pb2.PHASE_FINISHED)
    holder = ""
    for line in log:
        if line["event"] == "trainer started":
            assert holder == ""
            holder = line["settings"]
        elif line["event"] == "gives the CPU back":
            assert holder == line["settings"]
            holder = ""
    assert [line["settings"] for line in log if line["level"] == "error"] == [str(tmp_path / "sites/broken.toml")]
    named = {Path(line["settings"]).stem for line in log if line.get("federation") and "settings" in line}
    assert named == set(FEDERATIONS)


@pytest.mark.parametrize("federations", [2], indirect=True)  # so that no federation finishes early
async def test_sigterm_stops_all_workers_cleanly(federations: dict[str, Observer], tmp_path: Path) -> None:
    files = [word for name in FEDERATIONS[:2] for word in ("--config", str(tmp_path / f"sites/{name}.toml"))]
    with service(*files, "--set", "log_level=info") as process:
        for name in FEDERATIONS[:2]:
            while not (await federations[name].see()).clients_connected:
                pass
        process.send_signal(signal.SIGTERM)
        log = await asyncio.to_thread(ended, process)
    assert process.returncode == 0
    assert {line["federation"] for line in log if line["event"] == "left the federation"} == set(FEDERATIONS[:2])


def test_settings_that_would_clash_are_refused_with_both_names(tmp_path: Path) -> None:
    (tmp_path / "base").mkdir()
    common = {"trainer": {"script": __file__}}
    first = tmp_path / "first.toml"
    second = tmp_path / "second.toml"
    for one, other, key in (
        (worker_settings(tmp_path, "a"), worker_settings(tmp_path, "a"), "state_dir"),
        (
            worker_settings(tmp_path, "a", metrics={"listen": "127.0.0.1:9464"}),
            worker_settings(tmp_path, "b", metrics={"listen": "localhost:9464"}),
            "port of metrics.listen",
        ),
    ):
        first.write_text(to_toml(one | common))
        second.write_text(to_toml(other | common))
        with service("--config", str(first), "--config", str(second)) as process:
            _, said = process.communicate(timeout=START_SECONDS)
        assert process.returncode == 2
        assert f"{first} and {second} have the same {key}" in said


def test_doctor_checks_every_file_in_a_folder(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for name in FEDERATIONS:
        (tmp_path / f"{name}.toml").write_text("rank = 4\nrankk = 5\n")
    assert main(["doctor", "--config", str(tmp_path), "--role", "worker", "--format", "json"]) == 1
    found = [check["found"] for check in json.loads(capsys.readouterr().out)["checks"]]
    assert [name in said for name, said in zip(FEDERATIONS, found, strict=True)] == [True, True, True]
