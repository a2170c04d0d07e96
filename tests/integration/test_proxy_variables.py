"""Proxy environment variables: loopback connections bypass the proxy, and other connection errors name it."""

import asyncio
import socket
from base64 import b64encode
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import pytest
from coordinators import serving
from faults.workers import tiny_federation
from proxies import clear_proxy_variables

from raflora.cli.diagnosis.network import Target, check_connection, steps
from raflora.cli.main import main
from raflora.common.transport.channel import proxy_for, proxy_of
from raflora.common.transport.reachability import ContactStep, ProbeResult


@dataclass
class Proxy:
    """An HTTP proxy that records and rejects every request."""

    url: str = ""
    response: bytes = b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n"
    asked: list[str] = field(default_factory=list)

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.asked.append((await reader.readline()).decode().strip())
        await reader.readuntil(b"\r\n\r\n")
        writer.write(self.response)
        await writer.drain()
        writer.close()


@pytest.fixture
async def proxy(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Proxy]:
    made = Proxy()
    async with await asyncio.start_server(made.answer, "127.0.0.1", 0) as server:
        made.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        clear_proxy_variables(monkeypatch)
        for name in ("http_proxy", "https_proxy", "HTTPS_PROXY"):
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
    checks = await check_connection(Target("coordinator.example:7070", None, 10.0))
    assert proxy.asked[0].startswith("CONNECT coordinator.example:7070 ")
    assert "(from https_proxy) forbids connections to coordinator.example:7070 (HTTP 403)" in checks[-1].found
    assert "if coordinator.example needs no proxy, add it to no_proxy" in checks[-1].advice


@pytest.mark.parametrize(
    ("response", "found"),
    [
        (b"HTTP/1.1 407 No\r\nProxy-Authenticate: Negotiate\r\nproxy-authenticate: NTLM\r\n\r\n", "Negotiate or NTLM"),
        (b"HTTP/1.1 407 No\r\nProxy-Authenticate: NTLM\r\nProxy-Authenticate: Basic\r\n\r\n", "requires a user name"),
        (b"HTTP/1.0 302 Found\r\n\r\n", "(HTTP 302)"),
        (b"SSH-2.0\r\n", "no HTTP answer"),
    ],
)
async def test_other_answers_of_a_proxy_are_explained(proxy: Proxy, response: bytes, found: str) -> None:
    proxy.response = response
    checks = await check_connection(Target("coordinator.example:443", None, 30.0))
    assert (checks[-1].name, checks[-1].verdict) == ("proxy", "failed")
    assert found in checks[-1].found


@pytest.mark.parametrize("url", ["socks5://ada:secret@p:1", "https://p:1", "http://ada:secret@p:port", "p:99999"])
async def test_doctor_warns_of_a_proxy_that_cannot_be_used(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    clear_proxy_variables(monkeypatch)
    monkeypatch.setenv("HTTPS_PROXY", url)
    first, _ = await check_connection(Target("without-a-port", None, 30.0))
    assert (first.verdict, first.found) == ("warning", "HTTPS_PROXY is ignored, because it is not an HTTP proxy")


def test_without_a_proxy_an_unknown_name_suggests_one(monkeypatch: pytest.MonkeyPatch) -> None:
    clear_proxy_variables(monkeypatch)
    *_, remote = steps(Target("coordinator.example:443", None, 1.0), ProbeResult(ContactStep.NAME, "unknown"))
    *_, local = steps(Target("localhost:443", None, 1.0), ProbeResult(ContactStep.TCP, "refused"))
    assert remote.advice.startswith("if this network requires a proxy, set HTTPS_PROXY=")
    assert "proxy" not in local.advice


def test_this_machine_is_never_reached_through_the_proxy(proxy: Proxy) -> None:
    for host in ("localhost", "127.0.0.2", "[::1]", "0.0.0.0", socket.gethostname()):  # noqa: S104
        assert proxy_for(f"{host}:7070") == "", host


@pytest.mark.parametrize("login", ["lab%5Cada:p%40ss%2F%23", "lab\\ada:p@ss/#"])
def test_a_login_is_decoded_and_never_shown(login: str, monkeypatch: pytest.MonkeyPatch) -> None:
    clear_proxy_variables(monkeypatch)
    monkeypatch.setenv("HTTPS_PROXY", f"http://{login}@[fd00::1]:3128/")
    found = proxy_of("coordinator.example:443")
    assert found.authorization == "Basic " + b64encode(b"lab\\ada:p@ss/#").decode()
    assert str(found) == "the proxy [fd00::1]:3128 (from HTTPS_PROXY)"
    assert "Basic" not in repr(found)


@pytest.mark.parametrize("entry", ["fl.example.org", "example.org", ".example.org", "*.example.org", ".FL.example.org"])
def test_no_proxy_takes_the_usual_forms(entry: str, proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NO_PROXY", f"localhost, {entry}, ")
    assert (proxy_for("fl.example.org:443"), proxy_for("fl.example.com:443")) == ("", "https_proxy")


async def test_the_proxy_is_skipped_whenever_grpc_skips_it(proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    assert proxy_for("coordinator.example:7070") == "https_proxy"
    monkeypatch.setenv("no_proxy", "localhost,.example")
    assert proxy_for("coordinator.example:7070") == ""
    checks = await check_connection(Target("unix:/nowhere", None, 1.0))
    assert not any("proxy" in check.found for check in checks)
    assert proxy.asked == []


@pytest.mark.parametrize(
    ("environ", "expected"),
    [
        ({}, ""),
        ({"HTTP_PROXY": "http://p:1"}, "HTTP_PROXY"),
        ({"HTTP_PROXY": "http://p:1", "HTTPS_PROXY": "p:1"}, "HTTPS_PROXY"),
        ({"HTTPS_PROXY": "http://p:1", "http_proxy": "http://p:2"}, "http_proxy"),
        ({"HTTPS_PROXY": "http://p:1", "grpc_proxy": ""}, ""),
        ({"HTTPS_PROXY": "http://p:1", "no_proxy": "a.org", "NO_PROXY": "10.1.2.3"}, ""),
        ({"http_proxy": "http://p:1"}, "http_proxy"),
        ({"http_proxy": "http://p:1", "https_proxy": ""}, ""),
        ({"http_proxy": "http://p:1", "grpc_proxy": "https://p:1"}, ""),
        ({"http_proxy": "http://p:1", "no_proxy": "10.0.0.0/8"}, ""),
        ({"http_proxy": "http://p:1", "no_proxy": "10.0.0.0/8", "no_grpc_proxy": "a.org"}, "http_proxy"),
        ({"http_proxy": "http://p:1", "no_proxy": "*"}, ""),
        ({"http_proxy": "http://p:1", "no_proxy": "192.168.0.0/16, 10.1.2.3"}, ""),
    ],
)
def test_proxy_for_names_the_variable_that_grpc_uses(
    environ: dict[str, str], expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    clear_proxy_variables(monkeypatch)
    for name, text in environ.items():
        monkeypatch.setenv(name, text)
    assert proxy_for("10.1.2.3:7070") == expected
