"""The action log has one entry for every export, shows every download, and counts nothing else as an export."""

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urljoin
from urllib.request import Request, urlopen

import pytest
from coordinators import clients_of, config_of, observing, serving
from web_page import web

from raflora.cli.main import main
from raflora.coordinator.actions import ACTIONS_FILE
from raflora.v1 import status_pb2 as pb

EXPORT = "export round 2 at rank 8"
CONTINUED = "continue the download of round 2 at rank 8 from byte {}"


@dataclass(frozen=True)
class Finished:
    address: str
    log: Path

    @property
    def actions(self) -> list[str]:
        return [json.loads(line)["action"] for line in self.log.read_text().splitlines()] if self.log.exists() else []

    async def fetch(self, **asked: Any) -> list[pb.FetchAdapterResponse]:
        async with observing(self.address) as observer:
            return [part async for part in observer.status.FetchAdapter(pb.FetchAdapterRequest(**asked), timeout=60)]


@pytest.fixture
async def finished(tmp_path: Path) -> AsyncIterator[Finished]:
    config = config_of(tmp_path)
    async with serving(config) as address:
        async with clients_of(address, {"ada": 2, "bob": 4, "cyd": 8}) as clients:
            await asyncio.gather(*(client.work() for client in clients))
        yield Finished(address, config.state_dir / ACTIONS_FILE)


async def test_three_exports_at_once_leave_three_entries(finished: Finished, tmp_path: Path) -> None:
    commands = (["export", str(tmp_path / name), "--coordinator", finished.address] for name in "abc")
    assert await asyncio.gather(*(asyncio.to_thread(main, command) for command in commands)) == [0, 0, 0]
    assert finished.actions == [EXPORT] * 3


async def test_no_request_gets_adapter_bytes_without_an_entry(finished: Finished) -> None:
    [only] = await finished.fetch(header_only=True)
    assert finished.actions == []
    for offset in (1, 0, 7):
        assert len(await finished.fetch(digest=only.header.digest, offset=offset)) > 1
    assert finished.actions == [EXPORT, CONTINUED.format(0), CONTINUED.format(7)]


async def test_the_two_calls_of_an_older_client_are_one_export(finished: Finished) -> None:
    for _ in range(2):
        first, *_ = await finished.fetch()
        await finished.fetch(digest=first.header.digest)
    assert finished.actions == [EXPORT, CONTINUED.format(0)] * 2


@pytest.mark.search
async def test_the_dashboard_exports_for_each_download_and_for_no_page(finished: Finished) -> None:
    with web(finished.address) as page:

        def read(path: str, method: str = "GET") -> bytes:
            request = Request(urljoin(page.url, path), headers={"Cookie": page.cookie}, method=method)  # noqa: S310
            with urlopen(request, timeout=60) as response:  # noqa: S310
                return bytes(response.read())

        await asyncio.to_thread(page.has_read)
        offer = json.loads(await asyncio.to_thread(read, "/api/adapter"))
        link = f"/adapter.zip?digest={offer['digest']}"
        await asyncio.to_thread(read, link, "HEAD")
        assert offer["privacy"]["facts"]
        assert finished.actions == []
        for _ in range(2):
            assert 0 < len(await asyncio.to_thread(read, link)) - offer["size"] < 20_000
    assert finished.actions == [EXPORT] * 2
