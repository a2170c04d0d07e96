"""The worker's gRPC client: one method per RPC, with plain dataclasses as arguments and results.

Protobuf and gRPC types do not escape this module. It never retries: the caller that owns a file resumes a broken
stream. The helpers at the end split an upload into chunks and write them to a streaming call.
"""

import asyncio
import secrets
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Coroutine, Generator, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import asdict, dataclass, field
from functools import partial
from io import BufferedIOBase
from typing import Any, cast

import grpc
import grpc.aio

from raflora.common.errors import CorruptTransfer, ProxyFailed, RafloraError, Unavailable
from raflora.common.reports.retention import Retention
from raflora.common.telemetry.metric_names import FURTHER_GAIN_FIGURES
from raflora.common.transport import byte_planes, channel
from raflora.common.transport.byte_planes import BadPlanes
from raflora.common.transport.channel import REASON_KEY, Keepalive, Pem, Tls, client_channel, proxy_for
from raflora.common.transport.chunk_message import Chunk, message_of, read_chunk
from raflora.common.transport.prefetch import one_ahead
from raflora.common.transport.reachability import ContactStep, probe
from raflora.common.transport.transfer import CHUNK_BYTES, pieces_from
from raflora.common.transport.wire_errors import OWN_ERROR, error_from_status
from raflora.common.version import PROTOCOL, PROTOCOL_OLDEST
from raflora.v1 import federation_pb2 as pb
from raflora.v1 import federation_pb2_grpc as rpc
from raflora.v1 import identity_pb2, identity_pb2_grpc
from raflora.worker.agent.auth.certificates import IssuedCertificate
from raflora.worker.agent.messages import (
    Blob,
    Evaluation,
    HandshakeResult,
    JoinDetails,
    JoinResult,
    MaskedTask,
    Outcome,
    PollResult,
    Progress,
    Task,
    TaskKind,
    Update,
)
from raflora.worker.agent.transport import wire_messages as wire
from raflora.worker.agent.transport.address import tls_of
from raflora.worker.config import CoordinatorAddress

POLL_SECONDS = 45.0  # the longest poll that a coordinator allows
MAX_CALL_BYTES = 64 << 20  # per upload call; bounds its deadline and lets connections be rebalanced
_POLL_GRACE_SECONDS = 15.0
_STREAM_SECONDS = 30.0  # a stream's deadline is this plus the transfer time at _SLOWEST_BYTES_PER_SECOND
_SLOWEST_BYTES_PER_SECOND = 64 << 10
_PROBE_SECONDS = 3.0  # timeout for each step of diagnosing a proxy or TLS failure

_SERVICE = pb.DESCRIPTOR.services_by_name["FederationService"].full_name

type UploadCall = grpc.aio.StreamUnaryCall[Chunk, pb.UploadAdapterResponse]


@dataclass(frozen=True)
class Credentials:
    """The identity that a client presents in its calls."""

    client_id: str
    enrol_key: str
    software_version: str
    # Unique to this process, so that the coordinator can detect a second process with the same identity.
    session: str = field(default_factory=lambda: secrets.token_hex(8))


class _Connection:
    """A gRPC channel with the certificates that were current when it was opened, and a count of its active calls."""

    def __init__(self, addresses: Sequence[str], tls: Tls | Pem | None) -> None:
        self.tls = tls.read() if isinstance(tls, Tls) else tls
        keepalive = channel.FAILOVER_KEEPALIVE if len(addresses) > 1 else Keepalive()
        self.channel = client_channel(addresses[0], self.tls, keepalive)
        self.federation = rpc.FederationServiceStub(self.channel)
        # The two chunk streams, equivalent to the stub's but with serializers that avoid protobuf's copies.
        self.upload_adapter = self.channel.stream_unary(
            f"/{_SERVICE}/UploadAdapter",
            request_serializer=message_of,
            response_deserializer=pb.UploadAdapterResponse.FromString,
        )
        self.download_adapter = self.channel.unary_stream(
            f"/{_SERVICE}/DownloadAdapter",
            request_serializer=pb.DownloadAdapterRequest.SerializeToString,
            response_deserializer=wire.download_chunk_of,
        )
        self.identity = identity_pb2_grpc.IdentityServiceStub(self.channel)
        self.calls = 0
        self.is_replaced = False


class CoordinatorClient:
    """A connection to one coordinator, opened on the first call. It fails over to the next address, if there is one.

    Every method has a deadline and raises errors from raflora.common.errors: Unavailable if there was no response,
    otherwise the error that the coordinator returned. A `join_token` replaces the TLS credentials in the settings.
    """

    def __init__(self, where: CoordinatorAddress, who: Credentials, *, join_token: Pem | None = None) -> None:
        self.client_id = who.client_id
        self._addresses = deque(channel.addresses_of(where.address))  # the first is used until it becomes unreachable
        self._software_version = who.software_version
        self._me = {"client_id": who.client_id, "enrol_key": who.enrol_key}
        self._session = who.session
        self._rpc_seconds = where.rpc_timeout_seconds
        self.wants_planes = where.encoding == "byte-planes"  # this site prefers fewer bytes on the wire
        self._number_bytes = 0  # bytes per value if uploads use byte planes; 0: chunks are sent uncompressed
        self._wire_dtype = ""
        self._tls = join_token or tls_of(where)
        self._connection = _Connection(self._addresses, self._tls)

    @property
    def address(self) -> str:
        """The address of the coordinator in use."""
        return self._addresses[0]

    @property
    def tls_credentials(self) -> Pem | None:
        """The certificates that this client presents and trusts; None without TLS."""
        return self._connection.tls

    async def close(self) -> None:
        """Close the connection."""
        await self._connection.channel.close()

    async def reconnect(self) -> None:
        """Open a new channel with the current certificate files. Calls in progress finish on the old channel.

        Raises ConfigError, and keeps the old channel, if the files cannot be read.
        """
        before = self._connection
        self._connection = _Connection(self._addresses, self._tls)
        before.is_replaced = True
        if not before.calls:
            await before.channel.close()

    async def enrol(self, request: bytes, worker: str) -> IssuedCertificate:
        """Request the first certificate for this signing request. Raises BadJoinToken."""
        message = identity_pb2.EnrolRequest(signing_request=request, worker=worker)
        answer = await self._answer(self._connection.identity.Enrol(message, timeout=self._rpc_seconds))
        return IssuedCertificate(answer.certificate, answer.authority)

    async def renew(self, request: bytes) -> IssuedCertificate:
        """Request a renewed certificate. Raises Revoked or NotAuthenticated."""
        message = identity_pb2.RenewRequest(signing_request=request)
        answer = await self._answer(self._connection.identity.Renew(message, timeout=self._rpc_seconds))
        return IssuedCertificate(answer.certificate, answer.authority)

    async def handshake(self, *, is_joining: bool = True) -> HandshakeResult:
        """Negotiate the protocol version and learn which model to load. Raises ProtocolTooOld.

        With `is_joining`, the operator sees this worker as loading until it has joined.
        """
        request = pb.HandshakeRequest(
            protocol_min=PROTOCOL_OLDEST,
            protocol_max=PROTOCOL,
            software_version=self._software_version,
            client_id=self.client_id if is_joining else "",
            has_adapter_muon=True,
            has_chat_adamw=True,
        )
        answer = await self._answer(self._connection.federation.Handshake(request, timeout=self._rpc_seconds))
        return wire.handshake_result_of(answer)

    async def join(self, enrolment: JoinDetails) -> JoinResult:
        """Join the federation. Raises BaseModelMismatch, SpecMismatch, IdentityConflict or Evicted."""
        request = wire.join_request(enrolment, self._me, self._software_version)
        answer = await self._answer(self._connection.federation.Join(request, timeout=self._rpc_seconds))
        self._wire_dtype = answer.wire_dtype
        return wire.join_result_of(answer)

    async def poll_task(
        self, wait_seconds: float = POLL_SECONDS, *, wants_result: bool = False, takes_unbuilt_slice: bool = False
    ) -> PollResult:
        """Long-poll for a task."""
        request = pb.PollTaskRequest(
            **self._me,
            wait_seconds=wait_seconds,
            session=self._session,
            wants_result=wants_result,
            takes_fine_remainder=True,
            takes_ternary_remainder=True,
            takes_rotated_remainder=True,
            takes_unbuilt_slice=takes_unbuilt_slice,
        )
        answer = await self._answer(
            self._connection.federation.PollTask(request, timeout=wait_seconds + _POLL_GRACE_SECONDS)
        )
        tasks = (wire.task_of(answer.task),) if answer.HasField("task") else ()
        result = wire.result_of(answer)
        best = wire.result_of(answer, "best")
        warning = answer.result_warning
        return PollResult(
            tasks, answer.finished, answer.status_sentence, result, best, warning, wire.exported_in(answer)
        )

    async def heartbeat(self, lease_token: int, progress: Progress) -> bool:
        """Renew a lease and return whether the work should continue."""
        told = pb.Progress(**asdict(progress))
        request = pb.HeartbeatRequest(**self._me, lease_token=lease_token, session=self._session, progress=told)
        answer = await self._answer(self._connection.federation.Heartbeat(request, timeout=self._rpc_seconds))
        return answer.directive != pb.LEASE_DIRECTIVE_STOP

    async def download(self, blob: Blob, offset: int) -> AsyncGenerator[bytes | memoryview]:
        """Stream a blob from an offset. May raise Unavailable at any point. The caller must close the iterator.

        Raises CorruptTransfer for a chunk that cannot be decoded.
        """
        encodings = [pb.CONTENT_ENCODING_BYTE_PLANES] if self.wants_planes else []
        request = pb.DownloadAdapterRequest(**self._me, digest=blob.digest, offset=offset, encodings=encodings)
        async with self._calling() as line:
            call = line.download_adapter(request, timeout=_stream_seconds(blob.size_bytes - offset))
            try:
                async for chunk in call:
                    if chunk is None:  # gRPC yields None when `download_chunk_of` raises
                        raise CorruptTransfer(f"rank slice {blob.digest[:12]}: a message that cannot be parsed")
                    yield await asyncio.to_thread(chunk.plain) if chunk.is_planes else chunk.data
            except BadPlanes as error:
                raise CorruptTransfer(f"rank slice {blob.digest[:12]}: a chunk in byte planes: {error}") from None
            finally:
                call.cancel()

    async def locate(self, blob: Blob, offset: int) -> tuple[list[str], int]:
        """Return presigned URLs for reading a blob from an offset, and the piece size. Raises ProtocolTooOld."""
        request = pb.LocateAdapterRequest(**self._me, digest=blob.digest, offset=offset)
        answer = await self._answer(self._connection.federation.LocateAdapter(request, timeout=self._rpc_seconds))
        return list(answer.addresses), answer.piece_bytes

    async def begin_upload(self, lease_token: int, blob: Blob) -> int:
        """Announce an upload and return the number of bytes that are already durable."""
        request = pb.BeginUploadRequest(**self._me, lease_token=lease_token, blob=wire.blob(blob))
        answer = await self._answer(self._connection.federation.BeginUpload(request, timeout=self._rpc_seconds))
        is_understood = pb.CONTENT_ENCODING_BYTE_PLANES in answer.encodings
        self._number_bytes = wire.number_bytes_of(self._wire_dtype) if self.wants_planes and is_understood else 0
        return answer.committed_bytes

    async def collect(self, blob: Blob) -> tuple[int, list[str], int]:
        """Ask the coordinator to collect an announced upload from the object store. Raises ProtocolTooOld.

        Returns the number of durable bytes, presigned URLs for the next pieces, and the piece size.
        """
        request = pb.CollectUploadRequest(**self._me, digest=blob.digest)
        seconds = _stream_seconds(min(blob.size_bytes, MAX_CALL_BYTES))
        answer = await self._answer(self._connection.federation.CollectUpload(request, timeout=seconds))
        return answer.committed_bytes, list(answer.addresses), answer.piece_bytes

    async def upload(self, blob: Blob, offset: int, source: BufferedIOBase) -> int:
        """Stream at most MAX_CALL_BYTES from `source`, which must be positioned at `offset`.

        Returns the number of bytes that are durable afterwards. Raises WrongOffset with the correct offset, or
        CorruptTransfer if the whole blob must be sent again.
        """
        metadata = (
            ("raflora-client-id", self.client_id),
            ("raflora-enrol-key", self._me["enrol_key"]),
            ("raflora-digest", blob.digest),
            ("raflora-offset", str(offset)),
        )
        seconds = _stream_seconds(min(blob.size_bytes - offset, MAX_CALL_BYTES))
        async with self._calling() as line:
            call = line.upload_adapter(metadata=metadata, timeout=seconds)
            ending = UploadStatus(call)
            try:
                await write(call, chunks_to_send(source, offset, MAX_CALL_BYTES, self._number_bytes))
                return (await call).committed_bytes
            except grpc.aio.AioRpcError as error:
                raise ending.told or error from None
            finally:
                call.cancel()

    async def submit_update(self, update: Update) -> Outcome:
        """Submit an uploaded update. The call is idempotent."""
        request = pb.SubmitUpdateRequest(
            **self._me,
            lease_token=update.task.lease_token,
            round=update.task.round,
            attempt=update.task.attempt,
            blob=wire.blob(update.blob),
            slice_digest=update.task.adapter.digest,
            num_examples=update.num_examples,
            metrics=update.metrics,
            training_seconds=update.training_seconds,
            steps=update.steps,
            planned_steps=update.planned_steps,
        )
        answer = await self._answer(self._connection.federation.SubmitUpdate(request, timeout=self._rpc_seconds))
        return wire.outcome_of(answer.outcome)

    async def answer_step(self, task: Task, asked: MaskedTask, content: bytes) -> Outcome:
        """Answer a secure aggregation step. The call is idempotent."""
        request = pb.AnswerStepRequest(
            **self._me,
            lease_token=task.lease_token,
            round=task.round,
            attempt=task.attempt,
            step=f"MASKED_STEP_{asked.step.name}",
            content=content,
            of_evaluation=task.kind is TaskKind.EVALUATE,
        )
        answer = await self._answer(self._connection.federation.AnswerStep(request, timeout=self._rpc_seconds))
        return wire.outcome_of(answer.outcome)

    async def submit_evaluation(self, evaluation: Evaluation) -> Outcome:
        """Submit an evaluation. The call is idempotent."""
        request = pb.SubmitEvaluationRequest(
            **self._me,
            lease_token=evaluation.task.lease_token,
            round=evaluation.task.round,
            attempt=evaluation.task.attempt,
            slice_digest=evaluation.task.adapter.digest,
            num_examples=evaluation.num_examples,
            metrics=evaluation.metrics,
            class_counts=evaluation.class_counts,
            counts_status=evaluation.counts_status,
            sums=[pb.SiteSum(name=name, values=values) for name, values in evaluation.sums.items()],
            keys=evaluation.keys,
            test_version=evaluation.test_version,
        )
        answer = await self._answer(self._connection.federation.SubmitEvaluation(request, timeout=self._rpc_seconds))
        return wire.outcome_of(answer.outcome)

    async def fail_task(self, lease_token: int, reason: str, message: str, *, is_upload: bool = False) -> bool:
        """Report a failed task and return whether it may be reassigned here. `is_upload` marks an upload timeout."""
        request = pb.FailTaskRequest(
            **self._me,
            lease_token=lease_token,
            reason=reason,
            message=message,
            upload_timed_out=is_upload,
        )
        return (await self._answer(self._connection.federation.FailTask(request, timeout=self._rpc_seconds))).will_retry

    async def report_gain(self, shares: Mapping[str, float], kept: str, metric_name: str = "") -> None:
        """Report this site's gain over local-only training."""
        request = pb.ReportGainRequest(
            **self._me,
            metric_name=metric_name,
            alone=shares["alone"],
            together=shares["together"],
            home=shares["home"],
            give_or_take=shares["give_or_take"],
            kept=kept,
            further={name: shares[name] for name in FURTHER_GAIN_FIGURES if name in shares},
        )
        await self._answer(self._connection.federation.ReportGain(request, timeout=self._rpc_seconds))

    async def report_retention(self, round_number: int, retention: Retention) -> None:
        """Report what this round's global adapter keeps of its base model."""
        counts = pb.Retention(round=round_number, base=retention.base, kept=retention.kept)
        request = pb.ReportRetentionRequest(**self._me, retention=counts)
        await self._answer(self._connection.federation.ReportRetention(request, timeout=self._rpc_seconds))

    async def report_clearance(self, round_number: int, clearance: str) -> None:
        """Report whether this site clears this round's global adapter."""
        request = pb.ReportClearanceRequest(**self._me, round=round_number, clearance=clearance)
        await self._answer(self._connection.federation.ReportClearance(request, timeout=self._rpc_seconds))

    async def leave(self, timeout_seconds: float, reason: str = "") -> None:
        """Leave the federation, or report why this site is not joining."""
        request = pb.LeaveRequest(**self._me, reason=reason)
        await self._answer(self._connection.federation.Leave(request, timeout=timeout_seconds))

    async def _answer[Answer](self, call: Awaitable[Answer]) -> Answer:
        """Await the response to a call that was just started."""
        async with self._calling():
            return await call

    @asynccontextmanager
    async def _calling(self) -> AsyncIterator[_Connection]:
        """Yield the current channel and translate gRPC errors. The last call on a replaced channel closes it."""
        line = self._connection
        line.calls += 1
        try:
            yield line
        except grpc.aio.AioRpcError as error:
            translated = await self._translate(error, line)
            if isinstance(translated, Unavailable) and len(self._addresses) > 1 and line is self._connection:
                self._addresses.rotate(-1)
                await self.reconnect()
            raise translated from None
        finally:
            line.calls -= 1
            if line.is_replaced and not line.calls:
                await line.channel.close()

    async def _translate(self, error: grpc.aio.AioRpcError, line: _Connection) -> RafloraError:
        trailing = {key: value for key, value in error.trailing_metadata() or () if isinstance(value, str)}
        translated = error_from_status(error.code().name, error.details() or "no details", trailing, self.address)
        if REASON_KEY in trailing or not isinstance(translated, Unavailable):
            return translated
        # gRPC reports little about proxies and certificate errors, and nothing when the server rejects ours. Without
        # either, only a closed connection is worth probing, because the server may require TLS.
        is_closed = str(translated).endswith(("connection closed", "connection reset"))
        if line.tls is not None or is_closed or proxy_for(self.address):
            found = await asyncio.to_thread(probe, self.address, line.tls, _PROBE_SECONDS)
            if found.cure:
                return ProxyFailed(found.cause, found.cure)
            if found.failed in {ContactStep.TLS, ContactStep.HTTP2}:
                return Unavailable(f"coordinator {self.address} cannot be reached: {found.cause}")
        return translated


def _stream_seconds(size_bytes: int) -> float:
    return _STREAM_SECONDS + size_bytes / _SLOWEST_BYTES_PER_SECOND


def chunks_to_send(source: BufferedIOBase, offset: int, most_bytes: int, number_bytes: int) -> Generator[Chunk]:
    """Yield up to `most_bytes` of a file positioned at `offset`, as byte planes if `number_bytes` is not 0."""
    for chunk in pieces_from(partial(read_chunk, source), offset, CHUNK_BYTES, most_bytes):
        planes = byte_planes.encode(chunk.data, number_bytes) if number_bytes else None
        yield chunk if planes is None else Chunk(planes, is_planes=True)


class UploadStatus:
    """The status with which the server ended an upload call.

    If a chunk is being written at that moment, gRPC replaces the status with an internal error of its own, before or
    after the real status arrives. A done callback sees both.
    """

    def __init__(self, call: UploadCall) -> None:
        self.told: grpc.aio.AioRpcError | None = None
        call.add_done_callback(self._note)

    def _note(self, call: UploadCall) -> None:
        code = _run_synchronously(call.code())
        details = _run_synchronously(call.details())
        if (code, details) != (grpc.StatusCode.INTERNAL, OWN_ERROR):
            metadata = _run_synchronously(call.initial_metadata()), _run_synchronously(call.trailing_metadata())
            self.told = grpc.aio.AioRpcError(code, *metadata, details)


def _run_synchronously[Answer](known: Coroutine[Any, Any, Answer]) -> Answer:
    """Run a coroutine that never suspends. By the next event loop iteration, its result might have changed."""
    try:
        known.send(None)
    except StopIteration as end:
        return cast(Answer, end.value)
    raise AssertionError("gRPC waits for the status of a call that is done")


async def write(call: UploadCall, chunks: Generator[Chunk]) -> None:
    """Write chunks until all are sent or the call ends, in which case the call's status gives the reason."""
    # Use write() rather than a request iterator: a failing iterator is indistinguishable from our own cancellation.
    async with aclosing(one_ahead(chunks)) as pieces:
        async for chunk in pieces:
            try:
                await call.write(chunk)
            except asyncio.InvalidStateError, grpc.aio.AioRpcError:
                return
    await call.done_writing()
