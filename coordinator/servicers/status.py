"""StatusService: read-only RPCs for monitoring a federation and fetching its adapter."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from dataclasses import asdict, replace

from raflora.common.errors import InvalidRequest, UnknownBlob
from raflora.common.lora.codec import Layout
from raflora.common.transport.prefetch import one_ahead
from raflora.common.transport.transfer import check_digest, chunks_of
from raflora.coordinator.actions import ActionLog
from raflora.coordinator.federation.state import Phase
from raflora.coordinator.global_adapter.publishing import protection_of, temperature_of
from raflora.coordinator.identity.caller import presented_subject
from raflora.coordinator.membership.preprocessing_check import trained_preprocessing
from raflora.coordinator.round_zero import without_late_statistics
from raflora.coordinator.service import CoordinatorService, PublishedSlice
from raflora.coordinator.servicers.interceptor import Context
from raflora.coordinator.servicers.reports_view import data_report
from raflora.coordinator.servicers.status_view import SharedStatus, client_summary, initial_round, round_summary
from raflora.coordinator.watching.participation import record_with_passes
from raflora.v1 import federation_pb2, status_pb2_grpc
from raflora.v1 import status_pb2 as pb

MAX_PAGE = 100
_DEFAULT_PAGE = 20
_MAX_EXPORTS = 1000  # remembered, so that the call that continues one is not recorded as another
_WATCH_PAUSE_SECONDS = 0.5  # at most twice a second
_WATCH_IDLE_SECONDS = 2.0  # refresh this often anyway, since progress within a round produces no event


class StatusServicer(status_pb2_grpc.StatusServiceServicer):
    """See proto/raflora/v1/status.proto."""

    def __init__(self, service: CoordinatorService, actions: ActionLog | None = None) -> None:
        self._service = service
        self._actions = actions or ActionLog(service.config)
        self._exports: deque[str] = deque(maxlen=_MAX_EXPORTS)  # each one's caller and digest
        self._status = SharedStatus(service)

    async def GetStatus(self, request: pb.GetStatusRequest, context: Context) -> pb.GetStatusResponse:
        """Return the federation's current status."""
        return pb.GetStatusResponse(status=self._status.newest())

    async def WatchStatus(
        self, request: pb.WatchStatusRequest, context: Context
    ) -> AsyncIterator[pb.WatchStatusResponse]:
        """Stream status updates until the federation finishes or the coordinator stops."""
        engine = self._service.engine
        while True:
            version = engine.changes.version
            is_last = engine.state.phase is Phase.FINISHED or engine.changes.is_over
            yield pb.WatchStatusResponse(status=self._status.newest())
            if is_last:
                return
            await asyncio.sleep(_WATCH_PAUSE_SECONDS)
            await engine.changes.wait(version, _WATCH_IDLE_SECONDS)

    async def ListRounds(self, request: pb.ListRoundsRequest, context: Context) -> pb.ListRoundsResponse:
        """List the finished rounds, oldest first."""
        state = self._service.engine.state
        size = _page_size(request.page_size)
        records = [r for r in state.history if r.number > request.after_round]
        initial = None if request.after_round else initial_round(state)
        rounds = [round_summary(state, self._service.context.known_manifest, record) for record in records[:size]]
        return pb.ListRoundsResponse(rounds=rounds, more=len(records) > size, initial_round=initial)

    async def ListClients(self, request: pb.ListClientsRequest, context: Context) -> pb.ListClientsResponse:
        """List every client that has ever joined, sorted by ID."""
        size = _page_size(request.page_size)
        known = self._service.engine.state.clients
        clients = [known[name] for name in sorted(known) if name > request.after_client_id]
        summaries = [client_summary(self._service, client) for client in clients[:size]]
        return pb.ListClientsResponse(clients=summaries, more=len(clients) > size)

    async def GetDataReport(self, request: pb.GetDataReportRequest, context: Context) -> pb.GetDataReportResponse:
        """Describe the sites' data."""
        report = await asyncio.to_thread(data_report, self._service.engine.state, self._service.config)
        return pb.GetDataReportResponse(report=report)

    async def FetchAdapter(
        self, request: pb.FetchAdapterRequest, context: Context
    ) -> AsyncIterator[pb.FetchAdapterResponse]:
        """Stream a published adapter truncated to a rank: first a header, then the bytes from the offset."""
        found = await self._service.published_slice(
            request.lora_rank, best=request.best, round=request.round, initial=request.initial
        )
        if request.digest and check_digest(request.digest, "FetchAdapter") != found.reference.digest:
            which = "best" if request.best else "newest"
            raise UnknownBlob(f"adapter {request.digest[:12]} is no longer the {which}; start again without a digest")
        if request.header_only:
            yield pb.FetchAdapterResponse(header=self._header(found))
            return
        await self._record_download(request, found)
        yield pb.FetchAdapterResponse(header=self._header(found))
        path = await self._service.context.path_of(found.reference.digest)
        async for data in one_ahead(chunks_of(path, request.offset)):
            self._service.counters.bytes_sent += len(data)
            yield pb.FetchAdapterResponse(data=data)

    async def _record_download(self, request: pb.FetchAdapterRequest, found: PublishedSlice) -> None:
        """Record a call that gets adapter bytes. Its fields can change the words of the entry, but not prevent it."""
        export = f"{presented_subject()} {found.reference.digest}"
        what = f"round {found.round} at rank {found.rank}"
        if request.digest and not request.starts_export and export in self._exports:
            await self._actions.record(f"continue the download of {what} from byte {request.offset}")
        else:
            self._exports.append(export)
            await self._actions.record(f"export {what}")

    def _header(self, found: PublishedSlice) -> pb.AdapterHeader:
        state = self._service.engine.state
        state = state if found.round else without_late_statistics(state)
        manifest = self._service.context.known_manifest
        used, differs = trained_preprocessing(state, prefers_chat=manifest.model.prefer_chat)
        inherited = self._service.config.adapter.initial_findings
        privacy = replace(record_with_passes(state, manifest, found.round), initial_findings=inherited)
        return pb.AdapterHeader(
            digest=found.reference.digest,
            size_bytes=found.reference.size_bytes,
            float32_bytes=Layout(manifest.spec, found.rank).size_bytes,
            lora_rank=found.rank,
            scaling=manifest.scaling(found.rank),
            round=found.round,
            base_model=manifest.model.base_model,
            base_model_digest=manifest.base_model_digest,
            task=manifest.model.task,
            modules=[module.name for module in manifest.spec.modules],
            modules_to_save=manifest.adapter.modules_to_save,
            labels=manifest.model.labels,
            preprocessing=None if used is None else federation_pb2.Preprocessing(**asdict(used)),
            preprocessing_differs=differs,
            protection=federation_pb2.Protection(**asdict(protection_of(manifest, state, found.round))),
            privacy=pb.PrivacyRecord(**asdict(privacy)),
            chat_template=manifest.warm_start.chat_template if manifest.warm_start else "",
            temperature=temperature_of(manifest, state, found.round),
            skipped_rounds=sorted(set(range(1, found.round)) - state.lineage_of(found.round)),
        )


def _page_size(requested: int) -> int:
    if requested > MAX_PAGE:
        raise InvalidRequest(f"page_size {requested}: at most {MAX_PAGE}")
    return requested or _DEFAULT_PAGE
