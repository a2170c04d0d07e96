"""`raflora web`: validates the flags, then replaces itself with the dashboard's small server process."""

import ctypes
import json
import os
import shlex
import socket
import ssl
import sys
from contextlib import suppress
from dataclasses import asdict, astuple, dataclass, replace
from pathlib import Path

from cyclopts import Parameter

from raflora.cli.support.connection import Connection
from raflora.cli.web.access_check import host_of
from raflora.cli.web.server import Settings
from raflora.common.auth.identity import Role
from raflora.common.auth.identity_folder import CERTIFICATE_FILE
from raflora.common.errors import ConfigError, RafloraError
from raflora.common.settings import environment_with
from raflora.common.text.timestamps import DAY_SECONDS
from raflora.common.transport.channel import is_loopback

CERTIFICATE_DAYS = 397.0  # the longest validity that browsers accept; restart the dashboard once a year
_LAST_PORT = 65535
_ANYWHERE = frozenset({"0.0.0.0", "::"})  # noqa: S104 - only compared with --listen, never a default

# glibc settings: use one arena for all threads, and release large blocks immediately.
_ALLOCATOR = {"MALLOC_ARENA_MAX": "1", "MALLOC_MMAP_THRESHOLD_": "65536", "MALLOC_TRIM_THRESHOLD_": "65536"}


@Parameter(name="*")
@dataclass(frozen=True)
class DashboardOptions:
    """The dashboard's address, certificate and login options."""

    listen: str = "127.0.0.1:7071"
    """HOST:PORT to listen on; port 0 picks a free port. A non-loopback address requires TLS."""
    url: str = ""
    """The URL that browsers use, as with a proxy or a DNS name: https://fl.example.org."""
    authority: Path | None = None
    """The folder created by `raflora init`. Its certificate authority (CA) issues the dashboard's certificate."""
    page_certificate: Path | None = None
    """A PEM file with your own certificate for the dashboard, including any intermediate certificates."""
    page_key: Path | None = None
    """A PEM file with the private key for --page-certificate."""
    login: bool = False
    """Require the printed login URL, which is the default."""
    plain_http: bool = False
    """Allow a non-loopback address without TLS. Use this only behind a TLS proxy or on a private network."""
    without_login: bool = False
    """Serve without the login, because a proxy in front of this loopback address authenticates."""


def web(*, page: DashboardOptions = DashboardOptions(), connection: Connection = Connection()) -> None:
    """Serve a live web dashboard for the federation.

    The dashboard shows everything that an observer may see, to whoever opens the printed URL. It runs until Ctrl-C
    and reconnects when the coordinator restarts. Stopping it does not affect the federation.
    See `raflora docs monitoring`.
    """
    settings = settings_for(page, connection)
    if page.authority is not None:
        settings = replace(settings, certificate=_issued_by(page.authority, host_of(settings.url)))
    sys.stdout.flush()
    # Replace this process, because the CLI uses more memory than the server needs.
    arguments = [sys.executable, "-P", "-m", "raflora.cli.web.server", json.dumps(asdict(settings))]
    os.execve(sys.executable, arguments, environment_with(**_ALLOCATOR))  # noqa: S606 - our own module


def settings_for(page: DashboardOptions, connection: Connection) -> Settings:
    """Build the server's settings. Raises ConfigError if the flags conflict or would expose the dashboard."""
    host, _, port = page.listen.rpartition(":")
    host = host.strip("[]")
    if not host or not (port.isascii() and port.isdigit()) or int(port) > _LAST_PORT:
        raise ConfigError(
            f"--listen {page.listen}: expected HOST:PORT with a port up to {_LAST_PORT}, as in 127.0.0.1:7071"
        )
    if page.url and not host_of(page.url):
        raise ConfigError(f"--url {page.url}: expected a URL such as https://fl.example.org")
    if (page.page_certificate is None) != (page.page_key is None):
        raise ConfigError("--page-certificate and --page-key must be used together; pass both or neither")
    has_tls = page.authority is not None or page.page_certificate is not None
    if has_tls + page.plain_http + (page.authority is not None and page.page_certificate is not None) > 1:
        raise ConfigError("--authority, --page-certificate and --plain-http are mutually exclusive")
    if page.page_certificate is not None and page.page_key is not None:
        _check_certificate(page.page_certificate, page.page_key)
    is_local = is_loopback(page.listen)
    if not is_local and not has_tls and not page.plain_http:
        raise ConfigError(
            f"--listen {page.listen}: a non-loopback address requires TLS; pass --authority FOLDER (created by "
            "`raflora init`), or --page-certificate and --page-key, or --plain-http if a reverse proxy handles TLS"
        )
    if page.without_login and (page.login or not is_local):
        raise ConfigError("--without-login needs a loopback --listen behind your own proxy, and excludes --login")
    tls = connection.tls
    identity = connection.shown_identity
    folder = str(identity.path.absolute()) if identity else ""
    return Settings(
        host=host,
        port=int(port),
        url=page.url or _url_of(host, int(port), has_tls=has_tls),
        needs_login=not page.without_login,
        certificate=str(page.page_certificate or ""),
        key=str(page.page_key or ""),
        coordinator=connection.address,
        files=None if tls is None else [str(path) if path else None for path in astuple(tls)],
        identity=folder,
        viewing_flags=_flags_of(connection, folder),
        operating_flags=_flags_of(connection, "OPERATOR_IDENTITY" if folder and _is_observer(Path(folder)) else folder),
    )


def _flags_of(connection: Connection, identity: str) -> str:
    """Return the flags with which a command in any folder of this machine reaches the same coordinator."""
    files = {"ca": connection.ca_file, "certificate": connection.certificate_file, "key": connection.key_file}
    given = {"--coordinator": connection.coordinator, "--identity": identity}
    given |= {f"--{kind}-file": str(path.absolute()) for kind, path in files.items() if path}
    words = [word for flag, value in given.items() if value for word in (flag, value)]
    return shlex.join(words + ["--insecure"] * connection.insecure)


def _is_observer(identity: Path) -> bool:
    from raflora.common.auth.certificates import read_certificate  # noqa: PLC0415 - loads cryptography

    with suppress(OSError, RafloraError):  # connecting reports the problem
        return read_certificate((identity / CERTIFICATE_FILE).read_bytes()).subject.role is Role.OBSERVER
    return False


def _check_certificate(certificate: Path, key: Path) -> None:
    try:
        ssl.create_default_context(ssl.Purpose.CLIENT_AUTH).load_cert_chain(certificate, key)
    except OSError as error:
        why = error.strerror or error
        raise ConfigError(f"--page-certificate {certificate} and --page-key {key} cannot be used: {why}") from None


def _url_of(host: str, port: int, *, has_tls: bool) -> str:
    """Return the URL for a wildcard address. Otherwise return "", and the server builds it from the bound port."""
    if host not in _ANYWHERE or not port:
        return ""
    return f"{'https' if has_tls else 'http'}://{socket.gethostname()}:{port}"


def _issued_by(folder: Path, host: str) -> str:
    """Issue a certificate and return its path. The server inherits it as an in-memory file, so no key reaches disk."""
    from raflora.cli.admin.authority import open_authority  # noqa: PLC0415 - loads cryptography and SQL, rarely needed here
    from raflora.coordinator.identity.server_certificates import IssuedCertificates  # noqa: PLC0415

    names = dict.fromkeys((host, socket.gethostname(), "localhost", "127.0.0.1"))
    pem = IssuedCertificates(
        open_authority(folder).issuer.authority, [n for n in names if n], CERTIFICATE_DAYS * DAY_SECONDS
    )()
    descriptor = ctypes.CDLL(None).memfd_create(b"page", 0)  # uv's and conda's Pythons lack os.memfd_create
    os.write(descriptor, (pem.certificate or b"") + (pem.key or b""))
    return f"/proc/self/fd/{descriptor}"
