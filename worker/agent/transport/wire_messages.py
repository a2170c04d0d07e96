"""Conversions between the worker's dataclasses and the protobuf messages of federation.proto."""

import re
from collections.abc import Mapping
from dataclasses import asdict, fields
from functools import partial
from typing import Any, Literal

from raflora.common.changes.references import ChangeTransfer, Patch
from raflora.common.errors import InvalidRequest
from raflora.common.lora.codec import WireDtype
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.privacy.queries import Query, SumRequest
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.common.text.formatting import plain
from raflora.common.transport.chunk_message import parse_chunk
from raflora.v1 import federation_pb2 as pb
from raflora.worker.agent.messages import (
    Blob,
    Exported,
    FinalAdapter,
    HandshakeResult,
    JoinDetails,
    JoinResult,
    MaskedMember,
    MaskedTask,
    ModelRequest,
    Outcome,
    Task,
    TaskKind,
)
from raflora.worker.trainer_protocol import EvaluationPlan

_MAX_TIME_LIMIT_SECONDS = 1e9  # a larger limit, or one that is not a number, stands for none
download_chunk_of = partial(parse_chunk, pb.DownloadAdapterResponse)

_MAX_TEMPERATURE = 1e3


def _read[Value: (EvaluationPlan, HandshakeResult, JoinResult, MaskedMember, MaskedTask, ModelRequest, Task)](
    kind: type[Value], message: object, /, **converted: object
) -> Value:
    """Build a dataclass from a message's fields of the same names, except for those that are already `converted`."""
    copied = {field.name: getattr(message, field.name) for field in fields(kind) if field.name not in converted}
    repeated = {
        name: tuple(value) for name, value in copied.items() if not isinstance(value, str | bytes | int | float)
    }
    values: dict[str, Any] = copied | repeated | converted
    return kind(**values)


def handshake_result_of(answer: pb.HandshakeResponse) -> HandshakeResult:
    """Convert a handshake response."""
    return _read(
        HandshakeResult,
        answer,
        model=_read(ModelRequest, answer.model),
        has_extra_core=answer.trains_core_beside,
        gives_whole_adapter=answer.hands_out_remainder,
        has_recipe_5=answer.has_recipe_5 or answer.uses_adapter_muon,  # Muon implies it, and the consent depends on it
    )


def join_request(enrolment: JoinDetails, me: Mapping[str, str], software_version: str) -> pb.JoinRequest:
    """Build a join request. `me` holds the client id and the enrollment key."""
    return pb.JoinRequest(
        protocol=enrolment.protocol,
        client_id=me["client_id"],
        enrol_key=me["enrol_key"],
        profile=pb.RankProfile(**asdict(enrolment.profile)),
        base_model_digest=enrolment.base_model_digest,
        spec=pb.AdapterSpec(**asdict(enrolment.spec)),
        software_version=software_version,
        takes_remainder=True,
        masks_updates=True,
        trains_cores=True,
        trains_cores_beside=True,
        follows_conventions=True,
        masks_cores=True,
        sums_reports=True,
        adds_noised_sums=True,
        knows_token_layers=True,
        reading=enrolment.reading,
        data=None if enrolment.data is None else pb.DataSummary(**asdict(enrolment.data)),
        preprocessing=None if enrolment.preprocessing is None else pb.Preprocessing(**asdict(enrolment.preprocessing)),
    )


def exported_in(answer: pb.PollTaskResponse) -> Exported:
    """Return how the operator exports the result. Values that no coordinator sends are dropped."""
    temperature = answer.temperature if 1 / _MAX_TEMPERATURE < answer.temperature < _MAX_TEMPERATURE else None
    digest = answer.adapter_digest if re.fullmatch("[0-9a-f]{64}", answer.adapter_digest) else ""
    return Exported(result_of(answer, "whole"), temperature, digest)


def result_of(answer: pb.PollTaskResponse, which: Literal["result", "best", "whole"] = "result") -> FinalAdapter | None:
    """Return the last or the best adapter in a poll response, if there is one."""
    if not answer.HasField(which):
        return None
    result = getattr(answer, which)
    remainder = _blob_of(result.remainder) if result.HasField("remainder") else None
    number = result.round if result.HasField("round") else None
    plan = _plan_of(result.plan) if result.HasField("plan") else None
    evaluation = _evaluation_plan_of(result.evaluation)
    return FinalAdapter(_blob_of(result.adapter), remainder, result.lora_rank, result.scaling, number, plan, evaluation)


def join_result_of(answer: pb.JoinResponse) -> JoinResult:
    """Convert a join response."""
    return _read(JoinResult, answer)


def number_bytes_of(wire_dtype: str) -> int:
    """Return the bytes per value of a wire dtype, or 0 if the dtype is unknown."""
    return WireDtype(wire_dtype).number_bytes if wire_dtype in set(WireDtype) else 0


def blob(blob: Blob) -> pb.BlobReference:
    """Convert a blob reference to protobuf."""
    return pb.BlobReference(digest=blob.digest, size_bytes=blob.size_bytes)


_KINDS = {pb.TaskKind.Value(f"TASK_KIND_{kind.name}"): kind for kind in TaskKind}
_STEPS = {pb.MaskedStep.Value(f"MASKED_STEP_{step.name}"): step for step in MaskedStep}
_OUTCOMES = {pb.SubmitOutcome.Value(f"SUBMIT_OUTCOME_{outcome.name}"): outcome for outcome in Outcome}


def task_of(task: pb.Task) -> Task:
    """Convert a task. Raises InvalidRequest for a task kind that this version does not know."""
    if task.kind not in _KINDS:
        raise InvalidRequest(f"task of round {task.round}: kind {task.kind} is unknown to this version")
    return _read(
        Task,
        task,
        kind=_KINDS[task.kind],
        adapter=_blob_of(task.adapter),
        plan=_plan_of(task.plan),
        evaluation=_evaluation_plan_of(task.evaluation),
        remainder=_blob_of(task.remainder) if task.HasField("remainder") else None,
        masked=_masked(task.masked) if task.HasField("masked") else None,
        time_limit_seconds=task.time_limit_seconds if 0 < task.time_limit_seconds < _MAX_TIME_LIMIT_SECONDS else 0.0,
        continues_round=task.continues_round if task.HasField("continues_round") else None,
        rank_reason=plain(task.rank_reason, 200),
        rank_warning=plain(task.rank_warning, 400),
        max_count_bytes=task.evaluation.max_count_bytes,
        reference=_blob_of(task.reference) if task.HasField("reference") else None,
        reference_remainder=_blob_of(task.reference_remainder) if task.HasField("reference_remainder") else None,
        sum_request=_sum_request(task.sum_request) if task.HasField("sum_request") else None,
        transfer=_transfer(task.transfer) if task.HasField("transfer") else None,
    )


def _transfer(transfer: pb.ChangeTransfer) -> ChangeTransfer:
    patches = tuple(Patch(patch.base_digest, patch.digest) for patch in transfer.patches)
    return ChangeTransfer(transfer.replica_digest, patches, transfer.accepted_digest, tuple(transfer.change_bounds))


def _sum_request(request: pb.SumRequest) -> SumRequest:
    if request.query not in set(Query) or not 0 < request.share <= 1:
        raise InvalidRequest(f"noised sum: {plain(request.query, 40)!r} with a share of {request.share:g} is not valid")
    return SumRequest(Query(request.query), request.share, request.whitening)


def _masked(task: pb.MaskedTask) -> MaskedTask:
    if task.step not in _STEPS:
        raise InvalidRequest(f"secure aggregation: step {task.step} is unknown to this version")
    members = tuple(_read(MaskedMember, member) for member in task.members)
    return _read(MaskedTask, task, step=_STEPS[task.step], members=members)


def _blob_of(reference: pb.BlobReference) -> Blob:
    return Blob(reference.digest, reference.size_bytes)


def outcome_of(outcome: pb.SubmitOutcome) -> Outcome:
    """Convert the outcome of a submission."""
    if outcome not in _OUTCOMES:
        raise InvalidRequest(f"submission: outcome {outcome} is unknown to this version")
    return _OUTCOMES[outcome]


def _plan_of(plan: pb.TrainingPlan) -> TrainingPlan:
    return TrainingPlan(**{field.name: getattr(plan, field.name.lower()) for field in fields(TrainingPlan)})


def _evaluation_plan_of(plan: pb.EvaluationPlan) -> EvaluationPlan:
    return _read(EvaluationPlan, plan, method=plan.method or "loss", match=plan.match or "exact")
