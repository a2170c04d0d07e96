"""The HTTP server process behind `raflora web`. It keeps its imports few to use little memory.

Usage: `python -P -m raflora.cli.web.server SETTINGS`, where SETTINGS is a `Settings` object as JSON. The settings
contain no secrets.
"""

import asyncio
import json
import secrets
import signal
import socket
import ssl
import sys
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any

import uvicorn
from uvicorn.protocols.http.h11_impl import H11Protocol

from raflora.cli.web.adapters import ExportCache
from raflora.cli.web.commands import CommandFlags
from raflora.cli.web.follower import CoordinatorEndpoint, DashboardState, Follower
from raflora.cli.web.responses import Dashboard
from raflora.common.system.file_stamp import file_stamp_of
from raflora.common.transport.channel import Tls

MAX_BROWSERS = 200  # concurrent connections; further ones get the status 503
MAX_REQUEST_BYTES = 64 << 10
IDLE_TIMEOUT_SECONDS = 20.0  # for a browser to send its request, and to take the next part of the response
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
    "Connection": "close",
}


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
    files: list[str | None] | None  # the fields of the Tls for the connection to the coordinator; None for no TLS
    identity: str  # the folder of those files, or empty
    viewing_flags: str  # see CommandFlags
    operating_flags: str


class _Connection(H11Protocol):
    """A connection that ends if no request arrives in time. uvicorn limits only the wait for a second request."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self.loop.call_later(IDLE_TIMEOUT_SECONDS, self._close_if_unused)

    def _close_if_unused(self) -> None:
        if not self.cycle:
            self.transport.close()


async def serve(settings: Settings) -> None:
    """Serve the dashboard until SIGTERM or SIGINT. Raises OSError if the address cannot be bound."""
    family, host = (socket.AF_INET6, f"[{settings.host}]") if ":" in settings.host else (socket.AF_INET, settings.host)
    listener = socket.create_server((settings.host, settings.port), family=family, dualstack_ipv6=settings.host == "::")
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, round(1000 * IDLE_TIMEOUT_SECONDS))
    scheme = "https" if settings.certificate else "http"
    url = settings.url.rstrip("/") or f"{scheme}://{host}:{listener.getsockname()[1]}"
    token = secrets.token_urlsafe(24) if settings.needs_login else ""
    board = DashboardState()
    tls = None if settings.files is None else Tls(*(Path(file) if file else None for file in settings.files))
    source = CoordinatorEndpoint(settings.coordinator, tls, settings.identity)
    flags = CommandFlags(settings.viewing_flags, settings.operating_flags)
    with closing(ExportCache(source)) as adapters:
        config = uvicorn.Config(
            Dashboard(board, adapters, flags, url=url, token=token).application,
            http=_Connection,
            ws="none",
            headers=list(_HEADERS.items()),
            server_header=False,
            proxy_headers=False,
            log_level="error",
            limit_concurrency=MAX_BROWSERS,
            h11_max_incomplete_event_size=MAX_REQUEST_BYTES,
            timeout_graceful_shutdown=1,
            ssl_context_factory=(lambda *_: _reloading_tls(settings)) if settings.certificate else None,
        )
        server = uvicorn.Server(config)
        for kind in (signal.SIGTERM, signal.SIGINT):  # uvicorn raises the signal again when it has stopped
            signal.signal(kind, server.handle_exit)
        print(f"open {url}/{f'?token={token}' if token else ''}", flush=True)
        async with asyncio.TaskGroup() as group:
            following = group.create_task(Follower(source, board).follow())
            await server.serve([listener])
            following.cancel()


def _reloading_tls(settings: Settings) -> ssl.SSLContext:
    """Return a context that gives each connection the newest certificate that could be loaded."""

    @lru_cache(maxsize=1)
    def loaded(_stamp: object) -> ssl.SSLContext:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(settings.certificate, settings.key or None)
        return context

    newest = loaded(None)

    def choose(connection: Any, *_: object) -> None:
        nonlocal newest
        with suppress(OSError):
            newest = loaded(file_stamp_of(Path(settings.certificate)))
        connection.context = newest

    newest.sni_callback = choose
    return newest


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
