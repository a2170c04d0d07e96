"""Conversions between the messages of federation.proto and the coordinator's values. Decoding checks their limits."""

import math
from dataclasses import asdict, replace

from raflora.common.errors import InvalidRequest
from raflora.common.lora.adapter import MAX_AXES, MAX_TENSORS, AdapterSpec, ModuleShape, TensorShape
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.modes import Protection
from raflora.common.reports.preprocessing import Preprocessing, check_preprocessing, preprocessing_from
from raflora.common.reports.protection import MAX_GROUP_BY_CHARS
from raflora.common.reports.quantities import checked_sums
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.common.text.formatting import plain
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.claims import UNITS, PrivacyClaim
from raflora.coordinator.federation.requests import AnswerStep
from raflora.coordinator.federation.rounds import Evaluation
from raflora.coordinator.federation.state import MeasuredMemory
from raflora.coordinator.global_adapter.slices import BlobReference
from raflora.coordinator.incoming.class_counts import with_counts
from raflora.coordinator.incoming.intake import MAX_METRICS
from raflora.coordinator.secure_aggregation.relay import MaskedTask
from raflora.coordinator.servicers.handshake import wanted_sums
from raflora.v1 import federation_pb2 as pb

MAX_WORD_CHARS = 50  # for short strings such as an activity or a version
_STEPS = {step: pb.MaskedStep.Value(f"MASKED_STEP_{step.name}") for step in MaskedStep}
_ANSWERED = {number: step for step, number in _STEPS.items() if step is not MaskedStep.MASK}
_ANSWERED_IN_EVALUATION = {number: step for step, number in _STEPS.items() if step is not MaskedStep.WORK}


def plan_message(plan: TrainingPlan) -> pb.TrainingPlan:
    """Encode a training plan."""
    return pb.TrainingPlan(**{name.lower(): value for name, value in asdict(plan).items()})


def evaluation_of(request: pb.SubmitEvaluationRequest, config: CoordinatorConfig) -> Evaluation:
    """Decode an evaluation. Raises InvalidRequest if its class counts or sums do not fit the federation."""
    is_noised = config.aggregation.protection is Protection.PRIVATE  # sums then come only in the secure sum
    sums = checked_sums(
        {one.name: one.values for one in request.sums}, request.num_examples, () if is_noised else wanted_sums(config)
    )
    evaluation = Evaluation(request.num_examples, metrics_of(request))
    evaluation = with_counts(evaluation, request.class_counts, request.counts_status, config)
    return replace(evaluation, sums=sums, test_version=request.test_version or None)


def message_of(task: MaskedTask) -> pb.MaskedTask:
    """Encode a client's task for a step of secure aggregation."""
    return pb.MaskedTask(
        step=f"MASKED_STEP_{task.step.name}",
        min_organisations=task.min_organisations,
        offers_confirmation=task.offers_confirmation,
        members=map(vars, task.relayed_messages),
    )


def answer_of(request: pb.AnswerStepRequest) -> AnswerStep:
    """Decode the answer to a step, without reading its content. Raises InvalidRequest if the step takes no answer."""
    steps = _ANSWERED_IN_EVALUATION if request.of_evaluation else _ANSWERED
    if request.step not in steps:
        raise InvalidRequest(f"client {request.client_id[:80]!r}: step {request.step} does not take an answer")
    return AnswerStep(
        client_id=request.client_id,
        lease_token=request.lease_token,
        number=request.round,
        attempt=request.attempt,
        step=steps[request.step],
        digest="",
        of_evaluation=request.of_evaluation,
    )


def blob_message(blob: BlobReference) -> pb.BlobReference:
    """Encode a reference to a blob."""
    return pb.BlobReference(digest=blob.digest, size_bytes=blob.size_bytes)


def claim_of(profile: pb.RankProfile) -> PrivacyClaim | None:
    """Return the profile's privacy claim, if any. Raises InvalidRequest if epsilon or delta is out of range."""
    if not profile.HasField("privacy"):
        return None
    claim = profile.privacy
    if not (0 < claim.epsilon < math.inf and 0 < claim.delta < 1):
        raise InvalidRequest(
            f"profile.privacy: epsilon {claim.epsilon:g} and delta {claim.delta:g}; expected a finite epsilon above 0 "
            "and a delta between 0 and 1"
        )
    unit = claim.unit if claim.unit in UNITS else ""
    group_by = plain(claim.group_by, MAX_GROUP_BY_CHARS) if unit in ("person", "group") else ""
    return PrivacyClaim(claim.epsilon, claim.delta, claim.shares_noise, unit, group_by)


def measured_memory_of(profile: pb.RankProfile) -> MeasuredMemory | None:
    """Decode a profile's measured memory, if it has any."""
    if not profile.HasField("measured"):
        return None
    measured = profile.measured
    return MeasuredMemory(
        base_bytes=measured.base_bytes,
        bytes_per_rank=measured.bytes_per_rank,
        micro_batch=measured.micro_batch,
        quantization=plain(measured.quantization, MAX_WORD_CHARS),
    )


def metrics_of(request: pb.SubmitUpdateRequest | pb.SubmitEvaluationRequest) -> dict[str, float]:
    """Decode a submission's metrics. Raises InvalidRequest if there are too many."""
    if len(request.metrics) > MAX_METRICS:  # check before copying them
        raise InvalidRequest(f"{len(request.metrics)} metrics; at most {MAX_METRICS} are accepted")
    return dict(request.metrics)


def spec_of(message: pb.AdapterSpec) -> AdapterSpec:
    """Decode an adapter spec. Raises InvalidRequest if it is too large."""
    entries = len(message.modules) + len(message.tensors)
    axes = max((len(t.shape) for t in message.tensors), default=0)
    if entries > MAX_TENSORS or axes > MAX_AXES:  # check before converting them
        raise InvalidRequest(
            f"adapter spec: {entries} entries of up to {axes} axes; at most {MAX_TENSORS} of {MAX_AXES} are accepted"
        )
    return AdapterSpec(
        tuple(ModuleShape(m.name, m.out_features, m.in_features) for m in message.modules),
        tuple(TensorShape(t.name, tuple(t.shape)) for t in message.tensors),
    )


def preprocessing_in(request: pb.JoinRequest) -> Preprocessing | None:
    """Decode and check the preprocessing that a client reports, if it does."""
    if not request.HasField("preprocessing"):
        return None
    found = preprocessing_from(request.preprocessing)
    check_preprocessing(found)
    return found
