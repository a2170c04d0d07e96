"""gRPC channels and servers: options chosen by measurement, credentials and retries of unary calls.

Two widely copied options do not work in this version of gRPC. min_recv_ping_interval_without_data_ms is ignored, and
keepalive_timeout_ms alone does not detect a frozen peer (ping_timeout_ms does).
tests/integration/test_keepalive.py verifies both.
"""

import ipaddress
import json
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, cast

import grpc
import grpc.aio

from raflora.common.errors import ConfigError
from raflora.common.system.file_stamp import FileStamp, file_stamp_of

if TYPE_CHECKING:
    from raflora.common.transport.proxy import Proxy

MAX_MESSAGE_BYTES = 4 << 20  # gRPC's default; nothing here needs more
MAX_CALLS_PER_CONNECTION = 16
HANDSHAKE_SECONDS = 5.0  # for TLS and the HTTP/2 preface; by default a silent peer holds a slot for two minutes
MAX_PENDING_CALLS = 10_000  # calls waiting for the event loop; gRPC fails further calls as CANCELLED
MAX_PENDING_SECONDS = 3600  # how long a pending call may wait
WINDOW_BYTES = 1 << 20  # flow control window; the coordinator may buffer this much per upload on top of one message
READ_BYTES = 64 << 10  # the read buffer that a connection keeps, even while it is idle
REASON_KEY = "raflora-reason"
COMMITTED_BYTES_KEY = "raflora-committed-bytes"

Options = Sequence[tuple[str, int | str]]


@dataclass(frozen=True)
class Keepalive:
    """The intervals and timeouts with which each side detects a dead peer."""

    client_ping_seconds: float = 30.0
    server_ping_seconds: float = 60.0
    timeout_seconds: float = 15.0
    # Only the maximum connection age disconnects a caller that answers pings but never reads its stream.
    connection_seconds: float = 3600.0
    connection_grace_seconds: float = 300.0  # time for calls in progress to finish; new calls open a new connection


# For clients that can fail over: detects a dead coordinator within 20 s. Servers allow a client ping every 10 s.
FAILOVER_KEEPALIVE = Keepalive(client_ping_seconds=12.0, timeout_seconds=8.0)


@dataclass(frozen=True)
class Tls:
    """The paths of the TLS files, in PEM format. A server requests client certificates only if it has a ca_file."""

    ca_file: Path | None = None
    certificate_file: Path | None = None
    key_file: Path | None = None

    @property
    def stamps(self) -> tuple[FileStamp, ...]:
        """What changes when one of the files is rewritten."""
        return tuple(map(file_stamp_of, (self.ca_file, self.certificate_file, self.key_file)))

    def read(self) -> Pem:
        """Read the current content of the files. Raises ConfigError if a file cannot be read."""
        return Pem(_read(self.ca_file), _read(self.certificate_file), _read(self.key_file))


@dataclass(frozen=True)
class Pem:
    """The content of the TLS files. None means the system's CAs, or no certificate and key to present."""

    authority: bytes | None = None
    certificate: bytes | None = None
    key: bytes | None = field(default=None, repr=False)


def client_options(keepalive: Keepalive, address: str = "") -> Options:
    """Return the options of a worker's or observer's channel to this address."""
    return [
        *(_proxy_options(proxy_of(address)) if address else ()),
        ("grpc.keepalive_time_ms", _ms(keepalive.client_ping_seconds)),
        ("grpc.keepalive_timeout_ms", _ms(keepalive.timeout_seconds)),
        ("grpc.http2.ping_timeout_ms", _ms(keepalive.timeout_seconds)),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.initial_reconnect_backoff_ms", 500),
        ("grpc.min_reconnect_backoff_ms", 500),
        # Calls fail immediately between gRPC's reconnect attempts, so this adds to our own retry delays.
        ("grpc.max_reconnect_backoff_ms", 5_000),
        # Otherwise all channels from a process to one address share a connection and its call limit, and polls for work
        # block submissions. Each participant gets its own connection, with or without certificates.
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.service_config", _SERVICE_CONFIG),
        ("grpc.enable_retries", 1),
    ]


def _proxy_options(proxy: Proxy | None) -> Options:
    if proxy is None:
        return [("grpc.enable_http_proxy", 0)]
    login = [("grpc.http_connect_headers", f"Proxy-Authorization:{proxy.authorization}")] if proxy.authorization else []
    return [("grpc.http_proxy", f"http://{proxy.address}"), *login]


def server_options(keepalive: Keepalive, max_connections: int | None = None) -> Options:
    """Return the options of the coordinator's server. Connections beyond `max_connections` are closed immediately."""
    most = [] if max_connections is None else [("grpc.max_allowed_incoming_connections", max_connections)]
    return [
        *most,
        ("grpc.server_handshake_timeout_ms", _ms(HANDSHAKE_SECONDS)),
        ("grpc.keepalive_time_ms", _ms(keepalive.server_ping_seconds)),
        ("grpc.keepalive_timeout_ms", _ms(keepalive.timeout_seconds)),
        ("grpc.http2.ping_timeout_ms", _ms(keepalive.timeout_seconds)),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        # Must be below the client's interval, or a worker is disconnected with too_many_pings while it trains.
        ("grpc.http2.min_ping_interval_without_data_ms", _ms(keepalive.client_ping_seconds / 3)),
        ("grpc.max_connection_idle_ms", 900_000),
        ("grpc.max_connection_age_ms", _ms(keepalive.connection_seconds)),
        ("grpc.max_connection_age_grace_ms", _ms(keepalive.connection_grace_seconds)),
        ("grpc.max_concurrent_streams", MAX_CALLS_PER_CONNECTION),
        ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
        # By default gRPC starts to cancel pending calls at 1,000, but all workers call at once after a restart.
        ("grpc.server.max_pending_requests", MAX_PENDING_CALLS),
        ("grpc.server.max_pending_requests_hard_limit", 2 * MAX_PENDING_CALLS),
        # By default gRPC also cancels calls that have waited 30 s, and serving 5,000 workers at once takes longer.
        ("grpc.server_max_unrequested_time_in_server", MAX_PENDING_SECONDS),
        # gRPC's bandwidth-delay estimate mistakes a slow disk for a high-latency link and buffers 20 MB per upload.
        ("grpc.http2.bdp_probe", 0),
        ("grpc.http2.lookahead_bytes", WINDOW_BYTES),
        # By default the read buffer grows to the largest burst seen, and an idle connection keeps it for hours.
        ("grpc.experimental.tcp_max_read_buffer_size", READ_BYTES),
        ("grpc.so_reuseport", 0),  # a second coordinator on the same port must fail, not share it
    ]


def client_channel(address: str, tls: Tls | Pem | None, keepalive: Keepalive = Keepalive()) -> grpc.aio.Channel:
    """Open a channel to a coordinator, without TLS if `tls` is None. The TLS files are read once, by this call."""
    if tls is None:
        return grpc.aio.insecure_channel(address, options=client_options(keepalive, address))
    pem = tls.read() if isinstance(tls, Tls) else tls
    credentials = grpc.ssl_channel_credentials(pem.authority, private_key=pem.key, certificate_chain=pem.certificate)
    return grpc.aio.secure_channel(address, credentials, options=client_options(keepalive, address))


def rotating_server_credentials(
    tls_credentials: Callable[[], Pem], *, asks_for_certificates: bool
) -> grpc.ServerCredentials:
    """Create server credentials that can rotate.

    gRPC's threads call `tls_credentials` for each new connection's certificates, so it must be fast and must not raise.
    Open connections keep their original certificates.
    """
    current = tls_credentials()

    def fetch() -> grpc.ServerCertificateConfiguration | None:
        nonlocal current
        now = tls_credentials()
        if now == current:
            return None  # no change
        current = now
        return _configuration(now)

    # The published type stubs omit that the callback may return None for "unchanged".
    return grpc.dynamic_ssl_server_credentials(
        _configuration(current), cast("Callable[[], grpc.ServerCertificateConfiguration]", fetch), asks_for_certificates
    )


def _configuration(pem: Pem) -> grpc.ServerCertificateConfiguration:
    if pem.certificate is None or pem.key is None:
        raise ConfigError("tls: the coordinator needs certificate_file and key_file")
    return grpc.ssl_server_certificate_configuration([(pem.key, pem.certificate)], root_certificates=pem.authority)


def addresses_of(address: str) -> tuple[str, ...]:
    """Split a comma-separated list of coordinator addresses."""
    return tuple(part.strip() for part in address.split(",") if part.strip()) or (address,)


def is_loopback(address: str) -> bool:
    """Return whether the address, or every address in a list, is reachable only from this machine."""
    if "," in address:
        return all(map(is_loopback, addresses_of(address)))
    if address.startswith("unix:"):
        return True
    host = host_of(address)
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def is_this_machine(address: str) -> bool:
    """Return whether the address is loopback, a wildcard or this machine's host name."""
    return is_loopback(address) or host_of(address).lower() in {"0.0.0.0", "::", socket.gethostname().lower()}  # noqa: S104


def proxy_of(address: str) -> Proxy | None:
    """Return the proxy through which this address is reached, or None. This machine is always reached directly."""
    if is_this_machine(address):
        return None
    from raflora.common.transport.proxy import proxy_to  # noqa: PLC0415 - imports pydantic, which loopback never needs

    return proxy_to(host_of(address))


def proxy_for(address: str) -> str:
    """Return the environment variable that routes this address through a proxy, or "" for a direct connection."""
    return proxy.variable if (proxy := proxy_of(address)) else ""


def host_of(address: str) -> str:
    """Return the host name or IP address of HOST:PORT."""
    address = address.removeprefix("dns:///").removeprefix("dns:")
    host = address if address.count(":") > 1 and "]" not in address else address.rpartition(":")[0] or address
    return host.strip("[]")


# gRPC retries only unary calls. Our own code resumes an interrupted stream at its offset.
_RETRIED = {
    "raflora.v1.FederationService": (
        "Handshake",
        "Join",
        "PollTask",
        "Heartbeat",
        "LocateAdapter",
        "BeginUpload",
        "CollectUpload",
        "QueryUpload",
        "SubmitUpdate",
        "AnswerStep",
        "SubmitEvaluation",
        "FailTask",
        "ReportGain",
        "ReportRetention",
        "ReportClearance",
        "Leave",
    ),
    "raflora.v1.StatusService": ("GetStatus", "ListRounds", "ListClients", "GetDataReport"),
}
_SERVICE_CONFIG = json.dumps(
    {
        "methodConfig": [
            {
                "name": [
                    {"service": service, "method": method}
                    for service, methods in _RETRIED.items()
                    for method in methods
                ],
                "retryPolicy": {
                    "maxAttempts": 4,
                    "initialBackoff": "0.2s",
                    "maxBackoff": "3s",
                    "backoffMultiplier": 2,
                    "retryableStatusCodes": ["UNAVAILABLE"],
                },
            }
        ],
        "retryThrottling": {"maxTokens": 20, "tokenRatio": 0.1},
    }
)


def _ms(seconds: float) -> int:
    return max(1, round(seconds * 1000))


def _read(path: Path | None) -> bytes | None:
    if path is None:
        return None
    try:
        return path.read_bytes()
    except OSError as error:
        raise ConfigError(f"tls: {path.absolute()} cannot be read: {error.strerror}") from None
