"""The HTTP proxy that the environment names for a coordinator, and a CONNECT tunnel through it.

gRPC reads only lowercase variables, and silently ignores a proxy whose password contains an @. The variables are
therefore read here, and gRPC is given the result. No message contains the proxy's user name or password.
"""

import ipaddress
import re
import socket
from base64 import b64encode
from dataclasses import dataclass, field
from urllib.parse import unquote_to_bytes

from raflora.common.errors import ProxyFailed
from raflora.common.settings import grpc_proxy, proxy_url

_SERVER = re.compile(r"(\[[0-9a-fA-F:.]+\]|[\w.-]+)(?::([0-9]{1,5}))?/?", re.ASCII)
_STATUS = re.compile(rb"HTTP/1\.[01] ([0-9]{3})")
_SCHEMES = re.compile(rb"(?im)^proxy-authenticate: *([a-z]{1,20})")
_MAX_HEADER_BYTES = 64 << 10
_HTTP_PORT = 80
_HTTPS_PORT = 443
PROXY_FORM = "http://USER:PASSWORD@HOST:PORT"


@dataclass(frozen=True)
class Proxy:
    """An HTTP proxy, and the environment variable that names it."""

    variable: str
    host: str
    port: int
    authorization: str = field(default="", repr=False)  # the value of Proxy-Authorization; empty without a login

    @property
    def address(self) -> str:
        """The proxy's HOST:PORT."""
        return _joined(self.host, self.port)

    def __str__(self) -> str:
        return f"the proxy {self.address} (from {self.variable})"


def proxy_to(host: str) -> Proxy | None:
    """Return the proxy for this host, or None if the connection is direct."""
    variable, exempt = grpc_proxy()
    if not variable or any(_is_exempt(host, entry.strip()) for entry in exempt.split(",") if entry):
        return None
    login, _, server = proxy_url()[1].removeprefix("http://").rpartition("@")
    found = _SERVER.fullmatch(server)
    if not found or int(found[2] or 0) > 65535:
        return None
    authorization = f"Basic {b64encode(unquote_to_bytes(login)).decode()}" if login else ""
    return Proxy(variable, found[1].strip("[]"), int(found[2] or _HTTP_PORT), authorization)


def unusable_variable(host: str) -> str:
    """Return the variable that names a proxy for this host in a form that cannot be used, or "" if there is none."""
    variable, url = proxy_url()
    is_exempt = any(_is_exempt(host, entry.strip()) for entry in grpc_proxy()[1].split(",") if entry)
    return variable if url and not is_exempt and proxy_to(host) is None else ""


def open_tunnel(proxy: Proxy, host: str, port: int, timeout_seconds: float) -> socket.socket:
    """Return a connection to the host through the proxy. Raises ProxyFailed, which names the cause and its cure."""
    target = _joined(host, port)
    bypass = f"if {host} needs no proxy, add it to no_proxy"
    login = f"Proxy-Authorization: {proxy.authorization}\r\n" if proxy.authorization else ""
    try:
        connection = socket.create_connection((proxy.host, proxy.port), timeout_seconds)
    except (OSError, UnicodeError) as error:
        why = getattr(error, "strerror", None) or error
        raise ProxyFailed(f"{proxy} cannot be reached: {why}", f"correct {proxy.variable}; {bypass}") from None
    try:
        connection.sendall(f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{login}\r\n".encode())
        header = _read_header(connection)
    except OSError:
        header = b""
    status = int(found[1]) if (found := _STATUS.match(header)) else 0
    if 200 <= status < 300:
        return connection
    connection.close()
    if status in {401, 407}:
        raise _login_failure(proxy, [scheme.decode() for scheme in _SCHEMES.findall(header)])
    if 400 <= status < 500:
        other_port = "" if port == _HTTPS_PORT else ", or the operator for an address on port 443 (`raflora docs 443`)"
        cure = f"ask your IT department to allow CONNECT to {target}{other_port}; {bypass}"
        raise ProxyFailed(f"{proxy} forbids connections to {target} (HTTP {status})", cure)
    answer = f"HTTP {status}" if status else f"no HTTP answer within {timeout_seconds:g} s"
    cure = f"check that the coordinator is running, and that the proxy can resolve and reach it; {bypass}"
    raise ProxyFailed(f"{proxy} does not connect to {target} ({answer})", cure)


def _is_exempt(host: str, entry: str) -> bool:
    """Return whether a no_proxy entry matches the host. gRPC also applies no_proxy, so this includes all it matches."""
    if entry == "*" or f".{host.lower()}".endswith(entry.lower().removeprefix("*")):
        return True
    try:
        return "/" in entry and ipaddress.ip_address(host) in ipaddress.ip_network(entry, strict=False)
    except ValueError:
        return False


def _joined(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _read_header(connection: socket.socket) -> bytes:
    """Read the proxy's answer byte by byte, because what follows it belongs to the coordinator."""
    header = b""
    while not header.endswith(b"\r\n\r\n") and len(header) < _MAX_HEADER_BYTES and (byte := connection.recv(1)):
        header += byte
    return header


def _login_failure(proxy: Proxy, schemes: list[str]) -> ProxyFailed:
    if schemes and "basic" not in map(str.lower, schemes):
        return ProxyFailed(
            f"{proxy} requires {' or '.join(schemes)} authentication, but raFLoRA supports only Basic",
            "ask your IT department for Basic authentication, or to allow this machine without a login",
        )
    found = "rejects the user name or password" if proxy.authorization else "requires a user name and a password"
    cure = f"set {proxy.variable}={PROXY_FORM}, with special characters percent-encoded (%40 for @)"
    return ProxyFailed(f"{proxy} {found} (HTTP 407)", cure)
