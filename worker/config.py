"""What a site decides: where the coordinator is, which model, which data, and what it will not do."""

import math
import re
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Field, field_validator, model_validator

from raflora.common.secure_aggregation.roster import MIN_ORGANISATIONS
from raflora.common.settings import Section
from raflora.common.telemetry.logs import LogFormat
from raflora.common.telemetry.metrics import MetricsConfig
from raflora.common.telemetry.trackers import TrackingConfig

_HIGHEST_PORT = 65_535
LAYER_PATTERN = r"^[A-Za-z0-9_*?-]+(\.[A-Za-z0-9_*?-]+)*$"  # * and ? stand for anything, matched in linear time
LAYER_NAME = r"^[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*$"  # no pattern language: what has one may run for ever
Probability = Annotated[float, Field(gt=0, lt=1)]
Digest = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
LayerName = Annotated[str, Field(pattern=LAYER_NAME)]
Device = Annotated[str, Field(pattern=r"^(auto|cpu|cuda(:[1-9]?[0-9])?)$")]
KNOWN_TASKS = (
    *("sequence-classification", "image-classification", "feature-classification"),
    *("causal-lm", "token-classification", "custom"),
)
CUSTOM = "custom"  # the task of a federation in which every site runs code of its own
TaskName = Annotated[str, Field(pattern=f"^({'|'.join(KNOWN_TASKS)})$")]
HUB_IDS = "a hub id is ORGANISATION/NAME, such as distilbert/distilbert-base-uncased"


class TlsConfig(Section):
    """Files in PEM form."""

    ca_file: Path | None = None
    """The authority that signed the coordinator's certificate; unset: the system's."""
    certificate_file: Path | None = None
    """This worker's certificate, if the coordinator asks for one."""
    key_file: Path | None = None
    """The key of that certificate."""


class CoordinatorAddress(Section):
    """Where the coordinator listens."""

    address: str = "127.0.0.1:7070"
    """HOST:PORT; of several coordinators of one federation all, with commas between them."""
    insecure: bool = False
    """Speak in the clear to an address outside this machine (a private network, a tunnel)."""
    join_token: str = Field(default="", repr=False, exclude=True)  # a secret: in no log, and not for the trainer
    """What `raflora site add` printed; the worker gets its own certificate with it, once."""
    join_token_file: Path | None = None
    """The same in a file."""
    tls: TlsConfig | None = None
    """Certificates of an authority of yours. Unset, and no join token, on loopback: in the clear."""
    rpc_timeout_seconds: float = Field(default=10.0, gt=0, le=300)
    """The bound of every small call."""
    store: str = Field(default="", pattern=r"^(https?://[A-Za-z0-9.\[\]:-]+/?)?$")
    """https://HOST or https://HOST:PORT, without a path, of the object store through which adapters and updates may go;
    unset: through the coordinator."""
    encoding: Literal["identity", "byte-planes"] = "identity"
    """How factors travel; byte-planes: lossless, a third fewer bytes in bfloat16, for links below some 20 MB/s."""

    @field_validator("address")
    @classmethod
    def _names_ports_that_exist(cls, address: str) -> str:
        for port in re.findall(r":(\d+)\s*(?:,|$)", address):
            if len(port) > 5 or int(port) > _HIGHEST_PORT:
                raise ValueError(f"{address}: there is no port {port[:10]}; the highest is {_HIGHEST_PORT}")
        return address


class ModelConfig(Section):
    """The base model; nothing of it is ever downloaded from the coordinator."""

    path: str
    """A local folder or a hub id."""
    revision: str | None = None
    """A hub commit."""
    dtype: Literal["auto", "float32", "bfloat16", "float16"] = "auto"
    """Of the frozen weights in memory. auto: the checkpoint's, beside quantised weights bfloat16, but float32 on a
    processor that only imitates bfloat16."""
    quantization: Literal["none", "8bit", "4bit"] = "none"
    """Of the frozen weights in memory, through bitsandbytes: pip install "raflora[quantized]"."""
    gradient_checkpointing: bool = False
    """Less memory for activations, about a third more time for a step."""
    keep_frozen: bool = False
    """Run the layers below the first adapted one once for each record, and keep the results in memory: several times as
    fast where only the last layers are adapted."""
    device: Device = "auto"
    """"cpu", "cuda", "cuda:1"; auto takes a GPU if there is one."""
    offline: bool = False
    """Touch no network when loading the model or the data."""


class DataConfig(Section):
    """This site's data; it never leaves."""

    train: str = ""
    """A csv, tsv, json, jsonl or parquet file, or a hub data set's id; an evaluator needs none."""
    test: str | None = None
    """The same for evaluation; unset: a part of the training data is held out. An evaluator needs it."""
    holdout: Probability = 0.1
    """The share that is held out."""
    group_column: str | None = None
    """Whose a record is (a patient, a speaker): all of one are held out together, or not at all."""
    subset: str | None = None
    """A hub data set's configuration name."""
    train_split: str = "train"
    """Of a hub data set."""
    test_split: str = "test"
    """Of a hub data set, if `test` names one."""
    text_column: str = "text"
    """For sequence classification."""
    text_pair_column: str | None = None
    """A second sentence, if the task has one."""
    image_column: str = "image"
    """For image classification: a PNG, JPEG or TIFF (bytes, or a path beside the file), or rows of grey values."""
    image_range: tuple[float, float] | None = None
    """Black and white where pictures have more than 8 bits, [0, 4095] say; unset: as they need."""
    image_size: int | None = Field(default=None, ge=8, le=4096)
    """The side in pixels that the model gets, where it takes several sizes; unset: as its own files say."""
    feature_column: str = "features"
    """For feature classification: a list of numbers, or for token features a list of such lists."""
    label_column: str = "label"
    """A class's name or, where no name is a number itself, its number."""
    tokens_column: str = "tokens"
    """For token classification: a list of words; a .conll file has them by this name."""
    tags_column: str = "tags"
    """For token classification: a tag for each word (B-DRUG, I-DRUG, O; IOB1, IOBES and BILOU are read too)."""
    spans_column: str = "spans"
    """For token classification of whole texts (text_column): a list of [begin, end, kind], counted in characters."""
    format: Literal["auto", "prompt-response", "messages", "text"] = "auto"
    """For language models: which columns a record has; auto looks at the first record."""
    prompt_column: str = "prompt"
    """For language models: what the model is given; no loss on it."""
    context_column: str | None = None
    """For language models: a text that the prompt is about; it follows the prompt."""
    response_column: str = "response"
    """For language models: what it should answer; loss on this alone."""
    messages_column: str = "messages"
    """For language models: a list of {"role", "content"}; loss on the assistant's turns alone."""
    prompt_template: str = "{prompt}"
    """For prompt and response without a chat template: {prompt} stands for the column's text."""
    chat: bool = False
    """Prompt and response as two turns through the tokenizer's chat template."""
    choices_column: str = "choices"
    """For evaluation by choice: a list of possible answers, or of which `answer_column` names the right one."""
    answer_column: str = "answer"
    """For evaluation by choice: the right one's number, letter (A, B, ...) or text."""
    packing: bool = False
    """For language models: several examples in one sequence of max_length."""
    max_length: int = Field(default=256, ge=8, le=131_072)
    """Tokens a text is cut to; an example whose whole answer would be cut away is left out."""
    max_examples: int | None = Field(default=None, ge=1)
    """Use no more than so many."""

    @model_validator(mode="after")
    def _white_is_above_black(self) -> "DataConfig":
        if self.image_range is not None and not -math.inf < self.image_range[0] < self.image_range[1] < math.inf:
            raise ValueError(f"image_range {list(self.image_range)}: black, then white, which is more, is expected")
        return self


class PrivacyPolicy(Section):
    """Differential privacy of every single training record, for all that this worker ever trains."""

    epsilon: float = Field(gt=0, le=100)
    """The budget: the smaller, the less anybody can tell whether a record was trained on. 1 to 8 are usual."""
    delta: float | None = Field(default=None, ge=1e-9, lt=1)
    """The chance that the promise fails; unset: a tenth of 1 / (number of training records)."""
    rounds: int | None = Field(default=None, ge=1, le=100_000)
    """All rounds that the budget is spread over; unset: as many as the coordinator announces."""
    clip: float = Field(default=1.0, gt=0)
    """The norm that a record's gradient is cut to; the noise grows with it."""
    metrics: Literal["withheld", "rounded", "exact"] = "withheld"
    """Whether losses and accuracies leave, which the budget does not cover."""
    num_examples: Literal["rounded", "exact"] = "rounded"
    """How the number of records is told, which the budget does not cover; rounded: down to two digits."""


class SitePolicy(Section):
    """The site's last word: what is outside is refused, whatever the coordinator asks. Lists: unset any, [] none."""

    allowed_federations: tuple[str, ...] | None = None
    """Names of federations."""
    allowed_manifests: tuple[Digest, ...] | None = None
    """Digests of whole manifests, as `raflora status` shows them: pins model, layers, method and rounds."""
    allowed_base_models: tuple[Digest, ...] | None = None
    """Digests of the weights, whatever the models are called."""
    allowed_tasks: tuple[TaskName, ...] | None = None
    """Kinds of task."""
    allowed_target_modules: tuple[LayerName, ...] | None = None
    """Layers that LoRA may go on: a name or the end of one; "query" allows "attention.query" too, not "all-linear"."""
    allowed_modules_to_save: tuple[LayerName, ...] | None = None
    """Layers that may be trained, and sent, whole: likewise."""
    max_rank: int = Field(default=4096, ge=1)
    """The largest LoRA rank; a core may hold as many numbers as LoRA factors of this rank."""
    max_update_bytes: int = Field(default=1 << 30, ge=1)
    """The largest update that leaves, and the largest adapter that comes in."""
    max_local_steps: int = Field(default=100_000, ge=1)
    """Optimizer steps of one task."""
    max_learning_rate: float = Field(default=1.0, gt=0)
    """The largest learning rate of a task."""
    max_task_seconds: float = Field(default=86_400.0, gt=0)
    """A task whose training, download or upload runs longer is stopped and given back."""
    max_tasks_per_day: int | None = Field(default=None, ge=0)
    """Updates and evaluations within any 24 hours, as egress.jsonl counts them."""
    max_updates: int | None = Field(default=None, ge=0)
    """Updates in all, likewise."""
    max_evaluations: int | None = Field(default=None, ge=0)
    """Evaluations in all, likewise."""
    min_examples: int = Field(default=1, ge=1)
    """A site with fewer training examples (an evaluator: test examples) does not join; fewer are not evaluated."""
    max_new_tokens: int = Field(default=4096, ge=0)
    """Tokens that one generated answer of an evaluation may take; 0: nothing is generated."""
    may_send_metrics: bool = True
    """Whether losses and accuracies leave. If not, this site evaluates for nobody."""
    may_send_gain: bool | None = None
    """Whether the coordinator is told what the federation gained this site; needs may_send_metrics, too. Unset: no."""
    require_offline: bool = False
    """Refuse to start unless model.offline is set."""
    privacy: PrivacyPolicy | None = None
    """Unset: no differential privacy."""
    require_masked: bool = False
    """Take part only where the coordinator learns sums of updates, and never this site's own."""
    min_organisations: int = Field(default=MIN_ORGANISATIONS, ge=MIN_ORGANISATIONS)
    """The fewest organisations in such a sum."""
    allowed_organisations: tuple[str, ...] | None = None
    """With whom this site sums its updates; itself included."""
    allowed_keys: tuple[Digest, ...] | None = None
    """Digests of the keys of their certificates: then nobody, the operator included, can pretend to be one of them."""

    @property
    def hides_num_examples(self) -> bool:
        """Whether nothing that leaves may tell the number of records more exactly than to two digits."""
        return self.privacy is not None and self.privacy.num_examples != "exact"

    @property
    def demands_masks(self) -> bool:
        """Whether this site's update may be seen by nobody: also where only the partners of a sum are named."""
        names_partners = self.allowed_organisations is not None or self.allowed_keys is not None
        return self.require_masked or names_partners or self.min_organisations > MIN_ORGANISATIONS


class LaunchConfig(Section):
    """Several GPUs, of this machine or of several, for one worker (docs/several-gpus.md)."""

    processes: int = Field(default=1, ge=1, le=1024)
    """Training processes on this machine, a GPU each (torchrun); 1: no group."""
    accelerate_config: Path | None = None
    """A file of `accelerate config` for multi-GPU, FSDP or DeepSpeed; it says how many processes there are, too."""
    command: tuple[str, ...] = ()
    """A launcher of your own (srun, mpirun, ...): what stands before `python -m raflora.worker.trainer`."""
    shard_base: bool = False
    """Each process keeps a part of the frozen base, for one that does not fit one GPU (FSDP); slower. Not quantised."""

    @property
    def is_group(self) -> bool:
        """Whether there is more than one process."""
        return self.processes > 1 or self.accelerate_config is not None or bool(self.command)


class ScriptConfig(Section):
    """Training code of your own, for a federation whose model.task is "custom" (docs/python.md)."""

    script: str = ""
    """A Python file that calls raflora.join or raflora.federate; the worker starts it. It brings model and data."""
    arguments: tuple[str, ...] = ()
    """What the script finds in sys.argv."""


class TurnsConfig(Section):
    """Workers of one machine that share a GPU have it for a task at a time each (docs/several-federations.md)."""

    wait: Literal["gpu", "always", "never"] = "gpu"
    """gpu: take turns on a GPU; always: on a CPU, too; never: all that train at once must fit into the memory."""
    folder: Path | None = None
    """Where they meet, the same for all; unset: ~/.cache/raflora/turns of the user who runs them."""


class WorkerConfig(Section):
    """One worker of one site."""

    name: str = Field(default="", pattern=r"^([A-Za-z0-9][A-Za-z0-9._-]{0,99})?$")
    """The client id; unset: the host's name."""
    rank: int = Field(default=0, ge=0, le=4096)
    """The largest LoRA rank that this machine can train; 0: what `raflora probe` proposed here. A core needs none."""
    evaluator: bool = False
    """Train nothing, but evaluate every adapter on this site's test data. Rank 0 then means the global rank."""
    state_dir: Path = Path("worker-state")
    """The worker's identity, what it has sent and spent, and its own adapter: keep it."""
    home: Literal["auto", "meanwhile", "afterwards", "off"] = "auto"
    """When to train this site's own adapter and compare it with training alone: while the GPU would wait for others, or
    afterwards. auto: afterwards on a CPU and with [launch], and never with training code of your own."""
    threads: int = Field(default=0, ge=0)
    """CPU threads for training; 0: as many as there are cores."""
    batch_size: int | None = Field(default=None, ge=1)
    """Examples that fit into memory at once; the rest of a batch is accumulated. Unset: the whole batch."""
    log_format: LogFormat = "text"
    """For people, or for programs."""
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    """The least that is worth a line."""
    coordinator: CoordinatorAddress = CoordinatorAddress()
    model: ModelConfig
    data: DataConfig
    launch: LaunchConfig = LaunchConfig()
    trainer: ScriptConfig = ScriptConfig()
    turns: TurnsConfig = TurnsConfig()
    tracking: TrackingConfig = TrackingConfig()
    metrics: MetricsConfig = MetricsConfig()
    policy: SitePolicy = SitePolicy()
    policy_file: Path | None = None
    """The same keys as [policy] in a file of its own, for whoever answers for the data; the stricter of both holds."""

    @model_validator(mode="before")
    @classmethod
    def _a_script_brings_model_and_data(cls, content: Any) -> Any:
        trainer = content.get("trainer") if isinstance(content, dict) else None
        if not (isinstance(trainer, dict) and trainer.get("script")):
            return content
        model = content.get("model", {})
        return {"data": {}, **content, "model": {"path": "", **model} if isinstance(model, dict) else model}

    @model_validator(mode="after")
    def _rank_is_within_policy(self) -> "WorkerConfig":
        if self.rank > self.policy.max_rank:
            raise ValueError(
                f"rank {self.rank} is above the site policy's max_rank {self.policy.max_rank}; lower the one or raise "
                "the other"
            )
        return self

    @model_validator(mode="after")
    def _base_can_be_sharded(self) -> "WorkerConfig":
        if self.launch.shard_base and self.model.quantization != "none":
            raise ValueError(
                f'launch.shard_base and model.quantization = "{self.model.quantization}": quantised weights cannot be '
                "sharded; leave one of the two out"
            )
        return self

    @model_validator(mode="after")
    def _data_is_what_the_work_needs(self) -> "WorkerConfig":
        if self.trainer.script:
            return self
        if self.evaluator and not self.data.test:
            raise ValueError("an evaluator needs data.test: a file, or a hub data set's id, to evaluate adapters on")
        if not self.evaluator and not self.data.train:
            raise ValueError("data.train is needed: a file or a hub data set's id to train on; or set evaluator = true")
        return self

    def rank_in(self, global_rank: int) -> int:
        """The largest rank to offer a federation of that global rank; an evaluator without its own offers it all."""
        if self.evaluator and not self.rank:
            return min(self.policy.max_rank, global_rank)
        return self.rank


def nothing_at(name: str) -> str:
    """Where a path of this name was looked for on this machine, and how the hub's ids differ from paths."""
    path = Path(name).expanduser()
    where = str(path) if path.is_absolute() else f"{path} in {Path.cwd()}"
    return f"there is no {where}, and {HUB_IDS}"
