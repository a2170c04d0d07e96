"""FederationService: the RPCs that workers call.

Each method decodes a request, calls the coordinator service and encodes the response.
"""

import asyncio
import math
import re
from collections.abc import AsyncIterator
from contextlib import aclosing
from dataclasses import asdict, fields
from functools import partial
from typing import Any

from raflora.common.auth.identity import Role
from raflora.common.errors import InvalidRequest
from raflora.common.reports.counts import class_names
from raflora.common.reports.data_summary import DataSummary, check_summary, summary_from
from raflora.common.reports.retention import Retention
from raflora.common.reports.sums import ANSWER_SCORES
from raflora.common.system.failpoints import reach
from raflora.common.telemetry.metric_names import FURTHER_GAIN_FIGURES
from raflora.common.text.formatting import plain
from raflora.common.transport.prefetch import one_ahead
from raflora.common.transport.transfer import CHUNK_BYTES
from raflora.coordinator.federation.gains import Gain
from raflora.coordinator.federation.pooling import max_count_bytes
from raflora.coordinator.federation.requests import (
    ReportClearance,
    ReportGain,
    ReportRetention,
    SubmitEvaluation,
    SubmitUpdate,
)
from raflora.coordinator.federation.rounds import Kind, PartialSteps, Update
from raflora.coordinator.federation.state import Phase, Profile, State
from raflora.coordinator.global_adapter.publishing import temperature_of
from raflora.coordinator.global_adapter.slices import BlobReference
from raflora.coordinator.identity.caller import current_caller, own_client_id, own_enrol_key
from raflora.coordinator.membership.preprocessing_check import differing_settings
from raflora.coordinator.service import MAX_FAILURE_CHARS, CoordinatorService, Progress, Task
from raflora.coordinator.servicers.compatibility import check_handshake, check_join, check_release
from raflora.coordinator.servicers.federation_messages import (
    MAX_WORD_CHARS,
    answer_of,
    blob_message,
    claim_of,
    evaluation_of,
    measured_memory_of,
    message_of,
    metrics_of,
    plan_message,
    preprocessing_in,
    spec_of,
)
from raflora.coordinator.servicers.handshake import handshake_response
from raflora.coordinator.servicers.interceptor import Context
from raflora.coordinator.servicers.streams import chunks_of_download, data_of
from raflora.coordinator.settings_rules import passes_of
from raflora.coordinator.watching.held_rank import holder_warning
from raflora.coordinator.watching.private_quality import size_warning
from raflora.coordinator.watching.summary import result_warning
from raflora.v1 import federation_pb2 as pb
from raflora.v1 import federation_pb2_grpc

_LONGEST_HEARTBEAT_SECONDS = 10.0  # heartbeats carry the progress that people watch
_MAX_DEVICE_CHARS = 200
_MAX_DISCARDED = 1000  # rounds listed in a task
_OFFSET = re.compile(r"[0-9]{1,18}")


class FederationServicer(federation_pb2_grpc.FederationServiceServicer):
    """See proto/raflora/v1/federation.proto."""

    def __init__(self, service: CoordinatorService) -> None:
        self._service = service
        self._downloads = 0  # downloads in progress

    async def Handshake(self, request: pb.HandshakeRequest, context: Context) -> pb.HandshakeResponse:
        """Negotiate the protocol version and tell the worker which model to load."""
        loading = self._service.counters.loading
        now = self._service.engine.now
        if request.client_id:
            loading.begins(request.client_id, now)
        elif (caller := current_caller()) and caller.certificate.subject.role is Role.JOIN:
            loading.asks(caller.certificate.subject.organisation, now)
        with loading.noting(request.client_id, now):
            protocol = check_handshake(request, self._service.config)
        config = self._service.config
        manifest = self._service.context.manifest
        digest = manifest.base_model_digest if manifest else config.model.base_model_digest
        response = handshake_response(config, digest, protocol)
        if (start := self._service.context.warm_start) is not None:
            response.initial_adapter_digest = start.digest
            response.model.chat_template = start.chat_template
            response.model.has_reference = start.is_reference
        if (training := self._service.engine.state.training) is not None:
            response.batch_size = training.batch_size
        if passes := passes_of(config):
            response.plans_rounds = True
            response.max_passes = max(passes, config.rounds.max_passes or 0.0, (training and training.passes) or 0.0)
        return response

    async def Join(self, request: pb.JoinRequest, context: Context) -> pb.JoinResponse:
        """Admit a client and grant it a rank."""
        with self._service.counters.loading.noting(request.client_id, self._service.engine.now):
            return await self._join(request)

    async def _join(self, request: pb.JoinRequest) -> pb.JoinResponse:
        check_join(request, self._service.config, self._service.context.warm_start)
        spec = spec_of(request.spec)  # before any await, so that oversized requests cannot pile up in memory
        profile = Profile(
            max_rank=request.profile.max_rank,
            num_examples=request.profile.num_examples,
            device=plain(request.profile.device, _MAX_DEVICE_CHARS),
            memory_bytes=request.profile.memory_bytes,
            examples_per_second=request.profile.examples_per_second,
            software_version=plain(request.software_version, MAX_WORD_CHARS),
            measured=measured_memory_of(request.profile),
            evaluates_only=request.profile.evaluates_only,
            num_eval_examples=request.profile.num_eval_examples,
            privacy=claim_of(request.profile),
            sends_statistics=request.profile.sends_statistics,
            scores_answers=request.profile.scores_answers,
            batched_examples=request.profile.batched_examples or None,
            min_round_examples=request.profile.min_round_examples or None,
            data=self._summary_in(request),
            preprocessing=preprocessing_in(request),
        )
        caller = current_caller()
        if caller is not None and caller.is_registered:
            await self._service.release_client_id(request.client_id, request.enrol_key)
        client = await self._service.join(
            request.client_id, request.enrol_key, profile, spec, request.base_model_digest
        )
        readings = self._service.counters.readings
        members = self._service.engine.state.active_clients
        readings.note(client.client_id, request.reading)
        manifest = self._service.context.known_manifest
        lease_ttl_seconds = self._service.config.rounds.lease_ttl_seconds
        reach("join.answering")
        return pb.JoinResponse(
            lora_rank=client.rank,
            rank_reason=client.rank_reason,
            manifest_digest=manifest.digest,
            heartbeat_seconds=min(lease_ttl_seconds / 3, _LONGEST_HEARTBEAT_SECONDS),
            lease_ttl_seconds=lease_ttl_seconds,
            chunk_bytes=CHUNK_BYTES,
            initial_findings=self._service.config.adapter.initial_findings,
            wire_dtype=manifest.adapter.wire_dtype,
            status_sentence=self._service.explanation_to_sites(),
            warnings=[
                *readings.warnings_to(client.client_id, {member.client_id for member in members}),
                *(differing_settings(self._service.engine.state, client.client_id) if profile.preprocessing else ()),
                *filter(None, [size_warning(manifest, self._service.engine.state)]),
            ],
        )

    async def PollTask(self, request: pb.PollTaskRequest, context: Context) -> pb.PollTaskResponse:
        """Return the client's next task as soon as there is one (long poll)."""
        member = await self._service.known_member(request.client_id, request.enrol_key)
        check_release(member.profile.software_version)  # it may have joined before the coordinator's upgrade
        task = await self._service.next_task(
            request.client_id,
            request.enrol_key,
            request.wait_seconds,
            request.session,
            self._takes_configured(request),
            takes_unbuilt=request.takes_unbuilt_slice,
        )
        message = None if task is None else self._message_of(task, request.client_id)
        if message is not None:
            await self._add_reference(message, takes_configured=self._takes_configured(request))
            reach("task.answering")
        state = self._service.engine.state
        is_finished = state.phase is Phase.FINISHED
        has_result = is_finished and request.wants_result and state.round > 0
        best = state.best if has_result else None
        response = pb.PollTaskResponse(
            task=message,
            finished=is_finished,
            result=await self._result_for(request, state.adapter_round, state.adapter_digest) if has_result else None,
            best=await self._result_for(request, best.round, best.adapter_digest) if best else None,
            result_warning=result_warning(state, self._service.config.model.task) if has_result else "",
            # Explain only the absence of a task: the explanation scans the whole cohort, which polls all at once.
            status_sentence="" if task is not None else self._service.explanation_to_sites(),
        )
        if has_result:
            await self._add_whole(response, state)
        return response

    async def Heartbeat(self, request: pb.HeartbeatRequest, context: Context) -> pb.HeartbeatResponse:
        """Record the client's progress and tell it whether to continue."""
        await self._service.known_member(request.client_id, request.enrol_key)
        self._service.sessions.hear(request.client_id, request.session, self._service.engine.now)
        reported = request.progress
        loss, waiting = (one if math.isfinite(one) else 0.0 for one in (reported.train_loss, reported.waiting_seconds))
        activity = plain(reported.activity, MAX_WORD_CHARS)
        progress = Progress(
            activity, reported.step, reported.total_steps, loss, max(0.0, waiting), reported.is_advancing
        )
        has_lease = self._service.holds_lease(request.client_id, request.lease_token, progress)
        directive = pb.LEASE_DIRECTIVE_CONTINUE if has_lease else pb.LEASE_DIRECTIVE_STOP
        return pb.HeartbeatResponse(directive=directive)

    async def DownloadAdapter(self, request: pb.DownloadAdapterRequest, context: Context) -> AsyncIterator[Any]:
        """Stream a rank slice from an offset, as Chunk objects (see streams.py)."""
        digest = await self._service.slice_path(request.client_id, request.enrol_key, request.digest)
        number_bytes = self._service.context.known_manifest.adapter.wire_dtype.number_bytes
        path = await self._service.context.path_of(digest)
        timer = self._service.context.transfer_times.of(self._service.engine.state.open, request.client_id)
        self._downloads += 1
        try:
            content = chunks_of_download(path, request, number_bytes, self._downloads)
            with timer.phase("download"):
                async with aclosing(one_ahead(content)) as chunks:
                    async for chunk in chunks:
                        self._service.counters.bytes_sent += len(chunk)
                        self._service.engine.hear(request.client_id)
                        self._service.engine.note_progress(request.client_id)
                        yield chunk
        finally:
            self._downloads -= 1

    async def LocateAdapter(self, request: pb.LocateAdapterRequest, context: Context) -> pb.LocateAdapterResponse:
        """Return presigned URLs for a rank slice in the object store."""
        digest = await self._service.slice_path(request.client_id, request.enrol_key, request.digest)
        addresses, piece_bytes = await asyncio.to_thread(self._service.blobs.addresses, digest, request.offset)
        return pb.LocateAdapterResponse(addresses=addresses, piece_bytes=piece_bytes)

    async def BeginUpload(self, request: pb.BeginUploadRequest, context: Context) -> pb.BeginUploadResponse:
        """Announce an upload and return the offset to resume from."""
        committed = await self._service.intake.begin_upload(
            request.client_id,
            request.enrol_key,
            request.lease_token,
            BlobReference(request.blob.digest, request.blob.size_bytes),
        )
        reach("begin.answering")
        return pb.BeginUploadResponse(committed_bytes=committed, encodings=[pb.CONTENT_ENCODING_BYTE_PLANES])

    async def UploadAdapter(self, request: AsyncIterator[Any], context: Context) -> pb.UploadAdapterResponse:
        """Receive Chunk objects (see streams.py). The call's metadata gives the digest and the offset."""
        metadata = _metadata_of(context)
        try:
            offset = _offset_in(metadata["raflora-offset"])
            client_id = metadata["raflora-client-id"]
            enrol_key = metadata["raflora-enrol-key"]
            who = (own_client_id(client_id), own_enrol_key(enrol_key), metadata["raflora-digest"])
        except (KeyError, ValueError) as error:
            raise InvalidRequest(f"upload: missing or malformed metadata: {error}") from None
        async with aclosing(data_of(request, who[0], self._service.counters)) as chunks:
            committed = await self._service.intake.receive(*who, offset, chunks)
        reach("upload.answering")
        return pb.UploadAdapterResponse(committed_bytes=committed)

    async def CollectUpload(self, request: pb.CollectUploadRequest, context: Context) -> pb.CollectUploadResponse:
        """Read the pieces that the client has uploaded directly to the object store."""
        collected = await self._service.intake.collect(request.client_id, request.enrol_key, request.digest)
        self._service.counters.bytes_received += collected.read_bytes
        return pb.CollectUploadResponse(
            committed_bytes=collected.committed_bytes, addresses=collected.addresses, piece_bytes=collected.piece_bytes
        )

    async def QueryUpload(self, request: pb.QueryUploadRequest, context: Context) -> pb.QueryUploadResponse:
        """Return how many bytes of an upload are durable."""
        committed = await self._service.intake.committed_bytes(request.client_id, request.enrol_key, request.digest)
        return pb.QueryUploadResponse(committed_bytes=committed)

    async def SubmitUpdate(self, request: pb.SubmitUpdateRequest, context: Context) -> pb.SubmitUpdateResponse:
        """Commit an upload to the round."""
        update = Update(
            digest=request.blob.digest,
            size_bytes=request.blob.size_bytes,
            num_examples=request.num_examples,
            metrics=metrics_of(request),
            training_seconds=request.training_seconds,
            partial=PartialSteps(request.steps, request.planned_steps) if request.steps else None,
        )
        submission = SubmitUpdate(
            client_id=request.client_id,
            lease_token=request.lease_token,
            number=request.round,
            attempt=request.attempt,
            slice_digest=request.slice_digest,
            update=update,
        )
        outcome = await self._service.intake.submit_update(submission, request.enrol_key)
        reach("update.answering")
        return pb.SubmitUpdateResponse(outcome=f"SUBMIT_OUTCOME_{outcome.name}")

    async def AnswerStep(self, request: pb.AnswerStepRequest, context: Context) -> pb.AnswerStepResponse:
        """Accept a client's answer to a step of secure aggregation."""
        outcome = await self._service.masked.answer(answer_of(request), request.enrol_key, request.content)
        reach("step.answering")
        return pb.AnswerStepResponse(outcome=f"SUBMIT_OUTCOME_{outcome.name}")

    async def SubmitEvaluation(
        self, request: pb.SubmitEvaluationRequest, context: Context
    ) -> pb.SubmitEvaluationResponse:
        """Commit an evaluation."""
        if request.class_counts:
            await self._service.known_member(request.client_id, request.enrol_key)  # before the costly decoding
            state = self._service.engine.state
            # A late evaluation had the limit of its own round, and is answered as stale.
            if request.round == state.round and len(request.class_counts) > (most := max_count_bytes(state)):
                raise InvalidRequest(f"class counts: {len(request.class_counts)} bytes; at most {most} are accepted")
        submission = SubmitEvaluation(
            client_id=request.client_id,
            lease_token=request.lease_token,
            number=request.round,
            attempt=request.attempt,
            slice_digest=request.slice_digest,
            evaluation=evaluation_of(request, self._service.config),
        )
        submit = partial(self._service.intake.submit_evaluation, enrol_key=request.enrol_key)
        if request.keys:
            outcome = await self._service.masked.with_keys(submission, request.enrol_key, request.keys, submit)
        else:
            outcome = await submit(submission)
        reach("evaluation.answering")
        return pb.SubmitEvaluationResponse(outcome=f"SUBMIT_OUTCOME_{outcome.name}")

    async def FailTask(self, request: pb.FailTaskRequest, context: Context) -> pb.FailTaskResponse:
        """Record that a task failed, and tell the client whether it will be retried."""
        reason = request.reason[:MAX_FAILURE_CHARS]
        message = request.message[:MAX_FAILURE_CHARS]
        failure = f"{reason}: {message}" if message else reason
        who = (request.client_id, request.enrol_key, request.lease_token)
        again = await self._service.fail_task(*who, failure, is_upload=request.upload_timed_out)
        reach("failure.answering")
        return pb.FailTaskResponse(will_retry=again)

    async def ReportGain(self, request: pb.ReportGainRequest, context: Context) -> pb.ReportGainResponse:
        """Record a site's gain over local-only training."""
        await self._service.known_member(request.client_id, request.enrol_key)
        gain = Gain(
            request.alone,
            request.together,
            request.home,
            request.give_or_take,
            request.kept,
            request.metric_name,
            further={name: request.further[name] for name in FURTHER_GAIN_FIGURES if name in request.further},
        )
        await self._service.change(ReportGain(request.client_id, gain))
        return pb.ReportGainResponse()

    async def ReportRetention(self, request: pb.ReportRetentionRequest, context: Context) -> pb.ReportRetentionResponse:
        """Record what the global adapter keeps of its base model."""
        await self._service.known_member(request.client_id, request.enrol_key)
        counts = request.retention
        retention = Retention(tuple(counts.base), tuple(counts.kept))
        await self._service.change(ReportRetention(request.client_id, counts.round, retention))
        return pb.ReportRetentionResponse()

    async def ReportClearance(self, request: pb.ReportClearanceRequest, context: Context) -> pb.ReportClearanceResponse:
        """Record a site's word on the federation's result."""
        await self._service.known_member(request.client_id, request.enrol_key)
        await self._service.change(ReportClearance(request.client_id, request.round, request.clearance))
        return pb.ReportClearanceResponse()

    async def Leave(self, request: pb.LeaveRequest, context: Context) -> pb.LeaveResponse:
        """Record that a client is leaving. A client that gives a reason may never have joined."""
        await self._service.leave(request.client_id, request.enrol_key, request.reason)
        reach("leave.answering")
        return pb.LeaveResponse()

    async def _result_for(self, request: pb.PollTaskRequest, number: int, digest: str) -> pb.Result:
        """Return a round's adapter at this client's rank."""
        state = self._service.engine.state
        context = self._service.context
        rank = state.clients[request.client_id].rank
        takes_configured = self._takes_configured(request)
        remainder = await context.slices.remainder_of(digest, rank, takes_configured=takes_configured)
        first = state.training.first_round if state.training else 1
        plan = context.known_manifest.plan(
            first, request.client_id, num_rounds=state.known_rules.num_rounds, head=state.head, training=state.training
        )
        return pb.Result(
            adapter=blob_message(await context.slices.to_keep(digest, rank)),
            remainder=None if remainder is None else blob_message(remainder),
            lora_rank=rank,
            scaling=context.known_manifest.scaling(rank),
            round=number,
            plan=plan_message(plan),
            evaluation=self._evaluation(),
        )

    async def _add_whole(self, response: pb.PollTaskResponse, state: State) -> None:
        """Add what a site needs to keep and test the very weights that the operator exports."""
        context = self._service.context
        manifest = context.known_manifest
        rank = manifest.adapter.global_rank
        digest = state.best.adapter_digest if state.best else state.adapter_digest
        response.adapter_digest = digest
        response.temperature = temperature_of(manifest, state, state.result_round) or 0.0
        if response.result.lora_rank == rank or response.result.HasField("remainder"):
            adapter = blob_message(await context.slices.to_keep(digest, rank))
            whole = pb.Result(adapter=adapter, lora_rank=rank, scaling=manifest.scaling(rank), round=state.result_round)
            response.whole.CopyFrom(whole)

    def _takes_configured(self, request: pb.PollTaskRequest) -> bool:
        """Return whether the worker decodes a remainder of the federation's precision."""
        return {
            "coarse": True,
            "fine": request.takes_fine_remainder,
            "ternary": request.takes_ternary_remainder,
            "rotated": request.takes_rotated_remainder,
        }[self._service.config.adapter.remainder]

    async def _add_reference(self, task: pb.Task, *, takes_configured: bool) -> None:
        """Add the reference of DPO, replay or a scoring: the initial adapter, as a client of this rank has it."""
        if digest := self._service.context.reference_digest:
            slices = self._service.context.slices
            task.reference.CopyFrom(blob_message(await slices.slice_of(digest, task.lora_rank)))
            if remainder := await slices.remainder_of(digest, task.lora_rank, takes_configured=takes_configured):
                task.reference_remainder.CopyFrom(blob_message(remainder))

    def _summary_in(self, request: pb.JoinRequest) -> DataSummary | None:
        """Return the request's data summary, if any. Raises InvalidRequest if it does not fit the federation."""
        if not request.HasField("data"):
            return None
        model = self._service.config.model
        summary = summary_from({field.name: getattr(request.data, field.name) for field in fields(DataSummary)})
        check_summary(summary, len(class_names(model.task, model.labels)))
        return summary

    def _evaluation(self, quantity: str = "") -> pb.EvaluationPlan:
        wanted = self._service.config.evaluation
        if quantity == ANSWER_SCORES:
            return pb.EvaluationPlan(
                method=quantity,
                max_new_tokens=wanted.max_scored_tokens,
                match=wanted.match,
                max_examples=wanted.scored_answers,
                answer_metric=wanted.answer_metric,
            )
        if quantity:
            return pb.EvaluationPlan(method=quantity, match=wanted.match)
        return pb.EvaluationPlan(
            method=wanted.method,
            max_new_tokens=wanted.max_new_tokens if wanted.method == "generation" else 0,
            match=wanted.match,
            max_examples=wanted.max_examples,
            max_count_bytes=max_count_bytes(self._service.engine.state),
            metric=wanted.metric_of(self._service.config.model.task),
            answer_metric=wanted.answer_metric,
        )

    def _message_of(self, task: Task, client_id: str) -> pb.Task:
        state = self._service.engine.state
        discarded = [record.number for record in state.history if record.is_discarded] if state.changes else []
        return pb.Task(
            kind=f"TASK_KIND_{task.kind.name}",
            round=task.number,
            attempt=task.attempt,
            lease_token=task.lease_token,
            lora_rank=task.rank,
            scaling=task.scaling,
            adapter=blob_message(task.slice),
            remainder=None if task.remainder is None else blob_message(task.remainder),
            plan=plan_message(task.plan),
            evaluation=self._evaluation(task.quantity),
            deadline_seconds=task.deadline_seconds,
            time_limit_seconds=task.time_limit_seconds,
            continues_round=task.continues_round,
            transfer=None if task.transfer is None else pb.ChangeTransfer(**asdict(task.transfer)),
            steps_changed=task.steps_changed,
            rank_reason=task.rank_reason,
            rank_warning=holder_warning(state, client_id) if task.kind is Kind.TRAIN else "",
            discarded_rounds=discarded[-_MAX_DISCARDED:],
            manifest_digest=self._service.context.known_manifest.digest,
            num_rounds=state.known_rules.num_rounds,
            masked=None if task.masked is None else message_of(task.masked),
            sum_request=None if task.sum_request is None else pb.SumRequest(**asdict(task.sum_request)),
            max_change=0.0 if task.masked is None else self._service.config.aggregation.max_change or 0.0,
        )


def _metadata_of(context: Context) -> dict[str, str]:
    """Return the call's metadata. Raises InvalidRequest for a repeated raflora key, whose value would be ambiguous."""
    metadata: dict[str, str] = {}
    for key, value in context.invocation_metadata() or ():
        if str(key) in metadata and str(key).startswith("raflora-"):
            raise InvalidRequest(f"upload: the metadata key {key} appears twice")
        metadata[str(key)] = str(value)
    return metadata


def _offset_in(text: str) -> int:
    if not _OFFSET.fullmatch(text):
        raise ValueError(f"offset {text[:40]!r}")
    return int(text)
