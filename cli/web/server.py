"""The process behind `raflora web`: follows the coordinator and answers browsers. Small, so it loads little.

python -P -m raflora.cli.web.server SETTINGS, where SETTINGS are those of `Settings` as JSON; no secret stands in them.
"""

import asyncio
import gzip
import json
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

from raflora.cli.web.access_check import AccessCheck, Asking, Verdict, host_of
from raflora.cli.web.adapters import Adapters, NotExported
from raflora.cli.web.answers import Answers
from raflora.cli.web.board import Board
from raflora.cli.web.follower import Follower, Source
from raflora.common.system.file_stamp import mark_of

MAX_BROWSERS = 200  # answered at one time; who comes beyond is asked to come again by a closed connection
PATIENCE_SECONDS = 20.0  # with a browser that says nothing
_SENT_BYTES = 1 << 18
_REFUSALS = {
    Verdict.WRONG_NAME: (
        HTTPStatus.MISDIRECTED_REQUEST,
        "This page is not called so. Start `raflora web` with --url and the address that you typed.",
    ),
    Verdict.STRANGER: (HTTPStatus.FORBIDDEN, "Another site's page may not read this one."),
    Verdict.LOG_IN: (
        HTTPStatus.UNAUTHORIZED,
        "Open the address that `raflora web` printed when it started: the login is in it.",
    ),
}
# Everything comes from here, no text ever becomes a program, and nobody may frame the page.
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
_PACKED = ("gzip", "x-gzip")
_WEIGHT = re.compile(r"\s*q\s*=\s*(0(?:\.\d*)?|1(?:\.0*)?)\s*")


@dataclass(frozen=True)
class Settings:
    """What the verb found out from its flags."""

    host: str
    port: int  # 0: a free one
    url: str  # how browsers reach it; empty: by host and port
    needs_login: bool
    certificate: str  # PEM files; empty: plain HTTP
    key: str
    coordinator: str
    files: list[str | None] | None  # of the Tls that is shown to the coordinator; None: in the clear


class PageServer(ThreadingHTTPServer):
    """A thread for each request; connections are short, so a hundred browsers need few."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, settings: Settings, board: Board, adapters: Adapters) -> None:
        """Listens. Raises OSError."""
        self.address_family = socket.AF_INET6 if ":" in settings.host else socket.AF_INET
        super().__init__((settings.host, settings.port), _Handler)
        self.board, self.adapters, self.answers = board, adapters, Answers(board)
        scheme = "https" if settings.certificate else "http"
        host = f"[{settings.host}]" if ":" in settings.host else settings.host
        self.url = settings.url.rstrip("/") or f"{scheme}://{host}:{self.server_address[1]}"
        self.doors = AccessCheck(
            frozenset({host_of(self.url)}), secrets.token_urlsafe(24) if settings.needs_login else ""
        )
        self._places = threading.BoundedSemaphore(MAX_BROWSERS)
        self._tls = _Papers(Path(settings.certificate), settings.key or None) if settings.certificate else None

    @property
    def is_secure(self) -> bool:
        """Whether browsers speak TLS, with us or with a proxy before us."""
        return self.url.startswith("https:")

    def process_request(self, request: Any, client_address: Any) -> None:
        """As http.server does, while there is a place."""
        if self._places.acquire(blocking=False):
            super().process_request(request, client_address)
        else:
            self.shutdown_request(request)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        """In a thread: the handshake too, so that nobody waits for a browser that is slow with it."""
        try:
            request.settimeout(PATIENCE_SECONDS)
            if self._tls is not None:
                request = self._tls.newest().wrap_socket(request, server_side=True)
            super().process_request_thread(request, client_address)
        except OSError:
            self.shutdown_request(request)  # it went away, or does not trust our certificate
        finally:
            self._places.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """A browser that goes away is no error."""
        if not isinstance(sys.exc_info()[1], OSError):
            super().handle_error(request, client_address)


class _Papers:
    """The certificate that browsers see; read again when the file is another one."""

    def __init__(self, certificate: Path, key: str | None) -> None:
        self._certificate, self._key = certificate, key
        self._context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        self._mark = mark_of(certificate)
        self._context.load_cert_chain(certificate, key)

    def newest(self) -> ssl.SSLContext:
        """For the next browser; while the new files do not fit together the last good ones stay."""
        if (mark := mark_of(self._certificate)) != self._mark:
            context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
            with suppress(OSError):
                context.load_cert_chain(self._certificate, self._key)
                self._context, self._mark = context, mark
        return self._context


class _Handler(BaseHTTPRequestHandler):
    server: PageServer
    server_version, sys_version = "raflora", ""
    timeout = PATIENCE_SECONDS

    def do_GET(self) -> None:
        path, _, asked = self.path.partition("?")
        query = dict(parse_qsl(asked))
        header = self.headers.get
        is_foreign = header("Sec-Fetch-Site") == "cross-site" and header("Sec-Fetch-Mode") != "navigate"
        words = header("Host", ""), header("Origin", ""), header("Cookie", ""), query.get("token", "")
        asking = Asking(*words, is_foreign=is_foreign)
        doors = self.server.doors
        match doors.admit(asking):
            case Verdict.COME_IN if path == "/api/adapter":
                self._make_adapter(best=query.get("best") == "1")
            case Verdict.COME_IN if path == "/adapter.zip":
                self._send_adapter(query.get("digest", ""))
            case Verdict.COME_IN:
                self._send_answer(path, query)
            case Verdict.TAKE_THE_COOKIE:
                secure = "; Secure" if self.server.is_secure else ""
                cookie = f"{doors.cookie}={doors.token}; Path=/; HttpOnly; SameSite=Lax{secure}"
                self._send(HTTPStatus.SEE_OTHER, b"", {"Set-Cookie": cookie, "Location": "/"})
            case refused:
                status, sentence = _REFUSALS[refused]
                self._say(status, sentence)

    do_HEAD = do_GET

    def _send_answer(self, path: str, query: dict[str, str]) -> None:
        edition = self.server.answers.edition(path)
        if not edition:
            return self._say(HTTPStatus.NOT_FOUND, "There is nothing here.")
        # How long ago the coordinator last spoke: that grows while the answer stays the same.
        headers = {"Age": str(int(time.monotonic() - self.server.board.heard_at)), "Vary": "Accept-Encoding"}
        is_packed = wants_gzip(",".join(self.headers.get_all("Accept-Encoding", [])))
        form = "" if is_packed else "-plain"  # other bytes, so another name
        if self.headers.get("If-None-Match") == f'"{edition}{form}"':
            return self._send(HTTPStatus.NOT_MODIFIED, b"", headers)
        answer = self.server.answers.answer(path, query)
        headers |= {"Content-Type": answer.content_type, "ETag": f'"{answer.edition}{form}"'}
        if is_packed:
            return self._send(HTTPStatus.OK, answer.body, headers | {"Content-Encoding": "gzip"})
        self._send(HTTPStatus.OK, gzip.decompress(answer.body), headers)

    def _make_adapter(self, *, best: bool) -> None:
        status = self.server.board.status
        digest = "" if status is None else status.best.digest if best else status.adapter_digest
        if status is None or not digest or not status.last_round.round:
            return self._say(HTTPStatus.NOT_FOUND, "No adapter is published yet.")
        try:
            made = self.server.adapters.export(digest, status.federation, best=best)
        except NotExported as error:
            return self._say(HTTPStatus.SERVICE_UNAVAILABLE, str(error))
        told = {key: made.report[key] for key in ("round", "rank", "base_model", "warnings")}
        told |= {"digest": made.digest, "name": made.name, "size": made.path.stat().st_size, "load": made.load}
        self._send(HTTPStatus.OK, json.dumps(told).encode(), {"Content-Type": "application/json"})

    def _send_adapter(self, digest: str) -> None:
        made = self.server.adapters.kept(digest)
        if made is None:
            return self._say(HTTPStatus.NOT_FOUND, "This adapter is no longer kept here; load the page again.")
        with made.path.open("rb") as file:
            headers = {
                "Content-Type": "application/zip",
                "Content-Disposition": f'attachment; filename="{made.name}"',
                "Content-Length": str(made.path.stat().st_size),
            }
            self._send(HTTPStatus.OK, b"", headers)
            while self.command != "HEAD" and (part := file.read(_SENT_BYTES)):
                self.wfile.write(part)

    def _say(self, status: HTTPStatus, sentence: str) -> None:
        self._send(status, f"{sentence}\n".encode(), {"Content-Type": "text/plain; charset=utf-8"})

    def _send(self, status: HTTPStatus, body: bytes, headers: dict[str, str]) -> None:
        self.send_response(status)
        length = {} if status is HTTPStatus.NOT_MODIFIED else {"Content-Length": str(len(body))}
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
        """Says nothing: the log would hold every look of everybody."""


async def serve(settings: Settings) -> None:
    """Until SIGTERM or SIGINT. Raises OSError if it cannot listen."""
    board, source = Board(), Source.of(settings.coordinator, settings.files)
    adapters = Adapters(source)
    following = asyncio.create_task(Follower(source, board).follow())
    for kind in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(kind, following.cancel)
    try:
        with PageServer(settings, board, adapters) as server:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            login = f"/?token={server.doors.token}" if server.doors.token else "/"
            print(f"open {server.url}{login}", flush=True)
            with suppress(asyncio.CancelledError):
                await following
            server.shutdown()
    finally:
        adapters.close()


def main() -> int:
    """The process."""
    settings = Settings(**json.loads(sys.argv[1]))
    try:
        asyncio.run(serve(settings))
    except OSError as error:
        print(f"{settings.host}:{settings.port} cannot be listened at: {error.strerror or error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())


def wants_gzip(accepted: str) -> bool:
    """Who says nothing may be a script that unpacks nothing, and gets the answer as it is."""
    weights: dict[str, float] = {}
    for entry in accepted.lower().split(","):
        coding, has_weight, weight = entry.partition(";")
        found = _WEIGHT.fullmatch(weight)
        weights[coding.strip()] = float(found[1]) if found else float(not has_weight)  # what cannot be read is no wish
    packed = max((weights[coding] for coding in _PACKED if coding in weights), default=weights.get("*", 0.0))
    return packed > 0 and packed >= weights.get("identity", 0.0)
