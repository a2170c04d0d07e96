"""Diagnosis of an unreachable coordinator, by testing each connection step from DNS or the proxy to HTTP/2.

The probe opens a connection, sends the HTTP/2 preface and closes it without making a request. gRPC distinguishes only
some of these causes. For example, a gRPC server that rejects a client certificate just closes the connection.
"""

import socket
import ssl
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path
from tempfile import TemporaryDirectory

from raflora.common.auth.certificates import CertificateDescription, describe
from raflora.common.errors import ConfigError, NotAuthenticated, ProxyFailed
from raflora.common.text.timestamps import format_timestamp
from raflora.common.transport.channel import Pem, Tls, proxy_of
from raflora.common.transport.proxy import Proxy, open_tunnel

_HELLO = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])  # HTTP/2 preface and empty SETTINGS
_SETTINGS_FRAME = 4
_TLS_RECORDS = (0x15, 0x16)  # the record types alert and handshake
_EXPIRED = 10
_NOT_YET = 9
_OTHER_AUTHORITY = (2, 18, 19, 20, 21)
_OTHER_NAME = (62, 64)
_FEW_NAMES = 5
_BUILT_IN_CA = "raflora authority of "  # how the name of every CA from `raflora init` begins


class ContactStep(StrEnum):
    """A step in establishing a connection."""

    ADDRESS = "address"
    PROXY = "proxy"  # replaces NAME and TCP, which the proxy then performs
    NAME = "name"
    TCP = "tcp"
    TLS = "tls"
    HTTP2 = "http2"
    DONE = "done"


@dataclass(frozen=True)
class ProbeResult:
    """The result of probing an address."""

    failed: ContactStep  # DONE: nothing failed
    cause: str  # an explanation for the user; empty if nothing failed
    addresses: tuple[str, ...] = ()  # the IP addresses that the name resolves to
    server: CertificateDescription | None = None  # the certificate that the server presented
    seconds: float = 0.0  # the time taken to establish the TCP connection
    cure: str = ""  # what to do if a proxy or TLS inspection is the cause; otherwise empty


def host_and_port(address: str) -> tuple[str, int]:
    """Split HOST:PORT or [V6]:PORT into host and port. Raises ConfigError if the address is malformed."""
    if "/" in address.removeprefix("dns:///"):
        raise ConfigError(f"address {address!r}: expected only HOST:PORT, without http:// and without a path")
    host, _, port = address.rpartition(":")
    host = host.removeprefix("dns:///").removeprefix("dns:")
    if host.count(":") and not (host.startswith("[") and host.endswith("]")):
        raise ConfigError(f"address {address!r}: an IPv6 address is written [::1]:7070")
    if not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise ConfigError(f"address {address!r}: expected HOST:PORT, for example coordinator.example.org:7070")
    return host.strip("[]"), int(port)


def probe(address: str, tls: Tls | Pem | None, timeout_seconds: float, now: float | None = None) -> ProbeResult:
    """Try each connection step up to HTTP/2 and report the first that fails. The timeout applies per step.

    This call blocks, and name resolution uses the system's own timeout. `now` is this machine's time in Unix seconds.
    """
    clock = time.time() if now is None else now
    if address.startswith("unix:"):
        return ProbeResult(ContactStep.DONE, "")
    try:
        host, port = host_and_port(address)
    except ConfigError as error:
        return ProbeResult(ContactStep.ADDRESS, str(error))
    route = _Route(host, port, timeout_seconds, proxy_of(address))
    try:
        found = [] if route.proxy else socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        why = getattr(error, "strerror", None) or error
        return ProbeResult(ContactStep.NAME, f"the name {host} cannot be resolved: {why}")
    addresses = tuple(dict.fromkeys(str(entry[4][0]) for entry in found))
    try:
        began = time.monotonic()
        with route.connect() as connection:
            took = time.monotonic() - began
            if tls is None:
                result = ProbeResult(*_without_tls(connection, route))
            else:
                result = _over_tls(connection, route, tls, clock)
    except ProxyFailed as error:
        return ProbeResult(ContactStep.PROXY, error.cause, cure=error.cure)
    except OSError as error:
        return ProbeResult(ContactStep.TCP, _no_connection(error, address, timeout_seconds), addresses)
    return replace(result, addresses=addresses, seconds=took)


@dataclass(frozen=True)
class _Route:
    host: str
    port: int
    timeout_seconds: float
    proxy: Proxy | None

    def connect(self) -> socket.socket:
        if self.proxy:
            return open_tunnel(self.proxy, self.host, self.port, self.timeout_seconds)
        return socket.create_connection((self.host, self.port), self.timeout_seconds)


def _over_tls(connection: socket.socket, route: _Route, files: Tls | Pem, now: float) -> ProbeResult:
    try:
        pem = files.read() if isinstance(files, Tls) else files
        context = _context(files, pem)
    except (ConfigError, OSError, UnicodeDecodeError) as error:  # ssl.SSLError is an OSError
        return ProbeResult(ContactStep.TLS, f"the certificate files cannot be used: {error}")
    try:
        with context.wrap_socket(connection, server_hostname=route.host) as secured:
            shown = secured.getpeercert(binary_form=True)
            server = describe(shown) if shown else None
            failed, cause = _hello(secured, "TLS")
            if failed is ContactStep.HTTP2 and cause.endswith(_CLOSED):
                failed = ContactStep.TLS
                cause = _why_rejected(pem, now)
            return ProbeResult(failed, cause, server=server)
    except ssl.SSLCertVerificationError as error:
        server = _fetch_certificate(route)
        if error.verify_code in _OTHER_AUTHORITY and server and _is_foreign(server, pem):
            return _intercepted(server, route)
        return ProbeResult(ContactStep.TLS, _why_not_trusted(error, server, route, now), server=server)
    except ssl.SSLError as error:
        cause = _why_no_tls(error)
    except TimeoutError:
        cause = f"connected, but no TLS answer within {route.timeout_seconds:g} s: {_SILENT}"
    except OSError:
        cause = "the connection was closed during the TLS handshake; does the coordinator use TLS?"
    return ProbeResult(ContactStep.TLS, cause)


def _is_foreign(server: CertificateDescription, pem: Pem) -> bool:
    """Return whether this side trusts a federation's built-in CA, but no such CA issued the server's certificate."""
    with suppress(ConfigError):
        return describe(pem.authority or b"").issuer.startswith(_BUILT_IN_CA) and _BUILT_IN_CA not in server.issuer
    return False


def _intercepted(server: CertificateDescription, route: _Route) -> ProbeResult:
    cause = (
        f"TLS inspection by {route.proxy or 'a firewall'}, or another server at this address: the certificate of "
        f"{route.host} comes from {server.issuer!r}, not from the federation's CA"
    )
    cure = (
        f"ask your IT department to exempt {route.host} from TLS inspection, because mutual TLS cannot pass it; if "
        "they do not inspect it, ask the operator to check the address and that the load balancer passes TLS through"
    )
    return ProbeResult(ContactStep.TLS, cause, server=server, cure=cure)


_CLOSED = "closed the connection"
_SILENT = "the coordinator is suspended or too busy, or another program uses this port"
SERVER_USES_TLS = (
    "it uses TLS, but this side does not: pass --identity FOLDER (fed/operator after `raflora init fed`), "
    "or on a worker set coordinator.join_token_file (the operator has the token) or [coordinator.tls]"
)


def _without_tls(connection: socket.socket, route: _Route) -> tuple[ContactStep, str]:
    failed, cause = _hello(connection, "without TLS")
    # A gRPC server with TLS closes the connection on a plaintext preface without sending an error.
    if cause.endswith(_CLOSED) and _fetch_certificate(route) is not None:
        return failed, SERVER_USES_TLS
    return failed, cause


def _hello(connection: socket.socket, how: str) -> tuple[ContactStep, str]:
    """Check whether the peer speaks HTTP/2, as every gRPC server does."""
    try:
        connection.sendall(_HELLO)
        answer = connection.recv(64)
    except TimeoutError:
        return ContactStep.HTTP2, f"connected ({how}), but nothing answers: {_SILENT}"
    except OSError:
        answer = b""
    if len(answer) >= 9 and answer[3] == _SETTINGS_FRAME:
        return ContactStep.DONE, ""
    if not answer:
        return ContactStep.HTTP2, f"connected ({how}), and the other side {_CLOSED}"
    if answer.startswith(b"HTTP/1"):
        return ContactStep.HTTP2, f"connected ({how}), but a web server answers (HTTP/1), not a coordinator"
    if answer[0] in _TLS_RECORDS and how != "TLS":
        return ContactStep.HTTP2, SERVER_USES_TLS
    return ContactStep.HTTP2, f"connected ({how}), but the peer is not a gRPC server"


def _context(files: Tls | Pem, pem: Pem) -> ssl.SSLContext:
    context = ssl.create_default_context(cadata=pem.authority.decode("ascii") if pem.authority else None)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the probe must not reject a certificate that gRPC accepts
    context.set_alpn_protocols(["h2"])
    if isinstance(files, Tls) and files.certificate_file is not None:
        context.load_cert_chain(files.certificate_file, files.key_file, password=lambda: "")
    elif isinstance(files, Pem) and pem.certificate and pem.key:
        # `ssl` accepts only files. The folder is readable by its owner only and is deleted immediately.
        with TemporaryDirectory() as folder:
            chain = Path(folder) / "chain.pem"
            chain.touch(mode=0o600)
            chain.write_bytes(pem.key + b"\n" + pem.certificate)
            context.load_cert_chain(chain, password=lambda: "")
    return context


def _fetch_certificate(route: _Route) -> CertificateDescription | None:
    """Fetch a server's certificate without verifying it. No data is sent after the handshake."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with (
        suppress(OSError, ConfigError, ProxyFailed),
        route.connect() as connection,
        context.wrap_socket(connection, server_hostname=route.host) as secured,  # load balancers route by this name
    ):
        shown = secured.getpeercert(binary_form=True)
        return describe(shown) if shown else None
    return None


def _why_not_trusted(
    error: ssl.SSLCertVerificationError, server: CertificateDescription | None, route: _Route, now: float
) -> str:
    validity = f" ({server.validity(now)})" if server else ""
    if error.verify_code == _EXPIRED:
        return f"the coordinator's certificate has expired, or this machine's clock is wrong{validity}"
    if error.verify_code == _NOT_YET:
        return f"the coordinator's certificate is not valid yet: one of the two clocks is wrong{validity}"
    if error.verify_code in _OTHER_NAME:
        names = ", ".join(server.names[:_FEW_NAMES]) if server else ""
        return (
            f"the coordinator's certificate is for {names or 'no host at all'}, not for {route.host}: use one of "
            "its names as the address, or ask the operator to add this one (server.identity.names)"
        )
    if error.verify_code in _OTHER_AUTHORITY:
        issuer = f" ({server.issuer!r})" if server else ""
        inspection = f", and that {route.proxy} does not inspect TLS" if route.proxy else ""
        return (
            f"the coordinator's certificate was issued by an untrusted CA{issuer}: "
            f"check the coordinator's address and the ca_file or join token{inspection}"
        )
    return f"the coordinator's certificate is not trusted: {error.verify_message}{validity}"


def _why_no_tls(error: ssl.SSLError) -> str:
    reason = error.reason or str(error)
    if reason in {"WRONG_VERSION_NUMBER", "HTTP_REQUEST", "RECORD_LAYER_FAILURE", "UNEXPECTED_MESSAGE"}:
        return "it does not use TLS: a coordinator without TLS, or another program, listens on this port"
    if "EOF" in reason:
        return "the connection was closed during the TLS handshake; does the coordinator use TLS?"
    return f"the TLS handshake failed: {reason.lower().replace('_', ' ')}"


def _why_rejected(pem: Pem, now: float) -> str:
    """Explain why the server rejected this client by closing the connection after the handshake."""
    if pem.certificate is None:
        return "the coordinator requires a certificate, but this side has none: use a join token or certificate files"
    try:
        mine = describe(pem.certificate)
    except ConfigError, NotAuthenticated:
        return "the coordinator does not accept this side's certificate, which cannot be read"
    if now > mine.not_after:
        return f"this side's certificate has expired ({mine.validity(now)})"
    if now < mine.not_before:
        return f"this side's certificate is not valid yet: one of the two clocks is wrong ({mine.validity(now)})"
    return (
        f"the coordinator does not accept this side's certificate from the CA {mine.issuer!r} "
        f"(valid until {format_timestamp(mine.not_after)}): "
        "the coordinator trusts a different CA, or its clock is wrong"
    )


def _no_connection(error: OSError, address: str, timeout_seconds: float) -> str:
    if isinstance(error, TimeoutError):
        return (
            f"{address} does not answer within {timeout_seconds:g} s: a firewall drops the packets, "
            "or the machine is off"
        )
    if isinstance(error, ConnectionRefusedError):
        return f"{address} refuses the connection: the machine is up, but nothing listens on this port"
    return f"cannot connect to {address}: {error.strerror or error}"
