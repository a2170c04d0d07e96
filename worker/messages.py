"""What worker and coordinator tell each other, as values. Nothing here knows protobuf or gRPC.

Text that the coordinator sends is cleaned as it comes in, so that no log line and no terminal ever obeys it.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum

from raflora.common.lora.adapter import AdapterSpec
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.common.text.formatting import plain
from raflora.worker.trainer_protocol import EvaluationPlan, ModelOrder

MAX_TEXT_CHARACTERS = 1000  # of anything that the coordinator says and a person may read
_MOST_WARNINGS = 8  # of one answer


def printable(text: str, longest: int = MAX_TEXT_CHARACTERS) -> str:
    """As raflora.common.text.formatting has it, of what the coordinator says."""
    return plain(text, longest)


class TaskKind(Enum):
    """What a task asks for."""

    TRAIN = "train"
    EVALUATE = "evaluate"


class Outcome(Enum):
    """What became of a submission; all of these are normal life."""

    ACCEPTED = "accepted"
    DUPLICATE = "duplicate"  # the same again after a lost answer; it counts once
    STALE = "stale"
    SUPERSEDED = "superseded"  # a newer lease of the task exists
    ROUND_CLOSED = "round_closed"


@dataclass(frozen=True)
class ModelRequest:
    """What the federation trains."""

    base_model: str
    base_model_digest: str  # empty until it is fixed
    task: str
    labels: tuple[str, ...]
    target_modules: tuple[str, ...]
    modules_to_save: tuple[str, ...]
    global_rank: int
    seed: int

    def __post_init__(self) -> None:
        # A name for people: what is loaded, the site's own settings say.
        object.__setattr__(self, "base_model", printable(self.base_model))


@dataclass(frozen=True)
class Welcome:
    """The answer to the handshake."""

    protocol: int
    federation: str
    model: ModelRequest
    batch_size: int = 0  # of the rounds to come, for whoever measures before; 0: not told
    lora_dropout: float = 0.0
    rank_levels: tuple[int, ...] = ()  # that ranks are granted from; empty: the operator's policy has none
    memory_share: float = 0.0  # of a device's memory that a training step may take; 0: not told
    trains_core: bool = False  # all clients train cores of the global rank, and no LoRA factors of their own
    has_core_beside: bool = False  # all clients train a core of the global rank beside their slices
    gives_whole_adapter: bool = False  # clients get the frozen rest of the global adapter, too
    min_organisations: int = 0  # in every sum that the coordinator learns; 0: it gets each update as it is
    software_version: str = ""  # the coordinator's

    def __post_init__(self) -> None:
        object.__setattr__(self, "software_version", printable(self.software_version))

    @property
    def core_beside(self) -> int:
        """The rank of the core that is trained beside slices; 0: none is."""
        return self.model.global_rank if self.has_core_beside else 0

    def order_for(self, rank: int) -> ModelOrder:
        """What a trainer loads for a worker of this rank."""
        model = self.model
        return ModelOrder(
            task=model.task,
            labels=model.labels,
            target_modules=model.target_modules,
            modules_to_save=model.modules_to_save,
            lora_rank=min(rank, model.global_rank),
            seed=model.seed,
            trains_core=self.trains_core,
            core_beside=self.core_beside,
        )


@dataclass(frozen=True)
class MemoryMeasurement:
    """What a dry training step took here: a straight line over the rank (raflora.v1.MemoryMeasurement)."""

    base_bytes: int
    bytes_per_rank: int
    micro_batch: int
    quantization: str


@dataclass(frozen=True)
class PrivacyClaim:
    """What this site says of its differential privacy (raflora.v1.PrivacyClaim)."""

    epsilon: float
    delta: float


@dataclass(frozen=True)
class RankProfile:
    """What this client can afford and holds."""

    max_rank: int
    device: str
    memory_bytes: int
    num_examples: int  # of training; of an evaluator, of its test data
    examples_per_second: float = 0.0  # 0: not measured
    measured: MemoryMeasurement | None = None
    evaluates_only: bool = False
    num_eval_examples: int = 0  # 0: not told
    privacy: PrivacyClaim | None = None


@dataclass(frozen=True)
class Enrolment:
    """What a client shows to get a place."""

    protocol: int
    profile: RankProfile
    base_model_digest: str
    spec: AdapterSpec
    reading: Mapping[str, str] = field(default_factory=dict)  # digests of what the tokenizer or the like does


@dataclass(frozen=True)
class Place:
    """A place in the federation."""

    lora_rank: int
    manifest_digest: str
    heartbeat_seconds: float
    wire_dtype: str
    status_sentence: str
    rank_reason: str = ""  # why this rank
    warnings: tuple[str, ...] = ()  # what the site should look at

    def __post_init__(self) -> None:
        object.__setattr__(self, "warnings", tuple(map(printable, self.warnings[:_MOST_WARNINGS])))
        object.__setattr__(self, "status_sentence", printable(self.status_sentence))
        object.__setattr__(self, "rank_reason", printable(self.rank_reason))


@dataclass(frozen=True)
class Blob:
    """Bytes by content."""

    digest: str
    size_bytes: int


@dataclass(frozen=True)
class MaskedMember:
    """One member of a masked sum (raflora.v1.MaskedMember)."""

    client_id: str
    lora_rank: int
    keys: bytes
    sealed: bytes
    has_arrived: bool


@dataclass(frozen=True)
class MaskedTask:
    """What a masked round asks for (raflora.v1.MaskedTask)."""

    step: MaskedStep
    min_organisations: int
    members: tuple[MaskedMember, ...]


@dataclass(frozen=True)
class Task:
    """One order, held by a lease."""

    kind: TaskKind
    round: int
    attempt: int
    lease_token: int
    lora_rank: int
    scaling: float
    adapter: Blob
    plan: TrainingPlan
    manifest_digest: str
    evaluation: EvaluationPlan = field(default_factory=EvaluationPlan)
    remainder: Blob | None = None  # the frozen directions above lora_rank
    num_rounds: int = 0  # that the federation is to have, as announced now; 0: not told
    masked: MaskedTask | None = None  # None: the update is sent as it is
    max_change: float = 0.0  # times what is usual that masked changes may reach; 0: any
    deadline_seconds: float = 0.0  # from when it was handed out; 0: it has none

    def __post_init__(self) -> None:
        object.__setattr__(self, "manifest_digest", printable(self.manifest_digest))


@dataclass(frozen=True)
class Result:
    """The last adapter of a federation that is over, for this client to keep."""

    adapter: Blob
    remainder: Blob | None  # as of a task
    lora_rank: int
    scaling: float


@dataclass(frozen=True)
class Polled:
    """The answer to a poll: at most one task."""

    tasks: tuple[Task, ...]
    is_finished: bool
    status_sentence: str
    result: Result | None = None  # for who wants it, once all is over

    def __post_init__(self) -> None:
        object.__setattr__(self, "status_sentence", printable(self.status_sentence))


@dataclass(frozen=True)
class Progress:
    """Where the work on a task stands."""

    activity: str
    step: int = 0
    total_steps: int = 0
    train_loss: float = 0.0
    waiting_seconds: float = 0.0  # for its turn on a device that other workers use, too


@dataclass(frozen=True)
class Update:
    """What a client commits after training."""

    task: Task
    blob: Blob
    num_examples: int
    metrics: Mapping[str, float]
    training_seconds: float


@dataclass(frozen=True)
class Evaluation:
    """What a client commits after evaluating."""

    task: Task
    num_examples: int
    metrics: Mapping[str, float]
