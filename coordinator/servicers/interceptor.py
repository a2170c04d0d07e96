"""Converts errors to gRPC statuses: a code, a message, and a stable reason in the trailing metadata."""

import inspect
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import grpc
import grpc.aio
import structlog

from raflora.common.errors import (
    BadJoinToken,
    NotAllowed,
    NotAuthenticated,
    RafloraError,
    Revoked,
    StorageFailed,
    StoreAway,
    TooBusy,
    Unavailable,
    WrongOffset,
)
from raflora.common.system.durable import shortage_of
from raflora.common.text.formatting import plain
from raflora.common.transport.channel import COMMITTED_BYTES_KEY, REASON_KEY
from raflora.coordinator.identity.caller import presented_subject
from raflora.coordinator.log_throttle import LogThrottle
from raflora.coordinator.syslog_forwarder import SECURITY

log = structlog.get_logger()
MAX_MESSAGE_CHARS = 600  # gRPC escapes each to at most 12 bytes, which stays under its 8 KiB limit for trailers
_ACCESS_DENIED = (NotAuthenticated, NotAllowed, Revoked, BadJoinToken)
_OF_SITES = "/raflora.v1.FederationService/"
_STORE_UNAVAILABLE = (
    "the federation's object store is unavailable or full; nothing is lost, and the operator has the details"
)
type Handler = Any  # grpc.RpcMethodHandler, which cannot be subscripted at runtime
type Context = grpc.aio.ServicerContext[Any, Any]
type _Refuse = Callable[[Context, Exception | BaseExceptionGroup, str], Awaitable[None]]


_log_throttle = LogThrottle()
refusals: Counter[str] = Counter()  # rejected calls since this process started, by reason (see common/errors.py)


class ErrorInterceptor(grpc.aio.ServerInterceptor):
    """Wraps every method of every service. An unexpected error is logged and returned as INTERNAL with a fixed text.

    StorageFailed is not the caller's fault: it is passed to `end_with`, and the caller gets Unavailable. With several
    coordinators, `confirm` raises Unavailable if this one may be rejecting the call based on stale state.
    """

    def __init__(
        self, end_with: Callable[[StorageFailed], None], confirm: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        self._end_with = end_with
        self._confirm = confirm
        self._guarded: dict[str, Handler] = {}  # cached by method, since every call uses the same handler

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Handler]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Handler:
        """See grpc.aio.ServerInterceptor."""
        known = self._guarded.get(handler_call_details.method)
        if known is not None:
            return known
        handler = await continuation(handler_call_details)
        if handler is None:
            return None
        kind, inner = method_of(handler)
        # A method with streaming responses is either a generator or a coroutine that writes to the context.
        guard = _guard_stream if inspect.isasyncgenfunction(inner) else _guard
        guarded = guard(inner, handler_call_details.method, self._refuse)
        made = kind(guarded, handler.request_deserializer, handler.response_serializer)
        self._guarded[handler_call_details.method] = made
        return made

    async def _refuse(self, context: Context, error: Exception | BaseExceptionGroup, method: str) -> None:
        if isinstance(error, StorageFailed):
            self._end_with(error)
            error = Unavailable("the coordinator is stopping because its disk failed; try again later")
        if isinstance(error, StoreAway) and method.startswith(_OF_SITES):
            error = StoreAway(_STORE_UNAVAILABLE)  # the original message is advice about the coordinator's settings
        if not isinstance(error, RafloraError):
            await _abort_unknown(context, error, method)
            return
        if self._confirm is not None and not isinstance(error, TooBusy | Unavailable):
            try:
                await self._confirm()
            except (TooBusy, Unavailable) as uncertain:
                error = uncertain
        await _abort(context, error, method)


def method_of(handler: Handler) -> tuple[Any, Any]:
    """Return the factory for a handler of the same kind, and the method that this handler wraps."""
    match handler.request_streaming, handler.response_streaming:
        case False, False:
            return grpc.unary_unary_rpc_method_handler, handler.unary_unary
        case False, True:
            return grpc.unary_stream_rpc_method_handler, handler.unary_stream
        case True, False:
            return grpc.stream_unary_rpc_method_handler, handler.stream_unary
        case _:
            return grpc.stream_stream_rpc_method_handler, handler.stream_stream


def _guard(inner: Any, method: str, refuse: _Refuse) -> Any:
    async def guarded(request: Any, context: Context) -> Any:
        try:
            return await inner(request, context)
        except (Exception, BaseExceptionGroup) as error:
            await refuse(context, error, method)

    return guarded


def _guard_stream(inner: Any, method: str, refuse: _Refuse) -> Any:
    async def guarded(request: Any, context: Context) -> AsyncIterator[Any]:
        try:
            async for response in inner(request, context):
                yield response
        except (Exception, BaseExceptionGroup) as error:
            await refuse(context, error, method)

    return guarded


async def _abort(context: Context, error: RafloraError, method: str) -> None:
    metadata = [(REASON_KEY, error.reason)]
    refusals[error.reason] += 1
    if isinstance(error, WrongOffset):
        metadata.append((COMMITTED_BYTES_KEY, str(error.committed_bytes)))
    host = context.peer().rpartition(":")[0]  # drop the port, which a caller can change at will
    _log_rejection(error, method, presented_subject() or host)
    # Truncate and sanitize the message: gRPC drops a call whose trailers are too long, and the reason with it.
    await context.abort(grpc.StatusCode[error.code], plain(str(error), MAX_MESSAGE_CHARS), tuple(metadata))


def _log_rejection(error: RafloraError, method: str, who: str) -> None:
    """Log a rejection, throttled per method, reason and caller, since a caller may retry indefinitely.

    The message is not part of the throttle key, because it may contain text chosen by the caller.
    """
    suppressed = _log_throttle.unsaid(f"{method} {error.reason} {who}", time.monotonic())
    if suppressed < 0:
        return
    message = plain(str(error), MAX_MESSAGE_CHARS)
    if isinstance(error, _ACCESS_DENIED):
        SECURITY.warning("denied %s to %s: %s", method, who, message)
        log.warning("shut out", method=method, reason=error.reason, message=message, unsaid=suppressed)
    else:
        log.info("refused", method=method, reason=error.reason, message=message, unsaid=suppressed)


async def _abort_unknown(context: Context, error: BaseException, method: str) -> None:
    if isinstance(error, (grpc.aio.AbortError, grpc.aio.UsageError)):
        raise error
    if isinstance(error, NotImplementedError):  # a method that the health library declares but does not implement
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, f"{method} is not served here")
    if shortage := shortage_of(error):
        log.error("shortage", what=shortage, method=method)
        await _abort(context, TooBusy(f"the coordinator cannot do that now: {shortage}; try again later"), method)
    refusals["internal"] += 1
    log.error("bug", method=method, exc_info=error)
    await context.abort(
        grpc.StatusCode.INTERNAL, "internal error; the coordinator's log has the details", ((REASON_KEY, "internal"),)
    )
