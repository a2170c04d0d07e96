"""The HTTP responses of `raflora web`, running against a real coordinator."""

import asyncio
import gzip
import io
import json
import socket
import ssl
import zipfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from http.client import HTTPConnection, HTTPResponse, HTTPSConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from canned_coordinator import Canned, serving
from coordinators import clients_of, config_of
from coordinators import serving as coordinating
from safetensors.numpy import load
from web_page import PageProcess, federation, web

from raflora.cli.admin.authority import open_authority
from raflora.cli.main import main
from raflora.cli.support.connection import Connection
from raflora.cli.web.adapters import ExportCache
from raflora.cli.web.follower import CoordinatorEndpoint
from raflora.cli.web.server import MAX_BROWSERS, MAX_REQUEST_BYTES
from raflora.cli.web.web import DashboardOptions, settings_for
from raflora.common.system.durable import write_durably
from raflora.coordinator.identity.server_certificates import IssuedCertificates

pytestmark = pytest.mark.search

SECONDS = 60.0


def get(
    page: PageProcess, path: str, *, tls: ssl.SSLContext | None = None, **headers: str
) -> tuple[HTTPResponse, bytes]:
    """Send a GET request. Return the response and its decompressed body."""
    where = urlsplit(page.url)
    made = (
        HTTPSConnection(where.netloc, timeout=SECONDS, context=tls)
        if tls
        else HTTPConnection(where.netloc, timeout=SECONDS)
    )
    headers = {"Cookie": page.cookie} | headers
    made.request("GET", path, headers={name.replace("_", "-"): value for name, value in headers.items()})
    answer = made.getresponse()
    body = answer.read()
    made.close()
    return answer, gzip.decompress(body) if answer.headers["Content-Encoding"] == "gzip" else body


def told(page: PageProcess, path: str) -> Any:
    answer, body = get(page, path)
    assert answer.status == 200, body
    return json.loads(body)


async def test_a_real_federation_is_shown_and_its_adapter_can_be_downloaded(tmp_path: Path) -> None:
    async with coordinating(config_of(tmp_path, rounds__evaluate_every=1)) as address:
        async with clients_of(address, {"ada": 2, "bob": 4, "cyd": 8}) as clients:
            for _ in range(4):  # two rounds, each trained and evaluated
                for client in clients:
                    await client.do(await client.fetch_task())
        with web(address) as page:
            await asyncio.to_thread(_look_at_two_rounds, page)
            await asyncio.to_thread(
                _ask_for_an_older_adapter, address, told(page, "/api/now")["glance"]["adapter_digest"]
            )


def _look_at_two_rounds(page: PageProcess) -> None:
    page.has_read()
    assert told(page, "/api/now")["glance"]["verdict"]["words"] == "Finished"
    assert [point["updates"] for point in told(page, "/api/rounds?after=0")] == [3, 3]
    assert [site["updates"] for site in told(page, "/api/sites")] == [2, 2, 2]
    assert [part["rank"] for part in told(page, "/api/round?number=2")] == [2, 4, 8]
    assert [part["round"] for part in told(page, "/api/site?id=bob")] == [1, 2]
    made = told(page, "/api/adapter")
    assert (made["name"], made["round"], made["rank"]) == ("digits-round-2.zip", 2, 8)
    assert any("PeftModel.from_pretrained(base, 'digits')" in line for line in made["load"])
    assert get(page, "/adapter.zip?digest=another")[0].status == 404
    answer, content = get(page, f"/adapter.zip?digest={made['digest']}")
    assert answer.headers["Content-Disposition"] == 'attachment; filename="digits-round-2.zip"'
    with zipfile.ZipFile(io.BytesIO(content)) as files:
        weights = load(files.read("digits/adapter_model.safetensors"))
    assert {tensor.shape[0] for name, tensor in weights.items() if name.endswith("lora_A.weight")} == {8}


def _ask_for_an_older_adapter(address: str, newest: str) -> None:
    """Request an outdated digest, as happens if an adapter is published just before the export begins."""
    adapters = ExportCache(CoordinatorEndpoint(address, None))
    made = adapters.export("0" * 64, "digits", best=False)
    assert made.digest == newest
    assert adapters.kept(newest) is made
    assert adapters.kept("0" * 64) is None
    adapters.close()


def test_a_hundred_browsers_cost_the_coordinator_no_more_than_one() -> None:
    canned = federation(sites=20, rounds=30)
    with serving(canned) as address, web(address) as page:
        page.has_read()
        asked = len(canned.asked)
        paths = ["/", "/main.js", "/api/now", "/api/rounds?after=0", "/api/sites", "/api/round?number=7"]
        with ThreadPoolExecutor(100) as browsers:
            answers = list(browsers.map(lambda place: get(page, paths[place % len(paths)])[0].status, range(600)))
        assert set(answers) == {200}
        assert len(canned.asked) == asked


def test_responses_are_compressed_and_cached_ones_are_not_sent_again() -> None:
    with serving(federation(sites=2, rounds=1)) as address, web(address) as page:
        page.has_read()
        for path in ("/", "/api/now"):
            packed, body = get(page, path, Accept_Encoding="gzip, deflate, br")
            plain, same = get(page, path, Accept_Encoding="identity")
            assert [answer.headers["Content-Encoding"] for answer in (packed, plain)] == ["gzip", None]
            assert int(plain.headers["Content-Length"]) == len(same) > int(packed.headers["Content-Length"])
            assert (body, packed.headers["ETag"] == plain.headers["ETag"]) == (same, False)
        first, _ = get(page, "/api/now")
        again, body = get(page, "/api/now", If_None_Match=first.headers["ETag"])
        assert (again.status, body) == (304, b"")
        assert int(again.headers["Age"]) >= 0


def test_the_dashboard_blocks_external_content_and_cross_origin_reads() -> None:
    with serving(Canned()) as address, web(address) as page:
        answer, _ = get(page, "/")
        policy = answer.headers["Content-Security-Policy"]
        assert "default-src 'none'" in policy
        assert "unsafe" not in policy
        assert "http" not in policy
        assert get(page, "/", Host="evil.example")[0].status == 421
        assert get(page, "/api/now", Origin="https://evil.example")[0].status == 403
        assert get(page, "/api/adapter", Sec_Fetch_Site="cross-site", Sec_Fetch_Mode="no-cors")[0].status == 403
        assert get(page, "/../web.py")[0].status == 404
        assert get(page, "/%2e%2e/web.py")[0].status == 404


def test_only_the_printed_url_opens_the_dashboard() -> None:
    with serving(Canned()) as address, web(address) as page:
        assert {get(page, path, Cookie="")[0].status for path in ("/", "/api/adapter", "/adapter.zip")} == {401}
        refused, why = get(page, "/api/now", Cookie="")
        assert refused.status == 401
        assert b"`raflora web` printed" in why
        login = urlsplit(page.url)
        taken, _ = get(page, f"{login.path}?{login.query}")
        assert (taken.status, taken.headers["Location"]) == (303, "/")
        cookie = taken.headers["Set-Cookie"]
        assert "HttpOnly; SameSite=Lax" in cookie
        assert get(page, "/api/now", Cookie=cookie.partition(";")[0])[0].status == 200


@pytest.mark.parametrize(
    ("flags", "needs_login"),
    [
        ({"url": "https://fl.example.org"}, True),
        ({"url": "http://10.0.0.7:8080"}, True),
        ({"url": "http://localhost:9000"}, True),
        ({"url": "https://fl.example.org", "without_login": True}, False),
    ],
)
def test_the_dashboard_needs_the_login_unless_it_is_turned_off_by_name(flags, needs_login) -> None:
    assert settings_for(DashboardOptions(**flags), Connection()).needs_login is needs_login


def test_a_proxy_needs_the_login_unless_it_authenticates() -> None:
    with serving(Canned()) as address, web(address) as page:
        assert get(page, "/api/adapter", Cookie="", X_Forwarded_For="203.0.113.7")[0].status == 401
    with serving(Canned()) as address, web(address, "--without-login") as page:
        assert get(page, "/", Cookie="", X_Forwarded_For="203.0.113.7")[0].status == 200


def test_the_dashboard_serves_a_certificate_from_the_federation_s_ca(tmp_path: Path) -> None:
    assert main(["init", str(tmp_path / "fed"), "--name", "localhost"]) == 0
    trusted = ssl.create_default_context(cafile=tmp_path / "fed" / "authority" / "ca.pem")
    with serving(Canned()) as address, web(address, "--authority", str(tmp_path / "fed"), "--login") as page:
        assert page.url.startswith("https://127.0.0.1:")
        login = urlsplit(page.url)
        taken, _ = get(page, f"/?{login.query}", tls=trusted)
        assert taken.headers["Set-Cookie"].endswith("; Secure")
        with pytest.raises(ssl.SSLCertVerificationError):
            get(page, "/", tls=ssl.create_default_context())


@pytest.mark.parametrize(
    ("flags", "sentence"),
    [
        (["--listen", "0.0.0.0:7071"], "a non-loopback address requires TLS"),
        (["--listen", "0.0.0.0:7071", "--plain-http", "--without-login"], "needs a loopback --listen"),
        (["--listen", "7071"], "expected HOST:PORT"),
        (["--listen", "127.0.0.1:99999"], "a port up to 65535"),
        (["--listen", "127.0.0.1:²"], "expected HOST:PORT"),
        (["--url", "fl.example.org"], "expected a URL such as"),
        (["--page-certificate", "a.pem"], "must be used together"),
        (["--page-certificate", "a.pem", "--page-key", "b.pem"], "cannot be used: No such file"),
        (["--plain-http", "--authority", "fed"], "are mutually exclusive"),
    ],
)
def test_unsafe_or_contradictory_flags_are_refused(
    flags: list[str], sentence: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["web", *flags]) == 2
    assert sentence in capsys.readouterr().err


def test_a_renewed_certificate_is_served_and_a_broken_one_is_not(tmp_path: Path) -> None:
    file = tmp_path / "page.pem"

    def issue(name: str) -> ssl.SSLContext:
        assert main(["init", str(tmp_path / name), "--name", "localhost"]) == 0
        authority = open_authority(tmp_path / name / "authority").issuer.authority
        pem = IssuedCertificates(authority, ["127.0.0.1"], 86_400)()
        write_durably(file, pem.certificate + pem.key)
        return ssl.create_default_context(cafile=tmp_path / name / "authority" / "ca.pem")

    first = issue("first")
    with serving(Canned()) as address, web(address, f"--page-certificate={file}", f"--page-key={file}") as page:
        assert get(page, "/", tls=first)[0].status == 200
        second = issue("second")
        assert get(page, "/", tls=second)[0].status == 200
        write_durably(file, b"half a certificate")
        assert get(page, "/", tls=second)[0].status == 200


def test_oversized_requests_and_too_many_connections_are_refused() -> None:
    with serving(Canned()) as address, web(address) as page, ExitStack() as held:
        where = urlsplit(page.url)
        connect = partial(socket.create_connection, (where.hostname, where.port), SECONDS)
        with connect() as large:
            large.sendall(b"GET /".ljust(MAX_REQUEST_BYTES + 1, b"a"))
            assert large.recv(100).startswith(b"HTTP/1.1 400")
        idle = [held.enter_context(connect()) for _ in range(MAX_BROWSERS)]
        assert get(page, "/")[0].status == 503
        assert {each.recv(1) for each in idle} == {b""}, "the server ends connections that send nothing"
        assert get(page, "/")[0].status == 200
