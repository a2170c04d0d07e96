"""The dashboard behind a load balancer and oauth2-proxy, with the shipped configurations and curl as the browser."""

import json
import subprocess
import sys
import threading
import time
from base64 import urlsafe_b64encode
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, urlencode

import pytest
from canned_coordinator import Canned, serving
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from proxies import (
    SECONDS,
    certificate_for,
    clear_proxy_variables,
    example,
    free_port,
    listening,
    load_balancer,
    program,
)

pytestmark = pytest.mark.nightly

URL = "https://dashboard.test"


def encoded(content: bytes) -> str:
    return urlsafe_b64encode(content).decode().rstrip("=")


class Provider(ThreadingHTTPServer):
    """An OpenID Connect provider that logs in `user` without asking."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.key = rsa.generate_private_key(65537, 2048)
        self.user: dict[str, object] = {}
        self.nonce = ""

    def document(self, path: str) -> dict[str, object]:
        if path == "/keys":
            modulus = self.key.public_key().public_numbers().n.to_bytes(256)
            return {"keys": [{"kty": "RSA", "alg": "RS256", "n": encoded(modulus), "e": "AQAB"}]}
        if path == "/token":
            claims = {"iss": self.url, "aud": "raflora", "sub": "1", "exp": int(time.time()) + 3600, **self.user}
            parts = ({"alg": "RS256"}, {**claims, "nonce": self.nonce})
            signed = ".".join(encoded(json.dumps(part).encode()) for part in parts)
            signature = encoded(self.key.sign(signed.encode(), padding.PKCS1v15(), hashes.SHA256()))
            return {
                "access_token": "-",
                "token_type": "Bearer",
                "expires_in": 3600,
                "id_token": f"{signed}.{signature}",
            }
        paths = {"issuer": "", "authorization_endpoint": "/login", "token_endpoint": "/token", "jwks_uri": "/keys"}
        return {name: self.url + each for name, each in paths.items()}


class _Handler(BaseHTTPRequestHandler):
    server: Provider

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length") or 0))
        path, _, query = self.path.partition("?")
        body = json.dumps(self.server.document(path)).encode()
        self.send_response(302 if path == "/login" else 200)
        if path == "/login":
            asked = dict(parse_qsl(query))
            self.server.nonce = asked.get("nonce", "")
            self.send_header("Location", f"{asked['redirect_uri']}?{urlencode({'code': '1', 'state': asked['state']})}")
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET


@contextmanager
def providing() -> Iterator[Provider]:
    with Provider() as provider:
        threading.Thread(target=provider.serve_forever, daemon=True).start()
        try:
            yield provider
        finally:
            provider.shutdown()


@pytest.mark.parametrize("balancer", ["haproxy", "nginx"])
def test_only_members_of_the_group_see_the_dashboard(
    balancer: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    curl = program("curl")
    oauth2_proxy = program("oauth2-proxy")
    clear_proxy_variables(monkeypatch)
    monkeypatch.setenv("OAUTH2_PROXY_COOKIE_SECRET", "0123456789abcdef" * 2)
    certificate_for("dashboard.test", tmp_path / "certificate.pem", tmp_path / "key.pem")
    (tmp_path / "client-secret").write_text("secret")
    public = free_port()
    inner = free_port()
    page = free_port()

    def browse(user: str, path: str, *flags: str) -> tuple[int, str]:
        command = [curl, "-q", "-sS", "--cacert", tmp_path / "certificate.pem", "-w", "%{http_code}", *flags]
        command += [
            "--connect-to",
            f"dashboard.test:443:127.0.0.1:{public}",
            "-b",
            tmp_path / user,
            "-c",
            tmp_path / user,
        ]
        output = subprocess.run([*command, URL + path], capture_output=True, text=True, check=True, timeout=SECONDS)
        return int(output.stdout[-3:]), output.stdout[:-3]

    with ExitStack() as stack:
        provider = stack.enter_context(providing())
        coordinator = stack.enter_context(serving(Canned()))
        changes = {
            "https://login.example.org": provider.url,
            "https://dashboard.example.org": URL,
            "/etc/raflora/sso": tmp_path,
            "127.0.0.1:4443": f"127.0.0.1:{inner}",
            "127.0.0.1:7071": f"127.0.0.1:{page}",
        }
        (settings := tmp_path / "oauth2-proxy.cfg").write_text(example("oauth2-proxy.cfg", changes))
        web = [sys.executable, "-m", "raflora", "web", "--coordinator", coordinator, "--listen", f"127.0.0.1:{page}"]
        stack.enter_context(listening([*web, "--url", URL, "--without-login"], page, tmp_path / "web.log"))
        stack.enter_context(listening([oauth2_proxy, "--config", settings], inner, tmp_path / "sso.log"))
        stack.enter_context(
            load_balancer(balancer, tmp_path, public, coordinator=coordinator, dashboard=f"127.0.0.1:{inner}")
        )

        for path in ("/", "/api/adapter", "/adapter.zip"):
            status, body = browse("nobody", path)
            assert (status, f"{provider.url}/login" in body) == (302, True)

        for email, group in (("bob@example.org", "others"), ("cem@example.com", "raflora-observers")):
            provider.user = {"email": email, "groups": [group]}
            assert browse(email, "/", "--location")[0] == 403

        provider.user = {"email": "ada@example.org", "groups": ["raflora-observers"]}
        status, body = browse("ada", "/", "--location")
        assert (status, "main.js" in body) == (200, True)
        assert browse("ada", "/main.js", "-H", f"Origin: {URL}")[0] == 200, "the cookie suffices"
