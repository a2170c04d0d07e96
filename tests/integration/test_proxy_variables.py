"""Proxy environment variables: loopback connections bypass the proxy, and other connection errors name it."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import pytest
from coordinators import serving
from faults.workers import tiny_federation

from raflora.cli.diagnosis.network import Target, check_connection
from raflora.cli.main import main
from raflora.common.transport.channel import proxy_for

VARIABLES = ("grpc_proxy", "https_proxy", "http_proxy", "no_grpc_proxy", "no_proxy")


@dataclass
class Proxy:
    """An HTTP proxy that records and rejects every request."""

    url: str = ""
    asked: list[str] = field(default_factory=list)

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.asked.append((await reader.readline()).decode().strip())
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n")
        await writer.drain()
        writer.close()


@pytest.fixture
async def proxy(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Proxy]:
    made = Proxy()
    async with await asyncio.start_server(made.answer, "127.0.0.1", 0) as server:
        made.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        for name in VARIABLES:
            monkeypatch.delenv(name, raising=False)
        for name in ("http_proxy", "https_proxy"):
            monkeypatch.setenv(name, made.url)
        yield made


async def test_loopback_connections_bypass_the_proxy(
    proxy: Proxy, tmp_path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with serving(tiny_federation(tmp_path)) as address:
        port = address.rpartition(":")[2]
        for same in (address, f"localhost:{port}"):
            assert await asyncio.to_thread(main, ["health", "--coordinator", same]) == 0
    assert proxy.asked == []


async def test_a_proxy_that_rejects_the_connection_is_named_with_a_workaround(proxy: Proxy) -> None:
    checks = [check async for check in check_connection(Target("coordinator.example:7070", None, 10.0))]
    assert proxy.asked[0].startswith("CONNECT coordinator.example:7070 ")
    assert "in https_proxy" in checks[0].found
    assert "cannot be reached through the proxy in https_proxy" in checks[-1].found
    assert "no_proxy=coordinator.example bypasses it" in checks[-1].found


async def test_the_proxy_is_skipped_whenever_grpc_skips_it(proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    assert proxy_for("coordinator.example:7070") == "https_proxy"
    monkeypatch.setenv("no_proxy", "localhost,.example")
    assert proxy_for("coordinator.example:7070") == ""
    checks = [check async for check in check_connection(Target("unix:/nowhere", None, 1.0))]
    assert not any("proxy" in check.found for check in checks)
    assert proxy.asked == []


@pytest.mark.parametrize(
    ("environ", "expected"),
    [
        ({}, ""),
        ({"HTTP_PROXY": "http://p:1"}, ""),  # gRPC reads only the lowercase names
        ({"http_proxy": "http://p:1"}, "http_proxy"),
        ({"http_proxy": "http://p:1", "https_proxy": ""}, ""),
        ({"http_proxy": "http://p:1", "grpc_proxy": "https://p:1"}, ""),
        ({"http_proxy": "http://p:1", "no_proxy": "10.0.0.0/8"}, ""),
        ({"http_proxy": "http://p:1", "no_proxy": "10.0.0.0/8", "no_grpc_proxy": "a.org"}, "http_proxy"),
        ({"http_proxy": "http://p:1", "no_proxy": "*"}, "http_proxy"),
        ({"http_proxy": "http://p:1", "no_proxy": "192.168.0.0/16, 10.1.2.3"}, ""),
    ],
)
def test_proxy_for_names_the_variable_that_grpc_uses(
    environ: dict[str, str], expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)
    for name, text in environ.items():
        monkeypatch.setenv(name, text)
    assert proxy_for("10.1.2.3:7070") == expected
