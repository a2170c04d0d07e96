"""The connection of observers and operators to the coordinator: options, the channel and typed errors.

Workers do not use this module; they have a client of their own.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import grpc
import grpc.aio

from raflora.common.auth.identity_folder import IdentityFolder
from raflora.common.errors import (
    ConfigError,
    NotAllowed,
    NotUnderstood,
    ProxyFailed,
    RafloraError,
    Refused,
    Unavailable,
)
from raflora.common.settings import coordinator_address, identity_folder
from raflora.common.transport.channel import REASON_KEY, Tls, addresses_of, client_channel, is_loopback
from raflora.common.transport.leader_discovery import serving_address
from raflora.common.transport.wire_errors import error_from_status
from raflora.v1 import status_pb2, status_pb2_grpc

# Without a raFLoRA reason, these codes mean that the server does not offer the service or denies us access.
_REFUSALS = frozenset(
    {grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED}
)


@dataclass(frozen=True)
class Connection:
    """Options for connecting to the coordinator."""

    coordinator: str | None = None
    """Coordinator's HOST:PORT, or several separated by commas. Default: RAFLORA_COORDINATOR, then the identity's
    address, then 127.0.0.1:7070."""
    identity: Path | None = None
    """Your identity folder, created by `raflora init` or `raflora access add`. Default: RAFLORA_IDENTITY."""
    insecure: bool = False
    """Connect to another machine without TLS, for example over a private network or a tunnel."""
    ca_file: Path | None = None
    """PEM file of the CA that signed the coordinator's certificate. Default: the system's CAs."""
    certificate_file: Path | None = None
    """PEM file of your certificate, if the coordinator requires one."""
    key_file: Path | None = None
    """PEM file of your certificate's private key."""
    timeout_seconds: float = 10.0
    """Seconds to wait for a response."""

    @property
    def address(self) -> str:
        """The coordinator's HOST:PORT, or a comma-separated list. Raises ConfigError if an address has no port."""
        identity = self.shown_identity
        addresses = self.coordinator or coordinator_address(otherwise=identity.address if identity else "")
        for address in addresses_of(addresses):
            if not address.rpartition(":")[2].isdigit() and not address.startswith("unix:"):
                raise ConfigError(f"coordinator {address!r}: expected HOST:PORT, for example 127.0.0.1:7070")
        return addresses

    @property
    def shown_identity(self) -> IdentityFolder | None:
        """The identity folder to authenticate with. TLS file flags and --insecure override RAFLORA_IDENTITY."""
        if self.identity is not None:
            return _identity_at(self.identity)
        if self.insecure or Tls(self.ca_file, self.certificate_file, self.key_file) != Tls():
            return None
        folder = identity_folder()
        return _identity_at(folder) if folder else None

    @property
    def tls(self) -> Tls | None:
        """The TLS files, or None for a connection without TLS. Raises ConfigError if the flags conflict."""
        tls = Tls(self.ca_file, self.certificate_file, self.key_file)
        if self.identity is not None and (self.insecure or tls != Tls()):
            raise ConfigError("--identity already includes the TLS certificates; omit --insecure and the file options")
        identity = self.shown_identity
        if identity is not None:
            identity.check()
            return identity.tls
        if (self.certificate_file is None) != (self.key_file is None):
            raise ConfigError("--certificate-file and --key-file belong together; pass both or neither")
        if self.insecure and tls != Tls():
            raise ConfigError("--insecure means no TLS; omit either it or the certificate files")
        if tls == Tls() and (self.insecure or is_loopback(self.address)):
            return None
        return tls


@asynccontextmanager
async def reach(connection: Connection) -> AsyncIterator[grpc.aio.Channel]:
    """Open a channel to the leader. gRPC errors inside the block are re-raised as a RafloraError."""
    tls = connection.tls
    seconds = connection.timeout_seconds
    connection = replace(connection, coordinator=await serving_address(connection.address, tls, seconds))
    async with client_channel(connection.address, tls) as channel:
        try:
            yield channel
        except grpc.aio.AioRpcError as error:
            raise await _explained(error, connection) from None


async def fetch_status(connection: Connection) -> status_pb2.FederationStatus:
    """Fetch the federation's current status."""
    async with reach(connection) as channel:
        stub = status_pb2_grpc.StatusServiceStub(channel)
        answer = await stub.GetStatus(status_pb2.GetStatusRequest(), timeout=connection.timeout_seconds)
    return answer.status


async def _explained(error: grpc.aio.AioRpcError, connection: Connection) -> RafloraError:
    """Convert a gRPC error to a typed error. If the coordinator was unreachable, probe the connection for the cause."""
    typed = error_of(error, connection)
    if error.code() is not grpc.StatusCode.UNAVAILABLE or not isinstance(typed, Unavailable):
        return typed
    # Imported lazily: `cryptography` is slow to load and rarely needed here.
    from raflora.common.transport.reachability import ContactStep, probe  # noqa: PLC0415

    found = await asyncio.to_thread(probe, connection.address, connection.tls, min(3.0, connection.timeout_seconds))
    if found.cure:
        return ProxyFailed(found.cause, found.cure)
    if found.failed in {ContactStep.TLS, ContactStep.HTTP2}:
        return NotUnderstood(f"coordinator {connection.address} cannot be reached: {found.cause}")
    return typed


def error_of(error: grpc.aio.AioRpcError, connection: Connection) -> RafloraError:
    """Convert a gRPC error to a typed error."""
    trailing = {key: value for key, value in error.trailing_metadata() or () if isinstance(value, str)}
    details = error.details() or "no details"
    if REASON_KEY not in trailing and error.code() in _REFUSALS:
        return Refused(f"coordinator {connection.address} answered {error.code().name}: {details}")
    typed = error_from_status(error.code().name, details, trailing, connection.address)
    if isinstance(typed, NotAllowed):
        return NotAllowed(
            f"{typed}; create an authorized identity with `raflora access add` and pass --identity FOLDER"
        )
    return typed


async def messages_of[Request, Message](
    call: grpc.aio.UnaryStreamCall[Request, Message], connection: Connection, *, silence_seconds: float = 0.0
) -> AsyncGenerator[Message]:
    """Yield a stream's messages. Close the generator (`aclosing`) to cancel the call.

    Raises Unavailable if the first message takes longer than the timeout, or a later one takes longer than both
    `silence_seconds` and the timeout. If the call fails, raises the typed error for its status.
    """
    messages = aiter(call)
    wait_seconds = connection.timeout_seconds
    try:
        while True:
            try:
                message = await asyncio.wait_for(anext(messages), wait_seconds)
            except StopAsyncIteration:
                return
            except TimeoutError:
                silence = f"no answer within {connection.timeout_seconds:g} s"
                raise Unavailable(f"coordinator {connection.address} cannot be reached: {silence}") from None
            except grpc.aio.AioRpcError as error:
                raise await _explained(error, connection) from None
            yield message
            wait_seconds = max(silence_seconds, connection.timeout_seconds)
    finally:
        call.cancel()


def _identity_at(path: Path) -> IdentityFolder:
    """Return the identity folder at `path`, or the one inside it if `path` is a worker's state_dir."""
    inside = IdentityFolder(path / "identity")
    return inside if inside.is_complete else IdentityFolder(path)
