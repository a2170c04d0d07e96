"""`raflora web`: finds out how the page is to be served, and becomes the small process that serves it."""

import json
import os
import socket
import ssl
import sys
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from cyclopts import Parameter

from raflora.cli.support.connection import Connection
from raflora.cli.web.access_check import host_of
from raflora.cli.web.server import Settings
from raflora.common.errors import ConfigError
from raflora.common.settings import environment_with
from raflora.common.text.timestamps import DAY_SECONDS
from raflora.common.transport.channel import is_loopback

CERTIFICATE_DAYS = 397.0  # the longest that browsers believe; start the page anew once a year
_ANYWHERE = frozenset({"0.0.0.0", "::"})  # noqa: S104 - recognised, not chosen

# glibc's: one heap, for threads come and go with every request, and what is large goes back to the system at once.
_ALLOCATOR = {"MALLOC_ARENA_MAX": "1", "MALLOC_MMAP_THRESHOLD_": "65536", "MALLOC_TRIM_THRESHOLD_": "65536"}


@Parameter(name="*")
@dataclass(frozen=True)
class Page:
    """Where browsers find the page, and how it proves who it is."""

    listen: str = "127.0.0.1:7071"
    """HOST:PORT; port 0 takes a free one. Beyond this machine whoever looks needs the login that is printed."""
    url: str = ""
    """How browsers reach it, if not by --listen: https://fl.example.org, behind a proxy or a name of your own."""
    authority: Path | None = None
    """What `raflora init` made: the page gets a certificate of that authority."""
    page_certificate: Path | None = None
    """PEM: a certificate of yours for the page, with those between it and its authority."""
    page_key: Path | None = None
    """PEM: the key of that certificate."""
    login: bool = False
    """Ask for the login on this machine too, where others have accounts."""
    plain_http: bool = False
    """No TLS beyond this machine: a proxy in front does that, or the network is yours alone."""


def web(*, page: Page = Page(), connection: Connection = Connection()) -> None:
    """Shows the federation as a page in the browser, live, with all that an observer may see.

    It runs until Ctrl-C, through restarts of the coordinator. If it ends, nothing else does. More: `raflora docs web`
    """
    settings = settings_for(page, connection)
    if page.authority is not None:
        settings = replace(settings, certificate=_issued_by(page.authority, host_of(settings.url)))
    sys.stdout.flush()
    # What read the flags is larger than what serves the page.
    arguments = [sys.executable, "-P", "-m", "raflora.cli.web.server", json.dumps(asdict(settings))]
    os.execve(sys.executable, arguments, environment_with(**_ALLOCATOR))  # noqa: S606 - our own module


def settings_for(page: Page, connection: Connection) -> Settings:
    """What the process needs to know. Raises ConfigError for flags that exclude each other or leave the page open."""
    host, _, port = page.listen.rpartition(":")
    host = host.strip("[]")
    if not host or not port.isdigit():
        raise ConfigError(f"--listen {page.listen}: expected HOST:PORT, for example 127.0.0.1:7071")
    if page.url and not host_of(page.url):
        raise ConfigError(f"--url {page.url}: expected an address such as https://fl.example.org")
    if (page.page_certificate is None) != (page.page_key is None):
        raise ConfigError("--page-certificate and --page-key belong together; give both or none")
    has_tls = page.authority is not None or page.page_certificate is not None
    if has_tls + page.plain_http + (page.authority is not None and page.page_certificate is not None) > 1:
        raise ConfigError("--authority, --page-certificate and --plain-http exclude each other")
    if page.page_certificate is not None and page.page_key is not None:
        _check_papers(page.page_certificate, page.page_key)
    is_local = is_loopback(page.listen)
    if not is_local and not has_tls and not page.plain_http:
        raise ConfigError(
            f"--listen {page.listen}: others can reach that. Let the page show a certificate: --authority FOLDER (what "
            "`raflora init` made) or --page-certificate and --page-key; or say --plain-http if a proxy in front does"
        )
    tls = connection.tls
    return Settings(
        host=host,
        port=int(port),
        url=page.url or _url_of(host, int(port), has_tls=has_tls),
        needs_login=page.login or not is_local,
        certificate=str(page.page_certificate or ""),
        key=str(page.page_key or ""),
        coordinator=connection.address,
        files=None if tls is None else [_text(tls.ca_file), _text(tls.certificate_file), _text(tls.key_file)],
    )


def _check_papers(certificate: Path, key: Path) -> None:
    try:
        ssl.create_default_context(ssl.Purpose.CLIENT_AUTH).load_cert_chain(certificate, key)
    except OSError as error:
        why = error.strerror or error
        raise ConfigError(f"--page-certificate {certificate} and --page-key {key} cannot be used: {why}") from None


def _url_of(host: str, port: int, *, has_tls: bool) -> str:
    """How others reach a page that listens on every address; else the process says it, which knows the port."""
    if host not in _ANYWHERE or not port:
        return ""
    return f"{'https' if has_tls else 'http'}://{socket.gethostname()}:{port}"


def _text(path: Path | None) -> str | None:
    return str(path) if path else None


def _issued_by(folder: Path, host: str) -> str:
    """A certificate with its key in a file without a name, which the process inherits: the key is on no disk."""
    from raflora.cli.admin.authority import open_authority  # noqa: PLC0415 - cryptography and SQL, which most pages do without
    from raflora.coordinator.identity.server_certificates import IssuedCertificates  # noqa: PLC0415

    names = dict.fromkeys((host, socket.gethostname(), "localhost", "127.0.0.1"))
    pem = IssuedCertificates(
        open_authority(folder).issuer.authority, [n for n in names if n], CERTIFICATE_DAYS * DAY_SECONDS
    )()
    descriptor = os.memfd_create("page", 0)
    os.write(descriptor, (pem.certificate or b"") + (pem.key or b""))
    return f"/proc/self/fd/{descriptor}"
