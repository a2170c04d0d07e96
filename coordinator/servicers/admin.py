"""AdminService: the operator's commands. Responses describe the resulting state of the federation."""

from collections.abc import Awaitable, Callable
from dataclasses import asdict
from functools import wraps
from typing import Any, cast

import structlog
from google.protobuf.text_format import MessageToString

from raflora.common.errors import RafloraError
from raflora.common.text.formatting import plain
from raflora.coordinator.actions import ActionLog
from raflora.coordinator.adjustments import change_request, retraining_without, roll_back
from raflora.coordinator.federation.events import RolledBack, TrainingChanged
from raflora.coordinator.federation.leaving import describe_dropped_head
from raflora.coordinator.federation.provenance import privacy_record
from raflora.coordinator.federation.requests import (
    AbortRound,
    CloseRound,
    Evict,
    Pause,
    Request,
    RequestAudit,
    Resume,
    SetRank,
    Stop,
)
from raflora.coordinator.federation.step import Transition
from raflora.coordinator.federation.transitions.changes import retrain
from raflora.coordinator.service import MAX_FAILURE_CHARS, CoordinatorService
from raflora.coordinator.servicers.interceptor import Context
from raflora.coordinator.servicers.training_view import change_message, training_settings
from raflora.coordinator.watching.participation import coverage_warning, record_with_passes
from raflora.coordinator.watching.warnings import change_warning
from raflora.v1 import admin_pb2 as pb
from raflora.v1 import admin_pb2_grpc, status_pb2

log = structlog.get_logger()


def _recorded[Method: Callable[..., Awaitable[Any]]](method: Method) -> Method:
    """Record a call and its outcome in the action log, before it is answered."""

    @wraps(method)
    async def recorded(self: AdminServicer, request: Any, context: Context) -> Any:
        outcome = "interrupted"
        try:
            response = await method(self, request, context)
            outcome = "previewed" if getattr(request, "preview", False) else "done"
            return response
        except RafloraError as error:
            outcome = f"refused: {error}"
            raise
        finally:
            await self.actions.record(
                f"{method.__name__} {MessageToString(request, as_one_line=True)}".strip(), outcome
            )

    return cast(Method, recorded)


class AdminServicer(admin_pb2_grpc.AdminServiceServicer):
    """See proto/raflora/v1/admin.proto."""

    def __init__(self, service: CoordinatorService, actions: ActionLog | None = None) -> None:
        self._service = service
        self.actions = actions or ActionLog(service.config)

    @_recorded
    async def Pause(self, request: pb.PauseRequest, context: Context) -> pb.PauseResponse:
        """Stop opening new rounds."""
        return pb.PauseResponse(explanation=await self._execute(Pause()))

    @_recorded
    async def Resume(self, request: pb.ResumeRequest, context: Context) -> pb.ResumeResponse:
        """Resume opening rounds."""
        return pb.ResumeResponse(explanation=await self._execute(Resume()))

    @_recorded
    async def Stop(self, request: pb.StopRequest, context: Context) -> pb.StopResponse:
        """End the federation after the open round."""
        explanation = await self._execute(Stop())
        state = self._service.engine.state
        return pb.StopResponse(
            explanation=explanation,
            last_round=state.round if state.has_finished else state.last_round,
            has_finished=state.has_finished and not state.is_scoring,
        )

    @_recorded
    async def CloseRound(self, request: pb.CloseRoundRequest, context: Context) -> pb.CloseRoundResponse:
        """Close the round with the results received so far."""
        return pb.CloseRoundResponse(explanation=await self._execute(CloseRound(request.round)))

    @_recorded
    async def AbortRound(self, request: pb.AbortRoundRequest, context: Context) -> pb.AbortRoundResponse:
        """Discard the round's results."""
        return pb.AbortRoundResponse(explanation=await self._execute(AbortRound(request.round)))

    @_recorded
    async def EvictClient(self, request: pb.EvictClientRequest, context: Context) -> pb.EvictClientResponse:
        """Evict a client."""
        command = Evict(request.client_id, plain(request.reason, MAX_FAILURE_CHARS) or "no reason given")
        return pb.EvictClientResponse(explanation=await self._execute(command))

    @_recorded
    async def SetClientRank(self, request: pb.SetClientRankRequest, context: Context) -> pb.SetClientRankResponse:
        """Set a client's rank."""
        command = SetRank(request.client_id, request.lora_rank)
        return pb.SetClientRankResponse(explanation=await self._execute(command))

    @_recorded
    async def SetTraining(self, request: pb.SetTrainingRequest, context: Context) -> pb.SetTrainingResponse:
        """Change training settings from the next round on."""
        service = self._service
        _ = service.context.known_manifest  # raises before the federation is initialized
        command = change_request(service.config, service.engine.state, dict(request.settings))
        transition = await service.engine.submit(command)
        warning = change_warning(transition, command)
        return pb.SetTrainingResponse(**self._after_change(transition), warning=warning)

    @_recorded
    async def RollBack(self, request: pb.RollBackRequest, context: Context) -> pb.RollBackResponse:
        """Go on from the adapter of an earlier round."""
        transition = await roll_back(self._service.context, request.round)
        sites = privacy_record(transition.state, request.round).sites
        answer = self._after_change(transition)
        for site in [site for site in sites if site.has_withdrawn and site.holds_data][:1]:
            answer["explanation"] += (
                f"; this adapter holds data of {site.client_id}: see `raflora site remove --retrain`"
            )
        return pb.RollBackResponse(**answer)

    @_recorded
    async def RemoveSite(self, request: pb.RemoveSiteRequest, context: Context) -> pb.RemoveSiteResponse:
        """Remove a site permanently, or preview the removal."""
        removal = self._service.removal
        retraining = ""
        removed = await removal.preview(request.site)
        if request.retrain and removed.clients:
            retraining = await self._retrain(request, tuple(one.client_id for one in removed.clients))
        elif not request.preview:
            removed = await removal.remove(request.site)
        return pb.RemoveSiteResponse(
            site=removed.site,
            clients=[pb.RemovedClient(**asdict(one)) for one in removed.clients],
            retraining=retraining,
            had_identity=removed.had_identity,
            dropped_round=removed.dropped_round,
        )

    @_recorded
    async def AuditSites(self, request: pb.AuditSitesRequest, context: Context) -> pb.AuditSitesResponse:
        """Request a leakage test at all sites, or return its result."""
        explanation = await self._execute(RequestAudit(request.again))
        state = self._service.engine.state
        manifest = self._service.context.known_manifest
        is_open = state.open is not None and bool(state.open.quantity)
        if state.wants_audit:
            explanation = "the sites will test the adapter once training has finished, or after `raflora pause`"
        elif not is_open:
            explanation = state.audits[-1].withheld
        return pb.AuditSitesResponse(
            explanation=explanation,
            warning=coverage_warning(manifest, state),
            is_pending=state.wants_audit or is_open,
            round=state.adapter_round,
            privacy=status_pb2.PrivacyRecord(**asdict(record_with_passes(state, manifest, state.adapter_round))),
        )

    async def _retrain(self, request: pb.RemoveSiteRequest, clients: tuple[str, ...]) -> str:
        """Remove a site and go on without its data, unless that is refused at the outset."""
        service = self._service
        engine = self._service.engine
        async with retraining_without(service.context, clients) as command:
            _, events = retrain(engine.state, command, engine.now)
            if not request.preview:
                await service.removal.remove(request.site)
                events = (await engine.submit(command)).events
        if not (found := [event for event in events if isinstance(event, RolledBack) and event.retraining]):
            return "the global adapter and its head hold nothing of this site"
        sentences = [found[0].change.sentence]
        if found[0].retraining and found[0].retraining.dropped_head:
            sentences.append(describe_dropped_head(engine.state.known_rules))
        return "\n".join(sentences if request.preview else [*sentences, service.explanation()])

    async def _execute(self, request: Request) -> str:
        if not self._service.engine.state.manifest_digest:  # the status shows a federation before its manifest is read
            self._service.context.known_manifest  # noqa: B018 - raises NothingPublished
        transition = await self._service.engine.submit(request)
        log.info("operator", order=type(request).__name__, outcome=transition.outcome)
        return self._service.explanation()

    def _after_change(self, transition: Transition) -> dict[str, Any]:
        made = [event.change for event in transition.events if isinstance(event, TrainingChanged | RolledBack)]
        return {
            "explanation": self._service.explanation(),
            "change": change_message(made[0]) if made else None,
            "training": training_settings(transition.state, self._service.context.known_manifest),
        }
