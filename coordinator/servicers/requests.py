"""Reads and parses requests only after the caller is authenticated, with a size limit per method.

By default, gRPC parses a request before any check runs, and 4 MB of empty entries expand to 90 MB in memory.
"""

from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any, TypeAlias

import grpc.aio
from google.protobuf.message import DecodeError

from raflora.common.errors import InvalidRequest
from raflora.common.lora.adapter import MAX_TENSORS
from raflora.common.reports.counts import MAX_COUNT_BYTES
from raflora.common.transport.channel import MAX_MESSAGE_BYTES
from raflora.coordinator.identity.caller import own_client_id, own_enrol_key
from raflora.v1 import federation_pb2 as pb

MAX_REQUEST_BYTES = 64 << 10  # limit for every method that is not listed below
_MAX_BYTES: Mapping[str, int] = {
    "/raflora.v1.FederationService/UploadAdapter": MAX_MESSAGE_BYTES,
    "/raflora.v1.FederationService/AnswerStep": 2 << 20,  # secret shares for a thousand members take half of this
    "/raflora.v1.FederationService/SubmitEvaluation": MAX_REQUEST_BYTES + MAX_COUNT_BYTES,
    "/raflora.v1.FederationService/Join": MAX_TENSORS * 64,  # 64 bytes fit a PEFT module name and its sizes
}
Parse: TypeAlias = Callable[[bytes], Any]
_Context: TypeAlias = "grpc.aio.ServicerContext[Any, Any]"


async def only_message(context: _Context, method: str, parse: Parse) -> Any:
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


async def messages_in(context: _Context, method: str, parse: Parse) -> AsyncIterator[Any]:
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
