"""The protocol between the agent and its trainer process: one JSON object per line, over two pipes.

Adapter weights are passed in files, never through the pipes. This module imports neither torch nor grpc.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import cache
from typing import Any, cast, get_args

from pydantic import TypeAdapter, ValidationError

from raflora.common.errors import InvalidRequest, RafloraError
from raflora.common.lora.adapter import AdapterSpec, ModuleShape, TensorShape
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.cursor import Cursor
from raflora.common.recipe.partial_training import TimeLimit
from raflora.common.reports.counts import CountLimits
from raflora.common.reports.data_summary import DataSummary
from raflora.common.reports.preprocessing import Preprocessing
from raflora.common.reports.retention import Retention
from raflora.common.reports.sums import Sums
from raflora.worker.adapter_files.prompting import Prompting

LOSS, GENERATION, CHOICE = METHODS = ("loss", "generation", "choice")  # evaluation methods
EXACT, LAST_NUMBER = MATCHES = ("exact", "last-number")  # how a generated answer is compared with the reference
VALIDATION = "validation"  # the part of the held-out records by which a site chooses its adapter
UNDIVIDED = "undivided"  # all of them serve that choice if they are too few for a reported score
TEST = "test"  # the other part, on which it reports
FACTS = "facts"  # those of the training records, which get only their counts
TRAINED = "trained"  # the same or, without facts, up to `max_examples` evenly spaced training examples
UNFINISHED = "unfinished_answers"  # among the metrics of the part TEST
SOCKET_OPTION = "--socket"  # extra option for a process group: the socket at which process 0 reaches the agent
# In the state folder: an Evaluate line that locates DPO's reference, which personalization needs after the last task.
REFERENCE_FILE = "reference/location.json"
REPLAY_FILE = "replay.safetensors"  # in the state folder; it holds any system message of the records
FACTS_FILE = "missed-facts.txt"  # in the state folder
MAX_LINE_BYTES = 4 << 20  # enough for a spec with thousands of modules; a longer line is not a valid message


class Diverged(RafloraError):
    """The loss or a LoRA factor is no longer finite. A smaller learning rate may help."""

    reason = "diverged"


@dataclass(frozen=True)
class ModelOrder:
    """The coordinator's part of what to load. The site's settings provide the rest (paths, device)."""

    task: str  # one of worker.policy_config.KNOWN_TASKS
    labels: tuple[str, ...]
    target_modules: tuple[str, ...]
    modules_to_save: tuple[str, ...]
    lora_rank: int  # the maximum rank that this worker will be assigned
    seed: int
    trains_core: bool = False  # train a core matrix of this rank per layer instead of LoRA factors
    extra_core_rank: int = 0  # rank of the core matrix trained in addition to the factors; 0: none
    prefers_chat: bool = False  # the default of data.chat, if the tokenizer has a chat template
    chat_template: str = ""  # replaces the base model's; empty: none
    has_reference: bool = False  # DPO's reference is the adapter that REFERENCE_FILE names, not the base model
    has_noised_sums: bool = False  # the federation is private
    computes_head: bool = False  # the federation computes the head in closed form and then keeps it frozen
    trains_all_facts: bool = False  # the federation counts the facts that its model knows, so none is held out

    @property
    def first_rank(self) -> int:
        """The rank of the factors that PEFT creates. In core-only training they are replaced immediately."""
        return 1 if self.trains_core else self.lora_rank


@dataclass(frozen=True)
class Privacy:
    """The DP-SGD parameters of one round, as recorded in the site's privacy ledger."""

    noise: float  # noise multiplier: the standard deviation in units of `clip`
    clip: float  # clipping norm for per-sample gradients
    sampling_rate: float  # probability that a record is in a batch (Poisson sampling)
    steps: int
    per_person: bool = False  # all records of a group are sampled and clipped as one


@dataclass(frozen=True)
class EvaluationPlan:
    """The parameters of an evaluation (raflora.v1.EvaluationPlan)."""

    method: str = LOSS  # one of METHODS
    max_new_tokens: int = 0  # per generated answer
    match: str = EXACT  # one of MATCHES
    max_examples: int = 0  # use the first N of a seeded order that is the same in every round; 0: all
    metric: str = ""  # the metric that selects the federation's best adapter; empty if unknown
    answer_metric: str = ""  # `evaluation.answer_metric`


@dataclass(frozen=True)
class Load:
    """First request: load the base model and the data and inject LoRA, without measuring anything."""

    config_json: str  # the WorkerConfig as JSON; the trainer reads no settings from files or the environment
    order: ModelOrder
    federation: str = ""  # for the trainer's log
    keeps_holdout: bool = False  # `data.test` comes in addition, so the held-out records must still not be trained on
    batch_size: int = 0  # of the coming rounds, for Loaded.batched_examples; 0: not known
    lists_token_layers: bool = False  # request Loaded.token_layers
    uses_replay: bool = False  # as in TrainingPlan; its conversations are written now, so that no round waits for them
    initial_adapter: str = ""  # the digest of a warm start's; it writes them instead, once a task has brought it
    answer_ends: Mapping[str, int] = field(default_factory=dict)  # of the site's model, in place of the checkpoint's
    halvings: int = 0  # of every micro-batch; one for each earlier trainer that was killed at work


@dataclass(frozen=True)
class RemainderFile:
    """The file with a slice's remainder: the frozen directions of the global adapter above the slice's rank."""

    path: str
    global_rank: int
    is_exact: bool = False  # the site has written it as an ordinary float32 adapter, which is not quantized


@dataclass(frozen=True)
class Train:
    """Request: train the slice in `slice_path` and write the factors to `update_path` in the wire dtype."""

    slice_path: str
    update_path: str
    lora_rank: int
    scaling: float
    wire_dtype: str
    plan: TrainingPlan
    remainder: RemainderFile | None = None
    round: int = 0
    trains_core: bool = False  # the slice holds core matrices of this rank instead of LoRA factors
    extra_core_rank: int = 0  # rank of the core matrices that the update also contains; 0: none
    examples: tuple[int, ...] = ()  # in a simulation, the rows of the training data that belong to this client
    privacy: Privacy | None = None  # None: train without DP-SGD
    decays: bool = False  # decay the learning rate to zero, for runs without the coordinator's schedule over rounds
    # For personalization. When stopped at step N, the trainer saves its progress to `update_path`.N. Not supported in
    # a process group or with a custom training script. With `checkpoint_dir`, only the checkpoints are kept.
    keeps_steps: bool = False
    drift_path: str = ""  # the file with this round's drift (common/lora/drift.py); empty: none
    time_limit: TimeLimit | None = None  # None: take all steps
    cursor: Cursor | None = None  # None: the plan alone selects the examples
    checkpoint_dir: str = ""  # for this task's checkpoints; empty: it takes none


@dataclass(frozen=True)
class Evaluate:
    """Request: evaluate the slice in `slice_path` on the local test split."""

    slice_path: str
    lora_rank: int
    scaling: float
    wire_dtype: str
    plan: EvaluationPlan = EvaluationPlan()
    remainder: RemainderFile | None = None
    round: int = 0
    by_record: bool = False  # request Evaluated.outcomes
    trains_core: bool = False  # as in Train
    counting: CountLimits | None = None  # request Evaluated.counts within these limits
    wants_sums: bool = False  # request Evaluated.sums
    quantities: tuple[str, ...] = ()  # the offered ones; those that are sums over examples take a pass of their own
    part: str = ""  # such as VALIDATION: request a language model's scores on that part
    is_base: bool = False  # with `part`: use the checkpoint's own modules_to_save, and none of the slice


@dataclass(frozen=True)
class Detectors:
    """What searches a site's records besides the patterns, as in `raflora deidentify`."""

    classifiers: tuple[str, ...] = ()  # folders or Hub IDs
    listed: tuple[str, ...] = ()  # the files with known identifiers
    kept: tuple[str, ...] = ()  # the files with values that are none


@dataclass(frozen=True)
class Collect:
    """Request: write the head statistics, a noised sum's exact values, or the measurements of a leakage test."""

    given: Evaluate  # location of the slice, which holds the frozen layers of the head
    statistics_path: str
    min_records: int  # a class with fewer records is left out
    query: str = ""  # "leakage", or a noised sum, whose whitening is in `statistics_path`.whitening; empty: statistics
    per_person: bool = False  # as in Privacy
    checkpoint_dir: str = ""  # as in Train
    detectors: Detectors = Detectors()  # for "leakage", whose lists say which records are about a person


@dataclass(frozen=True)
class Compare:
    """Request: write a page with the base model's and the adapters' answers. The answer is Collected."""

    adapters: Mapping[str, Evaluate]  # their locations, by title
    page_path: str


@dataclass(frozen=True)
class AskIdentifiers:
    """Request: write which of the site's identifiers an adapter gives away. The answer is Collected."""

    given: Evaluate  # location of the adapter
    result_path: str
    seconds: float | None = None  # the time limit
    detectors: Detectors = Detectors()


@dataclass(frozen=True)
class ScoreAnswers:
    """Request: score generated answers before and after training. The answer is Evaluated."""

    given: Evaluate  # location of the trained adapter, and the plan
    is_warm: bool = False  # training started from the adapter that REFERENCE_FILE names, not from the base model
    is_noised: bool = False  # the sum will get noise
    per_person: bool = False  # as in Privacy


@dataclass(frozen=True)
class CheckFacts:
    """Request: ask for the site's facts and questions, and write FACTS_FILE. Evaluated has the counts as `sums`."""

    given: Evaluate  # location of the adapter
    title: str  # of the adapter in that file


@dataclass(frozen=True)
class CheckRetention:
    """Request: ask a chat model the built-in general questions. The answer is Evaluated."""

    given: Evaluate  # location of the adapter
    has_system_message: bool  # the site's; the result must then stay at the site


@dataclass(frozen=True)
class DryRun:
    """Request: profile training steps on synthetic examples. Loads only the base model, unless already loaded."""

    config_json: str  # as in Load
    order: ModelOrder
    lora_rank: int
    micro_batch: int
    steps: int  # the first few are warm-up
    lora_dropout: float = 0.0
    frozen_ranks: int = 0  # ranks above lora_rank that take part in the computation but are not trained
    uses_adapter_muon: bool = False  # as in TrainingPlan
    batch_size: int = 0  # which a step accumulates from micro-batches; 0: one micro-batch
    uses_replay: bool = False  # as in TrainingPlan
    may_end_early: bool = False  # once a step is so slow that its time is reliable
    may_estimate: bool = False  # a CPU may scale up one short step of a large model


@dataclass(frozen=True)
class Preview:
    """Request: summarize the data without loading the model's weights."""

    config_json: str  # as in Load
    order: ModelOrder
    is_survey: bool = False  # only make a LengthSurvey
    suggests: bool = False  # survey the settings that the records suggest, in place of their lengths


@dataclass(frozen=True)
class Stop:
    """Request: abort the current task. There is exactly one answer: Failed("stopped") or the task's real result."""


@dataclass(frozen=True)
class End:
    """Notice to a custom training script that no more requests will follow. It has no answer."""

    reason: str = ""  # a RafloraError reason; empty: the federation has finished or no longer needs this site
    message: str = ""
    result: Evaluate | None = None  # location of the final adapter


@dataclass(frozen=True)
class Loaded:
    """Answer to Load."""

    base_model_digest: str
    modules: tuple[tuple[str, int, int], ...]  # name, out_features, in_features
    tensors: tuple[tuple[str, tuple[int, ...]], ...]
    num_examples: int
    device: str
    memory_bytes: int
    num_test_examples: int = 0  # checked by the site policy; equal to num_examples for an evaluator
    reading: Mapping[str, str] = field(default_factory=dict)  # digests of preprocessing behavior (tokenizer etc.)
    base_model: str = ""  # the source of the base model, as reported by a custom training script
    class_counts: tuple[int, ...] = ()  # training records by class index, for personalization; they stay at the site
    summary: DataSummary | None = None  # before the site policy is applied
    preprocessing: Preprocessing | None = None  # None with a custom training script or precomputed features
    opt_outs: str = ""  # the persons who are left out, counted in words
    # The sizes of the training and the test split, whatever examples they became; empty with a custom script.
    num_records: tuple[int, ...] = ()
    num_groups: tuple[int, ...] = ()  # a record without a group counts as one
    batched_examples: int = 0  # as in RankProfile
    token_layers: tuple[str, ...] | None = None  # see trainer/model/token_layers.py; None: not asked for, or not known
    prompting: Prompting | None = None  # of a language model; it stays at the site
    is_chat_model: bool = False  # it answers CheckRetention

    @property
    def spec(self) -> AdapterSpec:
        """The shapes of the trained modules and tensors."""
        modules = tuple(ModuleShape(*module) for module in self.modules)
        return AdapterSpec(modules, tuple(TensorShape(*tensor) for tensor in self.tensors))


@dataclass(frozen=True)
class LengthSurvey:
    """What `data.max_length` is chosen from. It stays at the site."""

    lengths: Sequence[int]  # of a sample of the records, in tokens and in order; empty with a privacy budget
    limit: int  # of the model or its tokenizer
    limit_name: str
    modules: Sequence[Sequence[int]]  # each adapted layer's out_features and in_features
    base: Mapping[str, int | str]  # as in a spec file
    dtype: str
    device: str
    memory_bytes: int


@dataclass(frozen=True)
class Previewed:
    """Answer to Preview."""

    summary: DataSummary
    num_test_groups: int = 0  # as in Loaded.num_groups
    opt_outs: str = ""  # as in Loaded
    notes: tuple[str, ...] = ()  # counts of the records that were changed or lost a part, in words
    example: str = ""  # one rendered example of a language model, with its trained tokens marked; it stays at the site
    survey: LengthSurvey | None = None
    prompt_format: str = ""  # of a language model, as in Preprocessing
    identifiers: tuple[str, ...] = ()  # what is replaced and what is kept, in lines that hold no value
    suggested: Mapping[str, bool | str] = field(default_factory=dict)  # keys of [data]
    teaches: str = ""  # whether a language model learns a task or facts, in words


@dataclass(frozen=True)
class ProgressMade:
    """A progress report. The trainer may send any number of them before its answer."""

    activity: str
    step: int
    total_steps: int
    train_loss: float
    gpu_memory_bytes: int = 0  # reserved by torch


@dataclass(frozen=True)
class Trained:
    """Answer to Train. The update is in the file `Train.update_path`."""

    num_examples: int
    seconds: float
    metrics: Mapping[str, float] = field(default_factory=dict)
    is_private: bool = False  # trained with DP-SGD as specified by Train.privacy
    steps: int = 0  # optimizer steps; 0: not reported
    planned_steps: int = 0  # if the time limit ended the training before these; 0: it did not
    position: float = 0.0  # where the next round continues; 0: the request had no cursor


@dataclass(frozen=True)
class Evaluated:
    """Answer to Evaluate."""

    num_examples: int
    metrics: Mapping[str, float] = field(default_factory=dict)
    outcomes: tuple[float, ...] = ()  # per-record scores whose mean is `metric`; they never leave the site
    num_classes: int | None = None  # distinct classes among these records; None: the task has no classes
    counts: str = ""  # the encoded class counts in Base64, if they were requested and the task has classes
    metric: str = ""  # the name of the mean of `outcomes`; empty if a custom script defines it
    missed_classes: tuple[int, ...] = ()  # with `outcomes`: the classes that occur but are never found
    record_weight: float = 0.0  # how far one record can move the sum of `outcomes`; 0: not known
    sums: Sums = field(default_factory=dict)
    test_digest: str = ""  # identifies the evaluated records and their targets; it never leaves the site
    losses: tuple[float, ...] = ()  # like `outcomes`; their mean is the loss per token
    retention: Retention | None = None
    right_answers: tuple[float, ...] = ()  # with `losses`: 1 for each record whose tokens are all right
    range_counts: tuple[int, ...] = ()  # with `outcomes`: a regression's records in each quarter of its range


@dataclass(frozen=True)
class Collected:
    """Answer to Collect. The statistics are in the file `Collect.statistics_path`."""


@dataclass(frozen=True)
class DryRunDone:
    """Answer to DryRun."""

    peak_bytes: int  # peak memory use
    seconds_per_step: float  # per micro-batch, with its share of the optimizer's step and of replay
    base_model_digest: str
    largest_rank: int  # the maximum rank that the dimensions of the adapted layers allow
    device: str
    memory_bytes: int  # total memory of the device
    per_rank: int = 0  # LoRA parameters
    host_bytes: int = 0  # the peak of the trainer's main memory, if it offloads
    host_memory_bytes: int = 0  # the machine's total, or the container's limit
    usable_bytes: int = 0  # what torch may hold of `memory_bytes`; 0: all
    example_bytes: int = 0  # of an estimate: the most that a further example adds to the peak; 0: this is measured


@dataclass(frozen=True)
class Failed:
    """Answer to any request that failed. The trainer keeps running unless `fatal` is set."""

    reason: str  # "out_of_memory", "data_error", "model_error", "diverged", "adapter_mismatch", "stopped", ...
    message: str
    fatal: bool = False


CollectRequest = Collect | Compare | AskIdentifiers  # their answer is Collected
Request = (
    Load
    | Train
    | Evaluate
    | CollectRequest
    | ScoreAnswers
    | CheckFacts
    | CheckRetention
    | DryRun
    | Preview
    | Stop
    | End
)
Answer = Loaded | ProgressMade | Trained | Evaluated | Collected | DryRunDone | Previewed | Failed


def to_line(message: Request | Answer) -> bytes:
    """Serialize a message as one line of JSON."""
    return json.dumps({"kind": type(message).__name__, **asdict(message)}, allow_nan=False).encode() + b"\n"


def request_from_line(line: bytes) -> Request:
    """Parse a message from the agent. Raises InvalidRequest if the line is not a valid request."""
    return cast(Request, _parse(line, get_args(Request), "request"))


def answer_from_line(line: bytes) -> Answer:
    """Parse a message from the trainer. Raises InvalidRequest if the line is not a valid answer."""
    return cast(Answer, _parse(line, get_args(Answer), "answer"))


def _parse(line: bytes, kinds: Sequence[type], what: str) -> object:
    if len(line) > MAX_LINE_BYTES:
        raise InvalidRequest(f"trainer: a line of {len(line)} bytes; at most {MAX_LINE_BYTES} are read")
    try:
        content = json.loads(line)
    except ValueError, RecursionError:
        raise InvalidRequest("trainer: a line that is not JSON") from None
    if not isinstance(content, dict) or "kind" not in content:
        raise InvalidRequest("trainer: a line that is not a protocol message")
    name = content.pop("kind")
    kind = next((each for each in kinds if each.__name__ == name), None)
    if kind is None:
        raise InvalidRequest(f"trainer: unknown {what} {name!r}")
    try:
        return _validator_of(kind).validate_python(content, extra="forbid")
    except ValidationError as error:  # its own text would quote the values
        fields = ", ".join(".".join(map(str, each["loc"])) for each in error.errors())
        raise InvalidRequest(f"trainer: {what} {name} with unexpected or missing fields: {fields}") from None


@cache
def _validator_of(kind: type) -> TypeAdapter[Any]:
    return TypeAdapter(kind)
