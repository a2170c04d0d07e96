"""Access control for all services: authenticates each call, limits concurrent calls, and cancels revoked callers.

This interceptor runs inside ErrorInterceptor, which converts its errors to gRPC statuses.

Requests are read and parsed only after the caller is authenticated, with a size limit per method. By default, gRPC
parses a request before any check runs, and 4 MB of empty entries expand to 90 MB in memory.
"""

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import Any, cast

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from raflora.common.auth.certificates import Certificate
from raflora.common.auth.identity import Role
from raflora.common.errors import InvalidRequest, NotAuthenticated, RafloraError, TooBusy
from raflora.common.lora.adapter import MAX_TENSORS
from raflora.common.reports.counts import MAX_COUNT_BYTES
from raflora.common.transport.channel import MAX_MESSAGE_BYTES
from raflora.coordinator.identity.caller import own_client_id, own_enrol_key, set_current_caller
from raflora.coordinator.identity.gate import Gate
from raflora.coordinator.servicers.interceptor import Context, Handler, method_of
from raflora.v1 import federation_pb2 as pb

MAX_REQUEST_BYTES = 64 << 10  # limit for every method that is not listed below
_MAX_BYTES: Mapping[str, int] = {
    "/raflora.v1.FederationService/UploadAdapter": MAX_MESSAGE_BYTES,
    "/raflora.v1.FederationService/AnswerStep": 2 << 20,  # secret shares for a thousand members take half of this
    "/raflora.v1.FederationService/SubmitEvaluation": MAX_REQUEST_BYTES + MAX_COUNT_BYTES,
    "/raflora.v1.FederationService/Join": MAX_TENSORS * 64,  # 64 bytes fit a PEFT module name and its sizes
}
# A worker needs a long poll, a heartbeat and a transfer, plus any calls left over from a broken connection.
MAX_CALLS: Mapping[Role, int] = {
    Role.WORKER: 32,
    Role.OBSERVER: 64,  # many viewers may share one identity
    Role.OPERATOR: 64,
    Role.JOIN: 256,  # a thousand workers may share one token and start at the same time
}
MAX_CALLS_WITHOUT_TLS = 10_000  # shared by all callers, since they cannot be identified without TLS
_CHECK_SECONDS = 1.0  # interval between checks of the calls in progress
type Parse = Callable[[bytes], Any]
type _Read = Callable[[Context], Awaitable[Any]]  # reads the request that is passed to the method


class CallLimiter:
    """A non-blocking limit on each caller's concurrent calls, across all of its connections."""

    def __init__(self) -> None:
        self._taken: dict[str, int] = {}

    @contextmanager
    def one_for(self, who: str, most: int) -> Iterator[None]:
        """Hold a slot for one call. Raises TooBusy if the caller already holds `most` slots."""
        taken = self._taken.get(who, 0)
        if taken >= most:
            raise TooBusy(f"{who}: {taken} calls are in progress, at most {most} at a time; try again later")
        self._taken[who] = taken + 1
        try:
            yield
        finally:
            self._taken[who] -= 1
            if not self._taken[who]:
                del self._taken[who]


@dataclass(eq=False)
class _Call:
    """A call in progress."""

    certificate: Certificate
    task: asyncio.Task[Any]
    refusal: RafloraError | None = None


class AccessInterceptor(grpc.aio.ServerInterceptor):
    """Admits a call only if the gate accepts its caller. Without a gate, all callers are admitted.

    No request is read or parsed before admission. `watch` must run alongside the server.
    """

    def __init__(self, gate: Gate | None) -> None:
        self._gate = gate
        self._slots = CallLimiter()
        self._calls: set[_Call] = set()

    async def watch(self) -> None:
        """Periodically cancel calls whose certificate was revoked or has expired. Runs until canceled."""
        while True:
            await asyncio.sleep(_CHECK_SECONDS)
            self.end_calls_of_the_refused()

    def end_calls_of_the_refused(self) -> None:
        """Check all calls in progress once, and cancel those that the gate now rejects."""
        for call in tuple(self._calls):
            try:
                cast(Gate, self._gate).check(call.certificate)  # without a gate, no calls are tracked
            except TooBusy:
                continue  # the registry cannot be read now
            except RafloraError as error:
                if call.refusal is None:
                    call.refusal = error
                    call.task.cancel()

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Handler]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Handler:
        """See grpc.aio.ServerInterceptor."""
        handler = await continuation(handler_call_details)
        if handler is None:
            return None
        _, inner = method_of(handler)
        guard = self._guard_stream if inspect.isasyncgenfunction(inner) else self._guard
        method = handler_call_details.method
        parse = handler.request_deserializer

        async def read(context: Context) -> Any:
            stream = handler.request_streaming
            return messages_in(context, method, parse) if stream else await only_message(context, method, parse)

        # Treat every request as a stream. The wire format is the same, and gRPC reads a stream only on demand.
        of_stream = grpc.stream_stream_rpc_method_handler
        of_one = grpc.stream_unary_rpc_method_handler
        kind: Any = of_stream if handler.response_streaming else of_one
        return kind(guard(inner, method, read), None, handler.response_serializer)

    def _guard(self, inner: Any, method: str, read: _Read) -> Any:
        async def guarded(_: object, context: Context) -> Any:
            async with self._admitted(context, method):
                return await inner(await read(context), context)

        return guarded

    def _guard_stream(self, inner: Any, method: str, read: _Read) -> Any:
        async def guarded(_: object, context: Context) -> AsyncIterator[Any]:
            async with self._admitted(context, method):
                async for response in inner(await read(context), context):
                    yield response

        return guarded

    @asynccontextmanager
    async def _admitted(self, context: Context, method: str) -> AsyncIterator[None]:
        if self._gate is None:
            with self._slots.one_for("callers without TLS", MAX_CALLS_WITHOUT_TLS):
                yield
            return
        caller = self._gate.admit(_peer_certificate(context), method)
        set_current_caller(caller)
        subject = caller.certificate.subject
        with self._slots.one_for(str(subject), MAX_CALLS[subject.role]):
            async with self._cancel_if_rejected(caller.certificate):
                yield

    @asynccontextmanager
    async def _cancel_if_rejected(self, certificate: Certificate) -> AsyncIterator[None]:
        task = cast("asyncio.Task[Any]", asyncio.current_task())  # a call is always served by a task
        call = _Call(certificate, task)
        self._calls.add(call)
        try:
            yield
        except asyncio.CancelledError:
            if call.refusal is None or task.uncancel() > 0:
                raise  # the caller disconnected, or the server is stopping
            raise call.refusal from None
        finally:
            self._calls.discard(call)


async def only_message(context: Context, method: str, parse: Parse) -> Any:
    """Read the request of a unary call. Raises InvalidRequest if there is none, and the errors of `message_in`."""
    raw = await context.read()
    if raw is grpc.aio.EOF:
        raise InvalidRequest("the call ended without a request message")
    return message_in(raw, method, parse)


def message_in(raw: bytes, method: str, parse: Parse) -> Any:
    """Parse a request and bind it to the current caller's identity.

    Raises InvalidRequest if the request is too large or malformed, and NotAllowed if it names another client.
    """
    most = _MAX_BYTES.get(method, MAX_REQUEST_BYTES)
    if len(raw) > most:
        raise InvalidRequest(f"the request has {len(raw)} bytes; this method accepts at most {most}")
    try:
        return _bind_to_caller(parse(raw))
    except DecodeError as error:
        raise InvalidRequest(f"{len(raw)} bytes are not a valid request for this method: {error}") from None


async def messages_in(context: Context, method: str, parse: Parse) -> AsyncIterator[Any]:
    """Yield the requests of a stream. Each is read on demand and released before waiting for the next.

    gRPC's own iterator keeps the last message, which adds up when a thousand senders stall.
    """

    async def next_one() -> list[Any]:
        raw = await context.read()
        return [] if raw is grpc.aio.EOF else [message_in(raw, method, parse)]

    while held := await next_one():
        yield held.pop()


def _bind_to_caller(request: Any) -> Any:
    """Set the request's client ID from the certificate. This applies only to workers: operators name other clients."""
    fields = getattr(getattr(request, "DESCRIPTOR", None), "fields_by_name", {})
    is_probe = isinstance(request, pb.HandshakeRequest) and not request.client_id  # this caller will not join
    if "client_id" in fields and not is_probe:
        request.client_id = own_client_id(request.client_id)
    if "enrol_key" in fields:
        request.enrol_key = own_enrol_key(request.enrol_key)
    return request


def _peer_certificate(context: Context) -> bytes:
    # The type stubs of auth_context are imprecise: it maps names to lists of bytes.
    shown: Any = context.auth_context().get("x509_pem_cert", [])
    if not shown:
        raise NotAuthenticated("the caller presented no certificate")
    return bytes(shown[0])
