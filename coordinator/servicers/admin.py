"""AdminService: the operator's commands. Responses describe the resulting state of the federation."""

from typing import Any, TypeAlias

import grpc.aio
import structlog

from raflora.common.text.formatting import plain
from raflora.coordinator.adjustments import budget_warning, change_request, roll_back
from raflora.coordinator.federation.events import RolledBack, TrainingChanged
from raflora.coordinator.federation.requests import AbortRound, CloseRound, Evict, Pause, Request, Resume, SetRank
from raflora.coordinator.federation.step import Transition
from raflora.coordinator.service import MAX_FAILURE_CHARS, CoordinatorService
from raflora.coordinator.servicers.training_view import change_message, training_settings
from raflora.v1 import admin_pb2 as pb
from raflora.v1 import admin_pb2_grpc

_Context: TypeAlias = grpc.aio.ServicerContext[Any, Any]
log = structlog.get_logger()


class AdminServicer(admin_pb2_grpc.AdminServiceServicer):
    """See proto/raflora/v1/admin.proto."""

    def __init__(self, service: CoordinatorService) -> None:
        self._service = service

    async def Pause(self, request: pb.PauseRequest, context: _Context) -> pb.PauseResponse:
        """Stop opening new rounds."""
        return pb.PauseResponse(explanation=await self._execute(Pause()))

    async def Resume(self, request: pb.ResumeRequest, context: _Context) -> pb.ResumeResponse:
        """Resume opening rounds."""
        return pb.ResumeResponse(explanation=await self._execute(Resume()))

    async def CloseRound(self, request: pb.CloseRoundRequest, context: _Context) -> pb.CloseRoundResponse:
        """Close the round with the results received so far."""
        return pb.CloseRoundResponse(explanation=await self._execute(CloseRound(request.round)))

    async def AbortRound(self, request: pb.AbortRoundRequest, context: _Context) -> pb.AbortRoundResponse:
        """Discard the round's results."""
        return pb.AbortRoundResponse(explanation=await self._execute(AbortRound(request.round)))

    async def EvictClient(self, request: pb.EvictClientRequest, context: _Context) -> pb.EvictClientResponse:
        """Evict a client."""
        command = Evict(request.client_id, plain(request.reason, MAX_FAILURE_CHARS) or "no reason given")
        return pb.EvictClientResponse(explanation=await self._execute(command))

    async def SetClientRank(self, request: pb.SetClientRankRequest, context: _Context) -> pb.SetClientRankResponse:
        """Set a client's rank."""
        command = SetRank(request.client_id, request.lora_rank)
        return pb.SetClientRankResponse(explanation=await self._execute(command))

    async def SetTraining(self, request: pb.SetTrainingRequest, context: _Context) -> pb.SetTrainingResponse:
        """Change training settings from the next round on."""
        service = self._service
        service.foundation.known_manifest  # noqa: B018 - raises if the federation is not initialized
        command = change_request(service.config, service.engine.state, dict(request.settings))
        transition = await service.engine.submit(command)
        return pb.SetTrainingResponse(**self._after_change(transition), warning=budget_warning(transition, command))

    async def RollBack(self, request: pb.RollBackRequest, context: _Context) -> pb.RollBackResponse:
        """Go on from the adapter of an earlier round."""
        return pb.RollBackResponse(**self._after_change(await roll_back(self._service.foundation, request.round)))

    async def RemoveSite(self, request: pb.RemoveSiteRequest, context: _Context) -> pb.RemoveSiteResponse:
        """Remove a site permanently, or preview the removal."""
        removal = self._service.removal
        removed = await (removal.preview(request.site) if request.preview else removal.remove(request.site))
        return pb.RemoveSiteResponse(
            site=removed.site,
            clients=[
                pb.RemovedClient(client_id=one.client_id, rounds=one.rounds, evaluations=one.evaluations)
                for one in removed.clients
            ],
            had_identity=removed.had_identity,
            dropped_round=removed.dropped_round,
        )

    async def _execute(self, request: Request) -> str:
        self._service.foundation.known_manifest  # noqa: B018 - raises if the federation is not initialized
        transition = await self._service.engine.submit(request)
        log.info("operator", order=type(request).__name__, outcome=transition.outcome)
        return self._service.explanation()

    def _after_change(self, transition: Transition) -> dict[str, Any]:
        made = [event.change for event in transition.events if isinstance(event, TrainingChanged | RolledBack)]
        return {
            "explanation": self._service.explanation(),
            "change": change_message(made[0]) if made else None,
            "training": training_settings(transition.state, self._service.foundation.known_manifest),
        }
