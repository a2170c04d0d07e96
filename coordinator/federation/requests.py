"""The requests that the state machine accepts, and the decisions that it makes on them in step.py.

Workers send the first eight requests, operators the next twelve, and the service itself the rest.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from math import isfinite
from typing import Any

from raflora.common.errors import InvalidRequest
from raflora.common.reports.retention import Retention
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.coordinator.federation.events import Event
from raflora.coordinator.federation.gains import Gain
from raflora.coordinator.federation.rounds import Evaluation, Kind, ReplicaRecord, SecureSum, Update
from raflora.coordinator.federation.rules import Rules
from raflora.coordinator.federation.schedule import Training
from raflora.coordinator.federation.state import Profile

# Restricted to plain ASCII, because these appear in metadata, in other systems' file names and in terminals.
_CLIENT_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")
_ENROL_KEY = re.compile(r"[!-~]{1,200}")
MAX_EXAMPLES = 1 << 32  # per client
MAX_MEMORY_BYTES = 1 << 50  # of one client's device, or of its process group
MAX_MICRO_BATCH = 1 << 20
QUANTIZATIONS = ("none", "8bit", "4bit")


class Outcome(StrEnum):
    """The outcome of a valid request. An invalid request raises an error instead."""

    ACCEPTED = "accepted"
    DUPLICATE = "duplicate"  # a repeated request; nothing changed
    STALE = "stale"  # for a round that is over
    SUPERSEDED = "superseded"  # a newer lease exists
    ROUND_CLOSED = "round_closed"  # the input list is frozen


type Decision = tuple[Outcome, tuple[Event, ...]]  # a request's outcome and the events that bring it about
NOTHING: Decision = (Outcome.DUPLICATE, ())


@dataclass(frozen=True)
class Join:
    """A client's request to join or to update its profile."""

    client_id: str
    enrol_key: str
    profile: Profile


@dataclass(frozen=True)
class Leave:
    """A client's request to leave."""

    client_id: str
    reason: str = ""  # why the client gives up; empty if it has finished or was asked to stop


@dataclass(frozen=True)
class Claim:
    """A client's request to lease its task. `slice_digest` identifies the slice that it will receive."""

    client_id: str
    kind: Kind
    number: int
    attempt: int
    slice_digest: str
    held_token: int = 0  # the lease that the same worker process already holds; 0: none or unknown
    step: MaskedStep = MaskedStep.WORK


@dataclass(frozen=True)
class SubmitUpdate:
    """A client's submission of a validated upload."""

    client_id: str
    lease_token: int
    number: int
    attempt: int
    slice_digest: str
    update: Update


@dataclass(frozen=True)
class AnswerStep:
    """A client's answer to a secure aggregation step. The content is already durable."""

    client_id: str
    lease_token: int
    number: int
    attempt: int
    step: MaskedStep
    digest: str
    of_evaluation: bool = False
    confirms: bool = False  # as in Assignment


@dataclass(frozen=True)
class SubmitEvaluation:
    """A client's submission of an evaluation."""

    client_id: str
    lease_token: int
    number: int
    attempt: int
    slice_digest: str
    evaluation: Evaluation
    keys: str = ""  # the digest of its offer for a secure sum, which is already durable


@dataclass(frozen=True)
class Fail:
    """A client's report that its task failed."""

    client_id: str
    lease_token: int
    failure: str
    is_for_want_of_room: bool = False  # the coordinator's disk is full or a slice is not built, so never final

    @property
    def is_no_evaluation(self) -> bool:
        """Whether retrying the evaluation is pointless: the site has no test data, or its policy forbids the task."""
        return self.failure.startswith(("no_test_data:", "policy_refused:"))


@dataclass(frozen=True)
class ReportGain:
    """A client's report of its gain over local-only training."""

    client_id: str
    gain: Gain


@dataclass(frozen=True)
class ReportClearance:
    """A client's word on whether a round's global adapter may be passed on."""

    client_id: str
    round: int
    clearance: str


@dataclass(frozen=True)
class ReportRetention:
    """A client's report of what a round's global adapter keeps of its base model."""

    client_id: str
    round: int
    retention: Retention


@dataclass(frozen=True)
class Pause:
    """A request to stop opening rounds."""


@dataclass(frozen=True)
class Resume:
    """A request to resume a paused or stopped federation."""


@dataclass(frozen=True)
class Stop:
    """A request to end the federation after the open round, as if that were the last one."""


@dataclass(frozen=True)
class CloseRound:
    """A request to close the open round with the results received so far."""

    number: int


# The prefix of the abort reason for a divergence, which retrying cannot fix. Journals store it, so it must not change.
DIVERGED = "the merged adapter has diverged"


@dataclass(frozen=True)
class AbortRound:
    """A request to abort the open round and discard its results."""

    number: int
    reason: str = "aborted by the operator"
    has_diverged: bool = False  # the aggregate is too large or not finite


@dataclass(frozen=True)
class Evict:
    """A request to evict a client."""

    client_id: str
    reason: str


@dataclass(frozen=True)
class Revoke:
    """A request to remove a revoked client, also from the open round, until it is enrolled again and rejoins."""

    client_id: str
    reason: str


@dataclass(frozen=True)
class Withdraw:
    """A request to erase a client permanently, except for its contributions to published adapters."""

    client_id: str


@dataclass(frozen=True)
class SetRank:
    """A request to set a client's rank from the next round on."""

    client_id: str
    rank: int


@dataclass(frozen=True)
class ChangeTraining:
    """A request to change training settings from the next round on. The values have been validated."""

    initial: Training  # the settings in the manifest
    settings: Mapping[str, Any]  # by the field names of Training
    num_rounds: int = 0  # 0: unchanged
    finish_in: str = ""  # a duration from now, or "off"; empty: unchanged
    passes: float = 0.0  # 0: unchanged


@dataclass(frozen=True)
class RollBack:
    """A request to go on from the adapter of an earlier round."""

    initial: Training  # the settings in the manifest
    number: int
    kept: tuple[int, ...] = ()  # the rounds whose adapters the caller keeps, so that one of them can become the best


@dataclass(frozen=True)
class Retrain:
    """A request to go on from the latest adapter and head that hold nothing of these clients."""

    initial: Training  # the settings in the manifest
    clients: tuple[str, ...]
    kept: tuple[int, ...]  # the rounds whose adapters the caller keeps
    start_digest: str  # the initial adapter without a computed head, which the caller keeps too


@dataclass(frozen=True)
class RequestAudit:
    """A request for a leakage test at all sites."""

    again: bool = False  # even if the global adapter has a result


@dataclass(frozen=True)
class Initialize:
    """A request to initialize the federation, once its manifest and initial adapter are durable."""

    rules: Rules
    manifest_digest: str
    adapter_digest: str


@dataclass(frozen=True)
class ChangeRules:
    """A request to apply the round rules that the coordinator was restarted with."""

    rules: Rules


@dataclass(frozen=True)
class NoteSilence:
    """A notice that a client was silent for longer than its lease, or has been heard from again."""

    client_id: str
    is_lost: bool
    heard_at: float = 0.0  # the last contact before the silence


@dataclass(frozen=True)
class NoteInvited:
    """A notice of the sites and workers that hold a join token or have enrolled with one."""

    names: tuple[str, ...]


@dataclass(frozen=True)
class Publish:
    """A request to publish a round's adapter, once the aggregation result is durable."""

    number: int
    attempt: int
    adapter_digest: str
    report_json: str
    replica: ReplicaRecord | None = None


@dataclass(frozen=True)
class PublishHead:
    """A request to adopt the head of an exchange, once its adapter and the sum of the statistics are durable."""

    attempt: int
    adapter_digest: str
    statistics_digest: str
    missing_classes: int
    site_impurities: float = 0.0  # this field and the next are as in Head
    skew_factor: float = 1.0


@dataclass(frozen=True)
class PublishSums:
    """A request to close an evaluation with the outcome of its secure sum."""

    number: int
    attempt: int
    secure: SecureSum
    totals: tuple[Evaluation, ...] = ()  # the summed sites' results, as if they were those of one site


@dataclass(frozen=True)
class Tick:
    """A notice that time has passed, which triggers any due events."""


type Request = (
    Join
    | Leave
    | Claim
    | SubmitUpdate
    | AnswerStep
    | SubmitEvaluation
    | Fail
    | ReportGain
    | ReportRetention
    | ReportClearance
    | Pause
    | Resume
    | Stop
    | CloseRound
    | AbortRound
    | Evict
    | Revoke
    | Withdraw
    | SetRank
    | ChangeTraining
    | RollBack
    | Retrain
    | RequestAudit
    | Initialize
    | ChangeRules
    | NoteSilence
    | NoteInvited
    | Publish
    | PublishHead
    | PublishSums
    | Tick
)


def check_join(request: Join) -> None:
    """Raise InvalidRequest if a join request is invalid regardless of the federation's state."""
    whose = f"client {request.client_id[:80]!r}"
    profile = request.profile
    if not _CLIENT_ID.fullmatch(request.client_id):
        raise InvalidRequest(f"{whose}: a client id is 1 to 100 letters, digits, dots, dashes or underscores")
    if not _ENROL_KEY.fullmatch(request.enrol_key):
        raise InvalidRequest(f"{whose}: an enrollment key is 1 to 200 visible ASCII characters")
    if profile.max_rank < 1 or profile.num_examples < 1:
        raise InvalidRequest(
            f"{whose}: max_rank {profile.max_rank} and num_examples {profile.num_examples}; both must be at least 1"
        )
    for name, count in (("num_examples", profile.num_examples), ("num_eval_examples", profile.num_eval_examples)):
        if count > MAX_EXAMPLES:
            raise InvalidRequest(f"{whose}: {name} {count}; at most {MAX_EXAMPLES} are accepted")
    _check_memory(profile, whose)
    # JSON cannot represent NaN or infinity, so such a value would make the journal unreadable.
    if not (isfinite(profile.examples_per_second) and profile.examples_per_second >= 0.0):
        raise InvalidRequest(
            f"{whose}: examples_per_second {profile.examples_per_second}; a finite number, not below 0, is expected"
        )


def _check_memory(profile: Profile, whose: str) -> None:
    """Raise InvalidRequest if the reported memory size or memory measurement is implausible."""
    if not 0 <= profile.memory_bytes <= MAX_MEMORY_BYTES:
        raise InvalidRequest(f"{whose}: memory_bytes {profile.memory_bytes}; 0 to {MAX_MEMORY_BYTES} is expected")
    measured = profile.measured
    if measured is None:
        return
    for name, found in (("base_bytes", measured.base_bytes), ("bytes_per_rank", measured.bytes_per_rank)):
        if not 0 <= found <= MAX_MEMORY_BYTES:
            raise InvalidRequest(f"{whose}: measured {name} {found}; 0 to {MAX_MEMORY_BYTES} is expected")
    if not 1 <= measured.micro_batch <= MAX_MICRO_BATCH:
        raise InvalidRequest(
            f"{whose}: measured micro_batch {measured.micro_batch}; 1 to {MAX_MICRO_BATCH} is expected"
        )
    if measured.quantization not in QUANTIZATIONS:
        raise InvalidRequest(
            f"{whose}: measured quantization {measured.quantization[:50]!r}; one of {', '.join(QUANTIZATIONS)} "
            "is expected"
        )
