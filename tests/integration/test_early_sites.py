"""The federations that 0.2.0 and 0.3.0 left in mid-round (tests/early_sites.py) go on, with their sites' folders."""

import asyncio
import json
from pathlib import Path

import pytest
from coordinators import entries_of, serving
from early_sites import SITES, VERSIONS
from finished_site import unpack
from masking_sites import stored

from raflora.cli.support.roles import settings_of
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig
from raflora.worker.site_state.egress import read_entries

pytestmark = [pytest.mark.search, pytest.mark.torch]


def logs_of(site):
    ledger = json.loads(file.read_text())["trainings"] if (file := Path(site, "privacy.json")).exists() else []
    return list(read_entries(Path(site))[0]), ledger


@pytest.mark.parametrize("revision", VERSIONS)
async def test_it_goes_on_with_the_same_manifest_journal_and_ledger(revision, tmp_path, monkeypatch):
    unpack(tmp_path, f"early-{revision}")
    monkeypatch.chdir(tmp_path)
    sites = SITES[revision]
    config = settings_of(CoordinatorConfig, Path("federation.toml"), overrides=["server.listen=127.0.0.1:0"])
    before = entries_of(config)
    digest = stored(config).manifest_digest
    logs = {site: logs_of(site) for site in sites}
    assert len(stored(config).history) == 1
    assert bool(logs["b"][1]) == (VERSIONS[revision] == "0.2.0")

    async with serving(config) as address:
        moved = [f"coordinator.address={address}"]
        await asyncio.gather(*(work(settings_of(WorkerConfig, Path(f"{s}.toml"), overrides=moved)) for s in sites))

    assert entries_of(config)[: len(before)] == before
    assert stored(config).manifest_digest == digest
    assert [len(record.contributions) for record in stored(config).history] == [len(sites)] * 3
    for site in sites:
        for then, now in zip(logs[site], logs_of(site), strict=True):
            assert now[: len(then)] == then
            assert (len(now) > len(then)) == bool(then)
