"""The messages between worker and coordinator as plain dataclasses, independent of protobuf and gRPC.

Text from the coordinator is sanitized on arrival, so that it cannot inject control sequences into logs or terminals.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum

from raflora.common.changes.references import ChangeTransfer
from raflora.common.lora.adapter import AdapterSpec
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.modes import Protection, TrainedParts
from raflora.common.privacy.queries import SumRequest
from raflora.common.recipe.defaults import defaults_of
from raflora.common.reports.data_summary import DataSummary
from raflora.common.reports.knowledge import FACT_COUNTS
from raflora.common.reports.preprocessing import Preprocessing
from raflora.common.reports.quantities import asked_sums
from raflora.common.reports.sums import Sums
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.common.tasks import CAUSAL_LM
from raflora.common.text.formatting import plain
from raflora.worker.trainer_protocol import EvaluationPlan, ModelOrder

MAX_TEXT_CHARACTERS = 1000  # limit for any human-readable text from the coordinator
_MAX_WARNINGS = 8  # per response


def printable(text: str, longest: int = MAX_TEXT_CHARACTERS) -> str:
    """Sanitize and truncate text from the coordinator with `raflora.common.text.formatting.plain`."""
    return plain(text, longest)


class TaskKind(Enum):
    """The type of a task."""

    TRAIN = "train"
    EVALUATE = "evaluate"
    STATISTICS = "statistics"  # compute and upload head statistics


class Outcome(Enum):
    """The outcome of a submission. None of these is an error."""

    ACCEPTED = "accepted"
    DUPLICATE = "duplicate"  # a retry after a lost response; the submission counts once
    STALE = "stale"
    SUPERSEDED = "superseded"  # a newer lease of the task exists
    ROUND_CLOSED = "round_closed"


@dataclass(frozen=True)
class ModelRequest:
    """The model and adapter configuration that the federation trains."""

    base_model: str
    base_model_digest: str  # empty until the federation has pinned its base model
    task: str
    labels: tuple[str, ...]
    target_modules: tuple[str, ...]
    modules_to_save: tuple[str, ...]
    global_rank: int
    seed: int
    prefers_chat: bool = False
    chat_template: str = ""  # replaces the base model's; empty: none
    has_reference: bool = False  # DPO's reference is the initial adapter, which comes with every task

    def __post_init__(self) -> None:
        # The name is for display only. The site's own settings decide which model is loaded.
        object.__setattr__(self, "base_model", printable(self.base_model))


@dataclass(frozen=True)
class HandshakeResult:
    """The coordinator's response to the handshake."""

    protocol: int
    federation: str
    model: ModelRequest
    batch_size: int = 0  # of the upcoming rounds, for profiling before the join; 0: not reported
    lora_dropout: float = 0.0
    rank_levels: tuple[int, ...] = ()  # ranks that may be granted; empty: the rank policy has no levels
    memory_share: float = 0.0  # fraction of device memory that a training step may use; 0: not reported
    trains_core: bool = False  # all clients train core matrices of the global rank instead of LoRA factors
    has_extra_core: bool = False  # all clients train a core matrix of the global rank in addition to their slices
    gives_whole_adapter: bool = False  # clients also receive the frozen remainder of the global adapter
    min_organisations: int = 0  # per secure aggregation sum; 0: no secure aggregation
    software_version: str = ""  # the coordinator's
    wants_statistics: bool = False  # the head is computed from the sites' head statistics
    wants_reports: bool = False  # the coordinator accepts a data summary and class counts
    initial_adapter_digest: str = ""  # of the adapter of a warm start; empty: there is none
    wants_sums: tuple[str, ...] = ()  # the further quantities that the coordinator adds up
    sums_reports: bool = False  # evaluations and data summaries are summed securely
    epsilon: float = 0.0  # the budget that a private federation proposes; 0: it asks for no noised sums
    plans_rounds: bool = field(default=False, kw_only=True)  # it derives the rounds from a number of passes
    max_passes: float = field(default=0.0, kw_only=True)  # the most that it makes by itself; 0: not known
    has_recipe_5: bool = field(default=False, kw_only=True)  # the plans will name it
    uses_adapter_muon: bool = field(default=False, kw_only=True)  # as in TrainingPlan
    freezes_token_layers: bool = field(default=False, kw_only=True)  # as in TrainingPlan
    uses_replay: bool = field(default=False, kw_only=True)  # likewise
    wants_retention: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        object.__setattr__(self, "initial_adapter_digest", printable(self.initial_adapter_digest))
        object.__setattr__(self, "software_version", printable(self.software_version))

    @classmethod
    def by_default(cls, model: ModelRequest) -> HandshakeResult:
        """Return what a check of the data assumes without a coordinator: the defaults of `raflora init`."""
        usual = defaults_of(model.task)
        is_chat = usual.recipe == "chat"
        found = cls(0, "", model, usual.batch_size, has_recipe_5=is_chat, uses_adapter_muon=is_chat)
        return replace(found, wants_sums=(FACT_COUNTS,), plans_rounds=True) if model.task == CAUSAL_LM else found

    @property
    def protection(self) -> Protection:
        """What the coordinator sees of a site's updates."""
        return Protection.of(is_masked=self.min_organisations > 0, is_noised=bool(self.epsilon))

    @property
    def trained_parts(self) -> TrainedParts:
        """What the sites train."""
        return TrainedParts.of(trains_core=self.trains_core, has_extra_core=self.has_extra_core)

    @property
    def asked_sums(self) -> tuple[str, ...]:
        """The names of the sums over sites that the federation asks for."""
        return asked_sums(
            self.model.task,
            statistics=self.wants_statistics,
            reports=self.wants_reports,
            others=self.wants_sums,
            protection=self.protection,
        )

    @property
    def extra_core_rank(self) -> int:
        """The rank of the core matrix trained in addition to the slice; 0 if there is none."""
        return self.model.global_rank if self.has_extra_core else 0

    def order_for(self, rank: int) -> ModelOrder:
        """Return the model description that the trainer loads for a worker of this rank."""
        model = self.model
        return ModelOrder(
            task=model.task,
            labels=model.labels,
            target_modules=model.target_modules,
            modules_to_save=model.modules_to_save,
            lora_rank=min(rank, model.global_rank),
            seed=model.seed,
            trains_core=self.trains_core,
            extra_core_rank=self.extra_core_rank,
            prefers_chat=model.prefers_chat,
            chat_template=model.chat_template,
            has_reference=model.has_reference,
            has_noised_sums=self.protection is Protection.PRIVATE,
            computes_head=self.wants_statistics,
            trains_all_facts=FACT_COUNTS in self.asked_sums and self.plans_rounds,
        )


@dataclass(frozen=True)
class MemoryMeasurement:
    """Peak memory of a dry-run training step, as a linear function of the rank (raflora.v1.MemoryMeasurement)."""

    base_bytes: int
    bytes_per_rank: int
    micro_batch: int
    quantization: str


@dataclass(frozen=True)
class PrivacyClaim:
    """The differential privacy parameters that this site reports (raflora.v1.PrivacyClaim)."""

    epsilon: float
    delta: float
    shares_noise: bool = False
    unit: str = ""  # "person", "record" or "group"; empty: not known
    group_by: str = ""  # what tells the persons or groups apart, such as a column's name


@dataclass(frozen=True)
class RankProfile:
    """This client's training capacity and data size."""

    max_rank: int
    device: str
    memory_bytes: int
    num_examples: int  # training examples; for an evaluator, test examples
    examples_per_second: float = 0.0  # 0: not measured
    measured: MemoryMeasurement | None = None
    evaluates_only: bool = False
    num_eval_examples: int = 0  # 0: not reported
    privacy: PrivacyClaim | None = None
    sends_statistics: bool = False  # this site may be asked for head statistics
    min_round_examples: int = 0  # 0: this site takes no short rounds
    scores_answers: bool = False
    batched_examples: int = 0  # that would fill as many batches as the packed or split records; 0: `num_examples`


@dataclass(frozen=True)
class JoinDetails:
    """The contents of a join request."""

    protocol: int
    profile: RankProfile
    base_model_digest: str
    spec: AdapterSpec
    reading: Mapping[str, str] = field(default_factory=dict)  # digests of preprocessing behavior (tokenizer etc.)
    data: DataSummary | None = None
    preprocessing: Preprocessing | None = None


@dataclass(frozen=True)
class JoinResult:
    """The coordinator's response to a join request."""

    lora_rank: int
    manifest_digest: str
    heartbeat_seconds: float
    wire_dtype: str
    status_sentence: str
    rank_reason: str = ""  # why this rank was granted
    warnings: tuple[str, ...] = ()  # problems that the site should check
    initial_findings: tuple[str, ...] = ()  # on the adapter of the warm start

    def __post_init__(self) -> None:
        object.__setattr__(self, "warnings", tuple(map(printable, self.warnings[:_MAX_WARNINGS])))
        object.__setattr__(self, "status_sentence", printable(self.status_sentence))
        object.__setattr__(self, "rank_reason", printable(self.rank_reason))


@dataclass(frozen=True)
class Blob:
    """A content-addressed reference to a file."""

    digest: str
    size_bytes: int


@dataclass(frozen=True)
class MaskedMember:
    """One participant in a secure aggregation sum (raflora.v1.MaskedMember)."""

    client_id: str
    lora_rank: int
    keys: bytes
    sealed: bytes
    has_arrived: bool
    confirmation: bytes = b""


@dataclass(frozen=True)
class MaskedTask:
    """The secure aggregation step that a task requests (raflora.v1.MaskedTask)."""

    step: MaskedStep
    min_organisations: int
    members: tuple[MaskedMember, ...]
    offers_confirmation: bool = False


@dataclass(frozen=True)
class Task:
    """One unit of work from the coordinator, held under a lease."""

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
    num_rounds: int = 0  # total number of rounds, as currently announced; 0: not reported
    masked: MaskedTask | None = None  # None: no secure aggregation
    max_change: float = 0.0  # clipping threshold for a masked update, as a multiple of the typical change; 0: none
    deadline_seconds: float = 0.0  # measured from the assignment; 0: no deadline
    max_count_bytes: int = 0  # the size limit of an evaluation's class counts; 0: none are wanted
    steps_changed: bool = False  # the steps, epochs or batch size differ from those in the manifest
    rank_reason: str = field(default="", kw_only=True)  # why `lora_rank` is below the granted rank, if it is
    rank_warning: str = field(default="", kw_only=True)  # how this site's rank holds others down, if it does
    discarded_rounds: tuple[int, ...] = ()  # by rollbacks
    reference: Blob | None = None  # DPO's reference, in the form of `adapter`; None: the base model
    reference_remainder: Blob | None = None
    sum_request: SumRequest | None = None  # in a private federation
    time_limit_seconds: float = field(default=0.0, kw_only=True)  # for training and upload, or a sample; 0: none
    continues_round: int | None = field(default=None, kw_only=True)  # see positions.py; None: no cursor
    transfer: ChangeTransfer | None = field(default=None, kw_only=True)  # None: slices and updates travel whole

    def __post_init__(self) -> None:
        object.__setattr__(self, "manifest_digest", printable(self.manifest_digest))


@dataclass(frozen=True)
class FinalAdapter:
    """The final adapter of a finished federation, for this client to keep."""

    adapter: Blob
    remainder: Blob | None  # as in Task
    lora_rank: int
    scaling: float
    round: int | None = None  # None: the coordinator does not say
    plan: TrainingPlan | None = None  # of a round, for a site that joined late
    evaluation: EvaluationPlan = field(default_factory=EvaluationPlan)


@dataclass(frozen=True)
class Exported:
    """The best adapter, or else the last, as the operator exports it."""

    whole: FinalAdapter | None = None  # None: this site gets only its slice
    temperature: float | None = None
    digest: str = ""  # as the status shows it


@dataclass(frozen=True)
class PollResult:
    """The response to a poll, with at most one task."""

    tasks: tuple[Task, ...]
    is_finished: bool
    status_sentence: str
    result: FinalAdapter | None = None  # set if the client requested it and the federation has finished
    best: FinalAdapter | None = None  # likewise, if a round counts as the best
    result_warning: str = ""  # why the status advises against that adapter
    exported: Exported = Exported()

    def __post_init__(self) -> None:
        object.__setattr__(self, "result_warning", printable(self.result_warning))
        object.__setattr__(self, "status_sentence", printable(self.status_sentence))


@dataclass(frozen=True)
class Progress:
    """The progress of a task, as reported in heartbeats."""

    activity: str
    step: int = 0
    total_steps: int = 0
    train_loss: float = 0.0
    waiting_seconds: float = 0.0  # time spent waiting for a time-shared device
    is_advancing: bool = False  # since the last heartbeat


@dataclass(frozen=True)
class Update:
    """The result that a client submits after training."""

    task: Task
    blob: Blob
    num_examples: int
    metrics: Mapping[str, float]
    training_seconds: float
    steps: int = 0  # of a partial update; 0: it is complete
    planned_steps: int = 0


@dataclass(frozen=True)
class Evaluation:
    """The result that a client submits after an evaluation."""

    task: Task
    num_examples: int
    metrics: Mapping[str, float]
    class_counts: bytes = b""
    counts_status: str = ""  # a CountsStatus; empty: the federation does not ask for counts
    sums: Sums = field(default_factory=dict)
    keys: bytes = b""  # the offer for a secure sum, in place of the results
    test_version: int = 0  # how often the test records have changed
