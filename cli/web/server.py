"""The HTTP server process behind `raflora web`. It keeps its imports few to use little memory.

Usage: `python -P -m raflora.cli.web.server SETTINGS`, where SETTINGS is a `Settings` object as JSON. The settings
contain no secrets.
"""

import asyncio
import gzip
import json
import os
import re
import secrets
import signal
import socket
import ssl
import sys
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

from raflora.cli.web.access_check import AccessCheck, BrowserRequest, Verdict, host_of
from raflora.cli.web.adapters import ExportCache, ExportFailed
from raflora.cli.web.follower import CoordinatorEndpoint, Follower
from raflora.cli.web.responses import ResponseCache
from raflora.cli.web.state import DashboardState
from raflora.common.system.file_stamp import file_stamp_of

MAX_BROWSERS = 200  # concurrent requests; further connections are closed, and the browser retries
IDLE_TIMEOUT_SECONDS = 20.0  # the socket timeout for an idle browser
_SENT_BYTES = 1 << 18
_REFUSALS = {
    Verdict.WRONG_NAME: (
        HTTPStatus.MISDIRECTED_REQUEST,
        "Unknown host name. Start `raflora web` with --url set to the URL that you entered.",
    ),
    Verdict.STRANGER: (HTTPStatus.FORBIDDEN, "Cross-origin requests are not allowed."),
    Verdict.LOG_IN: (
        HTTPStatus.UNAUTHORIZED,
        "Login required. Open the URL that `raflora web` printed at startup, which includes the login token.",
    ),
}
# Allow only same-origin resources, never evaluate strings as code, and forbid framing.
_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-cache",
}
_GZIP_CODINGS = ("gzip", "x-gzip")
_WEIGHT = re.compile(r"\s*q\s*=\s*(0(?:\.\d*)?|1(?:\.0*)?)\s*")


@dataclass(frozen=True)
class Settings:
    """The server's settings, derived from the flags of `raflora web`."""

    host: str
    port: int  # 0 picks a free port
    url: str  # the URL that browsers use; if empty, it is built from host and port
    needs_login: bool
    certificate: str  # a PEM file, as is `key`; empty for plain HTTP
    key: str
    coordinator: str
    files: list[str | None] | None  # the Tls files for the connection to the coordinator; None for no TLS


class DashboardServer(ThreadingHTTPServer):
    """An HTTP server with one thread per request. Connections are short, so a hundred browsers need few threads."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, settings: Settings, board: DashboardState, adapters: ExportCache) -> None:
        """Start listening. Raises OSError if the address cannot be bound."""
        self.address_family = socket.AF_INET6 if ":" in settings.host else socket.AF_INET
        super().__init__((settings.host, settings.port), _Handler)
        self.board = board
        self.adapters = adapters
        self.answers = ResponseCache(board)
        scheme = "https" if settings.certificate else "http"
        host = f"[{settings.host}]" if ":" in settings.host else settings.host
        self.url = settings.url.rstrip("/") or f"{scheme}://{host}:{self.server_address[1]}"
        token = secrets.token_urlsafe(24) if settings.needs_login else ""
        self.doors = AccessCheck(frozenset({host_of(self.url)}), token)
        self._slots = threading.BoundedSemaphore(MAX_BROWSERS)
        self._tls = (
            _ReloadingTlsContext(Path(settings.certificate), settings.key or None) if settings.certificate else None
        )

    @property
    def is_secure(self) -> bool:
        """Whether browsers use TLS, either to this server or to a reverse proxy in front of it."""
        return self.url.startswith("https:")

    def process_request(self, request: Any, client_address: Any) -> None:
        """Start a thread for the request, or close the connection if all slots are in use."""
        if self._slots.acquire(blocking=False):
            super().process_request(request, client_address)
        else:
            self.shutdown_request(request)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        """Handle a request in its thread, including the TLS handshake, so that a slow browser blocks no others."""
        try:
            request.settimeout(IDLE_TIMEOUT_SECONDS)
            if self._tls is not None:
                request = self._tls.newest().wrap_socket(request, server_side=True)
            super().process_request_thread(request, client_address)
        except OSError:
            self.shutdown_request(request)  # the browser disconnected or does not trust the certificate
        finally:
            self._slots.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Report an error, unless the browser merely disconnected."""
        if not isinstance(sys.exc_info()[1], OSError):
            super().handle_error(request, client_address)


class _ReloadingTlsContext:
    """The server's TLS context, reloaded when the certificate file changes."""

    def __init__(self, certificate: Path, key: str | None) -> None:
        self._certificate = certificate
        self._key = key
        self._context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        self._mark = file_stamp_of(certificate)
        self._context.load_cert_chain(certificate, key)

    def newest(self) -> ssl.SSLContext:
        """Return the context for a new connection. Keep the previous one while the new files fail to load."""
        if (mark := file_stamp_of(self._certificate)) != self._mark:
            context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
            with suppress(OSError):
                context.load_cert_chain(self._certificate, self._key)
                self._context = context
                self._mark = mark
        return self._context


class _Handler(BaseHTTPRequestHandler):
    server: DashboardServer
    server_version = "raflora"
    sys_version = ""
    timeout = IDLE_TIMEOUT_SECONDS

    def do_GET(self) -> None:
        path, _, query_string = self.path.partition("?")
        query = dict(parse_qsl(query_string))
        header = self.headers.get
        is_foreign = header("Sec-Fetch-Site") == "cross-site" and header("Sec-Fetch-Mode") != "navigate"
        fields = header("Host", ""), header("Origin", ""), header("Cookie", ""), query.get("token", "")
        request = BrowserRequest(*fields, is_foreign=is_foreign)
        access = self.server.doors
        match access.admit(request):
            case Verdict.COME_IN if path == "/api/adapter":
                self._make_adapter(best=query.get("best") == "1")
            case Verdict.COME_IN if path == "/adapter.zip":
                self._send_adapter(query.get("digest", ""))
            case Verdict.COME_IN:
                self._send_cached(path, query)
            case Verdict.TAKE_THE_COOKIE:
                secure = "; Secure" if self.server.is_secure else ""
                cookie = f"{access.cookie}={access.token}; Path=/; HttpOnly; SameSite=Lax{secure}"
                self._send(HTTPStatus.SEE_OTHER, b"", {"Set-Cookie": cookie, "Location": "/"})
            case refused:
                status, message = _REFUSALS[refused]
                self._send_text(status, message)

    do_HEAD = do_GET

    def _send_cached(self, path: str, query: dict[str, str]) -> None:
        edition = self.server.answers.edition(path)
        if not edition:
            return self._send_text(HTTPStatus.NOT_FOUND, "Not found.")
        # The age of the last status goes in a header because it grows while the body stays the same.
        headers = {"Age": str(int(time.monotonic() - self.server.board.heard_at)), "Vary": "Accept-Encoding"}
        use_gzip = wants_gzip(",".join(self.headers.get_all("Accept-Encoding", [])))
        suffix = "" if use_gzip else "-plain"  # each encoding needs its own ETag
        if self.headers.get("If-None-Match") == f'"{edition}{suffix}"':
            return self._send(HTTPStatus.NOT_MODIFIED, b"", headers)
        response = self.server.answers.answer(path, query)
        headers |= {"Content-Type": response.content_type, "ETag": f'"{response.edition}{suffix}"'}
        if use_gzip:
            return self._send(HTTPStatus.OK, response.body, headers | {"Content-Encoding": "gzip"})
        self._send(HTTPStatus.OK, gzip.decompress(response.body), headers)

    def _make_adapter(self, *, best: bool) -> None:
        status = self.server.board.status
        digest = "" if status is None else status.best.digest if best else status.adapter_digest
        if status is None or not digest or not status.last_round.round:
            return self._send_text(HTTPStatus.NOT_FOUND, "No adapter is published yet.")
        try:
            is_evaluated = digest != status.last_round.adapter_digest or bool(status.last_round.evaluations)
            export = self.server.adapters.export(digest, status.federation, best=best, is_evaluated=is_evaluated)
        except ExportFailed as error:
            return self._send_text(HTTPStatus.SERVICE_UNAVAILABLE, str(error))
        body = {key: export.report[key] for key in ("round", "rank", "base_model", "warnings", "privacy")}
        body |= {"digest": export.digest, "name": export.name, "size": export.report["size_bytes"], "load": export.load}
        self._send(HTTPStatus.OK, json.dumps(body).encode(), {"Content-Type": "application/json"})

    def _send_adapter(self, digest: str) -> None:
        export = self.server.adapters.kept(digest)
        if export is None:
            return self._send_text(HTTPStatus.NOT_FOUND, "This download is no longer available. Reload the page.")
        headers = {"Content-Type": "application/zip", "Content-Disposition": f'attachment; filename="{export.name}"'}
        if self.command == "HEAD":  # which must not cause an export
            return self._send(HTTPStatus.OK, b"", headers)
        try:
            with self.server.adapters.download(export) as file:
                self._send(HTTPStatus.OK, b"", headers | {"Content-Length": str(file.seek(0, os.SEEK_END))})
                file.seek(0)
                while part := file.read(_SENT_BYTES):
                    self.wfile.write(part)
        except ExportFailed as error:
            self._send_text(HTTPStatus.SERVICE_UNAVAILABLE, str(error))

    def _send_text(self, status: HTTPStatus, message: str) -> None:
        self._send(status, f"{message}\n".encode(), {"Content-Type": "text/plain; charset=utf-8"})

    def _send(self, status: HTTPStatus, body: bytes, headers: dict[str, str]) -> None:
        self.send_response(status)
        is_unknown = status is HTTPStatus.NOT_MODIFIED or (self.command == "HEAD" and not body)
        length = {} if is_unknown else {"Content-Length": str(len(body))}
        for name, value in (length | headers).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def end_headers(self) -> None:
        for name, value in _HEADERS.items():
            self.send_header(name, value)
        super().end_headers()

    def log_message(self, format: str, *args: Any) -> None:
        """Disable the access log, which would record every poll of every browser."""


def wants_gzip(accepted: str) -> bool:
    """Return whether an Accept-Encoding header prefers gzip (RFC 9110, section 12.5.3).

    A client that sends no such header may be a script that cannot decompress, so it gets an uncompressed response.
    """
    weights: dict[str, float] = {}
    for entry in accepted.lower().split(","):
        coding, has_weight, weight = entry.partition(";")
        found = _WEIGHT.fullmatch(weight)
        weights[coding.strip()] = float(found[1]) if found else float(not has_weight)  # a malformed weight counts as 0
    gzip_weight = max((weights[coding] for coding in _GZIP_CODINGS if coding in weights), default=weights.get("*", 0.0))
    return gzip_weight > 0 and gzip_weight >= weights.get("identity", 0.0)


async def serve(settings: Settings) -> None:
    """Serve the dashboard until SIGTERM or SIGINT. Raises OSError if the address cannot be bound."""
    board = DashboardState()
    source = CoordinatorEndpoint.of(settings.coordinator, settings.files)
    adapters = ExportCache(source)
    following = asyncio.create_task(Follower(source, board).follow())
    for kind in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(kind, following.cancel)
    try:
        with DashboardServer(settings, board, adapters) as server:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            login = f"/?token={server.doors.token}" if server.doors.token else "/"
            print(f"open {server.url}{login}", flush=True)
            with suppress(asyncio.CancelledError):
                await following
            server.shutdown()
    finally:
        adapters.close()


def main() -> int:
    """Run the server with the settings from the command line, and return the exit code."""
    settings = Settings(**json.loads(sys.argv[1]))
    try:
        asyncio.run(serve(settings))
    except OSError as error:
        print(f"cannot listen on {settings.host}:{settings.port}: {error.strerror or error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
