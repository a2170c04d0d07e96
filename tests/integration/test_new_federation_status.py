"""The status of a federation from `raflora init`, which has mutual TLS: as the manual calls it, and before round 1."""

import asyncio
import json
import re
import socket
from pathlib import Path

import pytest
from coordinators import serving

from raflora.cli.joining.worker_settings import worker_config
from raflora.cli.main import main
from raflora.cli.planning.probe_federation import handshake_from_coordinator
from raflora.cli.support.roles import settings_of
from raflora.coordinator.config import CoordinatorConfig

pytestmark = pytest.mark.search

PROTOCOL = Path(__file__).resolve().parents[2] / "docs/reference/protocol.md"


@pytest.fixture
def raflora(capsys):
    async def run(line: str) -> str:
        capsys.readouterr()
        assert await asyncio.to_thread(main, line.split()) == 0
        return capsys.readouterr().out

    return run


@pytest.fixture
async def federation(tmp_path, monkeypatch, raflora):
    monkeypatch.chdir(tmp_path)
    with socket.create_server(("", 0)) as probe:
        port = probe.getsockname()[1]
    await raflora(f"init fed --name localhost --port {port}")
    async with serving(settings_of(CoordinatorConfig, Path("fed/federation.toml"))):
        yield


async def test_the_manuals_example_gets_the_status(federation, capsys):
    (example,) = re.findall(r"```python\n(.*?)```", PROTOCOL.read_text(), re.DOTALL)
    await asyncio.to_thread(exec, example, {})
    assert "waiting for" in capsys.readouterr().out


async def test_a_site_is_known_from_the_moment_that_it_reads_the_terms(federation, raflora):
    async def status():
        return json.loads(await raflora("status --identity fed/operator --format json"))

    await raflora("site add clinic --folder fed --out clinic.token")
    assert (await status())["preparing"] == []
    site = {"model.path": "model", "data.train": "a.csv", "coordinator.join_token_file": "clinic.token"}
    await handshake_from_coordinator(worker_config(site | {"state_dir": "."}), 30)
    found = await status()
    assert [each["name"] for each in found["preparing"]] == ["clinic"]
    assert found["summary"]["next_step"]["headline"] == "Wait while sites prepare"
