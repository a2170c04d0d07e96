"""Worker settings (worker.toml): coordinator connection, base model, data, multi-GPU launch and site policy.

The settings reference is generated from the class and field docstrings in this module.
"""

import math
import re
import socket
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Field, SerializerFunctionWrapHandler, field_validator, model_serializer, model_validator

from raflora.common.recipe.chat import personalizes_with_muon
from raflora.common.recipe.partial_training import CHECKPOINT_SECONDS
from raflora.common.settings import Section
from raflora.common.telemetry.logs import LogFormat
from raflora.common.telemetry.metrics import MetricsConfig
from raflora.common.telemetry.trackers import TrackingConfig
from raflora.worker.policy_config import SitePolicy

_HIGHEST_PORT = 65_535
MAX_LENGTH = 131_072  # tokens
LAYER_PATTERN = r"^[A-Za-z0-9_*?-]+(\.[A-Za-z0-9_*?-]+)*$"  # * and ? are wildcards, matched in linear time
Probability = Annotated[float, Field(gt=0, lt=1)]
Device = Annotated[str, Field(pattern=r"^(auto|cpu|mps|(cuda|xpu)(:[1-9]?[0-9])?)$")]
CUSTOM = "custom"  # the task type in which every site runs a custom training script
DEFAULT_CLASSIFIER = "openai/privacy-filter"  # of identifiers
USUAL_HOLDOUT = 0.1
_CLASSIFIERS = "identifier_classifiers"
HUB_IDS = "a hub id is ORGANIZATION/NAME, such as distilbert/distilbert-base-uncased"


class TlsConfig(Section):
    """TLS with your own certificate authority (CA), as an alternative to a join token. All files are PEM."""

    ca_file: Path | None = None
    """Certificate of the CA that signed the coordinator's certificate. Unset: the system's trusted CAs."""
    certificate_file: Path | None = None
    """This worker's client certificate, for a coordinator that requires mutual TLS."""
    key_file: Path | None = None
    """Private key that belongs to `certificate_file`."""


class CoordinatorAddress(Section):
    """The connection to the coordinator."""

    address: str = "127.0.0.1:7070"
    """Coordinator address as HOST:PORT. For failover, list all coordinators of the federation, separated by commas.
    If you leave it out, the address in the join token takes precedence over the default."""
    insecure: bool = False
    """Connect without TLS to a coordinator on another machine. Use this only on a private network or in a tunnel."""
    join_token: str = Field(default="", repr=False, exclude=True)  # secret: never logged or passed to the trainer
    """The join token printed by `raflora site add`. It is needed only once, to enroll."""
    join_token_file: Path | None = None
    """File that contains the join token, as an alternative to `join_token`."""
    tls: TlsConfig | None = None
    """Certificates from your own CA. Unset, with no join token: a loopback address is contacted without TLS."""
    rpc_timeout_seconds: float = Field(default=10.0, gt=0, le=300)
    """Timeout of each short gRPC call. Uploads, downloads and polls for a task have longer timeouts of their own."""
    store: str = Field(default="", pattern=r"^(https?://[A-Za-z0-9.\[\]:-]+/?)?$")
    """The object store that this worker may contact directly, with presigned URLs, to download adapters and upload
    updates: https://HOST or https://HOST:PORT, without a path. Empty: all transfers go through the coordinator."""
    encoding: Literal["identity", "byte-planes"] = "identity"
    """Compression of LoRA factors in transit. `identity`: none. `byte-planes`: lossless, and useful on links slower
    than about 20 MB/s."""

    @field_validator("address")
    @classmethod
    def _check_ports(cls, address: str) -> str:
        for port in re.findall(r":(\d+)\s*(?:,|$)", address):
            if len(port) > 5 or int(port) > _HIGHEST_PORT:
                raise ValueError(f"{address}: there is no port {port[:10]}; the highest is {_HIGHEST_PORT}")
        return address


class ModelConfig(Section):
    """The frozen base model. Each site loads its own copy; it is never downloaded from the coordinator."""

    path: str
    """Base model: a local folder or a Hugging Face Hub model id."""
    revision: str | None = None
    """Hub commit that pins the version of the base model."""
    dtype: Literal["auto", "float32", "bfloat16", "float16"] = "auto"
    """Precision of the frozen base weights in memory. `auto`: the checkpoint's dtype, or bfloat16 for the unquantized
    layers of a quantized model, but float32 on a CPU that only emulates bfloat16, and float16 on a GPU that does.
    On a GPU, `auto` avoids float16 under a privacy budget, and if the model overflows in it."""
    quantization: Literal["none", "8bit", "4bit"] = "none"
    """Quantize the frozen base weights with bitsandbytes to save memory: `4bit` is QLoRA (NF4), `8bit` is LLM.int8.
    Needs the `quantized` extra."""
    gradient_checkpointing: bool = False
    """Recompute activations in the backward pass, which saves memory and makes a step about a third slower."""
    offload: Literal["auto", "none", "embedding", "optimizer", "blocks"] = "auto"
    """CPU offloading: what stays in main memory, so that a small GPU trains a higher rank (`raflora docs offload`).
    `auto`: what `raflora probe` chose, and nothing without a probe."""
    keep_frozen: bool = False
    """Cache the activations of the frozen layers below the first adapted one. Training is several times faster if only
    the last layers are adapted."""
    device: Device = "auto"
    """Training device: `cpu`, `cuda`, or a specific GPU such as `cuda:1`. `mps` (Apple) and `xpu` (Intel) are
    untested and must be set explicitly. `auto`: `cuda` if it is available, otherwise `cpu`."""
    offline: bool = False
    """Offline mode: load the base model and the data without network access."""

    @property
    def offloads(self) -> bool:
        """Whether anything stays in main memory. The agent resolves `auto` before the trainer loads the model."""
        return self.offload not in ("auto", "none")


class DataConfig(Section):
    """This site's training and test data. The records are not uploaded."""

    train: str = ""
    """Training data: a file, a folder, a pattern or a Hub dataset ID (`raflora docs data-formats`). Required unless the
    worker is an evaluator or runs a custom training script."""
    test: str | None = None
    """Test split used for evaluation, in any form of `train`. Required for an evaluator."""
    holdout: Probability | Literal["auto"] = "auto"
    """Fraction of the training data that is held out as the test split when `test` is unset. It is met only on average.
    Without a privacy budget, a site with fewer than 100 groups or inputs starts with at least this fraction, rounded
    down. `auto`: 0.1, but a site that teaches facts in fewer than 1,000 records holds out no record that alone states
    one."""
    teaches: Literal["auto", "task", "facts"] = "auto"
    """What a language model should learn from the records (`raflora docs facts`). `task`: to answer new prompts of
    their kind. `facts`: what their answers state."""
    questions: Path | None = None
    """Table of questions with known answers, on which a language model is tested (`raflora docs facts`)."""
    group_column: str | None = None
    """Column with a group id (a patient, a speaker) for a grouped train/test split: all records of a group end up in
    the same split, and a privacy budget protects the group as a whole. Unset: a column with a usual name, chosen at the
    site's first start."""
    group_by: Literal["path", "dicom", "none"] | None = None
    """Groups of images, recordings or documents without a `group_column`. `path`: the patient that the path names.
    `dicom`: the header's PatientID. `none`: no groups are looked for or suggested. Unset: chosen at the first start."""
    groups_are_persons: bool | None = None
    """Whether each group is one person, so that consent texts and reports may say "per person". Unset: true for DICOM
    headers and for a column whose name says so, such as `patient_id`, but not for a visit, a slide or a path."""
    opt_out: Path | None = None
    """File with the group IDs of persons who opted out (`raflora docs data-protection`). Their records are left out of
    both splits and of personalization."""
    opt_out_may_match_nobody: bool = False
    """Accept a list of opt-outs that is empty, or of which no ID is in the data, such as a national register. Otherwise
    such a list stops the worker."""
    replace_identifiers: bool | None = None
    """Replace persons' names and numbers with invented ones before a model that writes text is trained. If false, every
    site can read them. Unset: true, except at a site that joined before the worker replaced identifiers."""
    public_values: Path | None = None
    """A text file or a table with values that are trained as they are, such as your own phone number."""
    personal_values: Path | None = None
    """A text file or a table with identifiers to replace wherever they occur, such as your patients' names."""
    identifier_classifiers: tuple[str, ...] = (DEFAULT_CLASSIFIER,)
    """Token classifiers, as folders or Hub IDs, that search all records for identifiers (`raflora docs deidentify`).
    Unset: the default runs only if the patterns find a person."""
    identifier_locale: str = "en_US"
    """The language and country of the invented names, such as de_DE."""
    subset: str | None = None
    """Configuration name (subset) of a Hub dataset."""
    train_split: str = "train"
    """Name of the split to train on, if `train` is a Hub dataset or a folder with splits."""
    test_split: str = "test"
    """Name of the split to evaluate on, if `test` is a Hub dataset or a folder with splits."""
    split_column: str | None = None
    """Column with each record's split. Only the records whose value is in `train_split` are trained on. Unset: a column
    with a usual name, such as `split`."""
    include: tuple[str, ...] = ()
    """Files or subfolders of `train` that are training data whatever their names suggest. Each entry is a path below
    the folder, and may have wildcards."""
    exclude: tuple[str, ...] = ()
    """Files or subfolders of `train` that are not trained on, in the form of `include`, which they override."""
    text_column: str = "text"
    """Column with the input text, for sequence classification, NER with spans and plain-text language modeling."""
    text_pair_column: str | None = None
    """Column with the second text, for sentence-pair classification."""
    image_column: str = "image"
    """Column with the image: its path, its bytes, or rows of grayscale values. For image-text-to-text, it may also hold
    a list or be empty."""
    image_range: tuple[float, float] | None = None
    """Pixel values that map to black and white in images with more than 8 bits, for example [0, 4095]. It replaces
    the windows of DICOM files. Unset: the range is derived from those of the site's images that have no window."""
    keep_windows: bool = False
    """Apply `image_range` only to the DICOM files that have no window or VOI lookup table of their own."""
    image_size: int | None = Field(default=None, ge=8, le=4096)
    """Side length in pixels to which images are resized, for models that accept several input sizes. Unset: the model's
    own size. For image-text-to-text, it bounds the resolution."""
    audio_column: str = "audio"
    """Column with the recording, for speech to text, as a path or as bytes. The transcript is in `text_column`."""
    feature_column: str = "features"
    """Column with precomputed features, for feature classification: a list of numbers, or one such list per token."""
    label_column: str = "label"
    """Column with the class label, the labels of multi-label classification, or the target of a regression."""
    label_map: tuple[Annotated[str, Field(pattern="=")], ...] = ()
    """Label values to replace before they are read, each as "OLD=NEW", such as ["-1=1", "=0", "Normal="]. An empty side
    is an empty cell, and "COLUMN:OLD=NEW" applies to one column."""
    decimal_separator: Literal[".", ","] | None = None
    """Decimal separator of regression targets; the other character then groups thousands. Unset: inferred from the
    column."""
    one_hot: bool = False
    """Read the class from columns of 0 and 1 that are named after the classes (`lung` or `label_lung`), instead of
    from `label_column`. Each record must mark exactly one class, except in multi-label classification."""
    ignore_columns: tuple[str, ...] = ()
    """Columns that are deliberately not read, although they look like model input or seem to mark records as withdrawn.
    `messages.KEY` is a key of the messages, and `<TAG>` a text that only looks like a placeholder."""
    skip_empty: bool = False
    """Skip records whose input, label or response is empty or missing, and log their number."""
    tokens_column: str = "tokens"
    """Column with the list of words, for token classification (NER). A .conll file provides its words under this
    name."""
    tags_column: str = "tags"
    """Column with one tag per word, for token classification (NER): B-DRUG, I-DRUG, O."""
    spans_column: str = "spans"
    """Column with the entity spans of the text in `text_column`, for NER: a list of [start, end, label]."""
    format: Literal["auto", "prompt-response", "messages", "text"] = "auto"
    """Dataset format for language models: prompt and response columns, chat messages, or plain text. `auto`: detected
    for each file."""
    prompt_column: str = "prompt"
    """Column with the prompt, for language models, or the source text, for seq2seq."""
    context_column: str | None = None
    """Column with a text that the prompt refers to, for language models; it is appended to the prompt."""
    response_column: str = "response"
    """Column with the target response (completion), for language models and seq2seq. Only it counts in the loss."""
    reasoning_column: str | None = None
    """Column with the reasoning that a language model learns to write before its (last) answer."""
    option_columns: tuple[str, ...] = ()
    """Columns with a question's options, or one column with a list or an object of them. They follow the prompt, one
    per line, as in `A. text`. Joining sets it."""
    json_columns: tuple[str, ...] = ()
    """Columns of text whose cells are lists or objects, written as JSON or as pandas writes them. Joining sets it.
    Messages, choices, tools and entities do not need it."""
    answer_form: Literal["index", "text", "accepted", "json", "json-without-nulls"] | None = None
    """What an ambiguous answer is. `index` or `text`: of a choice, if the choices are numbers. `accepted`, `json` or
    `json-without-nulls`: of a list or an object (`raflora docs data-formats`). Joining sets it if the records show it,
    and otherwise asks. `text` also unwraps `["yes"]` and `{"text": "yes"}`."""
    system_message: str = Field(default="", max_length=16_384)
    """A language model's system message for all of this site's prompts, such as "You answer for Northgate Clinic." It
    goes before a record's own. It is not reported, but it is trained on like the rest of a prompt."""
    enable_thinking: bool = False
    """Turn on the chat template's reasoning mode for all records, and have exports do the same. Joining sets it if
    nearly all records have reasoning. Otherwise it is on only for the training records that have reasoning."""
    chosen_column: str = "chosen"
    """Column with the preferred response, for preference tuning (DPO): a text or a list of chat messages."""
    rejected_column: str = "rejected"
    """Column with the other response, for preference tuning (DPO)."""
    messages_column: str = "messages"
    """Column with a chat conversation, for language models: a list of {"role", "content"}."""
    prompt_template: str = "{prompt}"
    """Prompt template for prompt-response data without a chat template. `{prompt}` is replaced by the text in
    `prompt_column`. For image-text-to-text, a template without `{prompt}` is the question of records that have none."""
    chat: bool | None = None
    """Apply the tokenizer's chat template to prompt-response data, as one user turn and one assistant turn. Unset: true
    if the federation sets `model.prefer_chat`, the tokenizer has a chat template, and `prompt_template` is unset."""
    choices_column: str = "choices"
    """Column with the list of candidate answers, for multiple-choice evaluation. `answer_column` identifies the
    correct one."""
    answer_column: str = "answer"
    """Column with the correct answer, for multiple-choice evaluation: its index, letter (A, B, ...) or text."""
    documents: bool | None = None
    """Read plain text as documents, of which every token is trained. Otherwise a text is truncated, and each line of a
    file is a record. Unset: a new site chooses true for plain text. At any other, it is true only for folders of .txt
    and .md files that were not read by line."""
    packing: bool = False
    """For language models, pack several examples into one sequence of up to `max_length` tokens."""
    batch_by_length: bool = False
    """Ignored. Older sites have it in their settings, and their stored work is named after it."""
    max_length: int = Field(default=256, ge=8, le=MAX_LENGTH)
    """Maximum sequence length in tokens; longer texts are truncated. Unless it is set, the site's first start chooses
    it from the records, the model and the device's memory."""
    max_examples: int | None = Field(default=None, ge=1)
    """Maximum number of records to use from each of `train` and `test`; larger data is subsampled."""

    @model_serializer(mode="wrap")
    def _without_unset_classifiers(self, dump: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """A classifier that the site names always runs, so a dump must not turn the default into a choice."""
        return {key: value for key, value in dump(self).items() if key != _CLASSIFIERS or key in self.model_fields_set}

    @model_validator(mode="after")
    def _check_image_range(self) -> DataConfig:
        if self.image_range is not None and not -math.inf < self.image_range[0] < self.image_range[1] < math.inf:
            raise ValueError(f"image_range {list(self.image_range)}: expected [black, white] with black < white")
        return self

    @property
    def holdout_share(self) -> float:
        """`holdout` as a number."""
        return USUAL_HOLDOUT if self.holdout == "auto" else self.holdout

    @property
    def as_stamped(self) -> DataConfig:
        """The settings as digests of stored work and of privacy budgets cover them, with a number for `holdout`."""
        return self.model_copy(update={"holdout": self.holdout_share})

    @property
    def has_groups(self) -> bool:
        """Whether the settings say which records belong to one person."""
        return self.group_column is not None or self.group_by in ("path", "dicom")


class LaunchConfig(Section):
    """Multi-GPU and multi-node training for one worker. See `raflora docs multi-gpu`."""

    processes: int = Field(default=1, ge=1, le=1024)
    """Number of data-parallel training processes on this machine, one per GPU, started with torchrun."""
    accelerate_config: Path | None = None
    """File written by `accelerate config`, for multi-GPU, FSDP or DeepSpeed training. It also sets the number of
    processes."""
    command: tuple[str, ...] = ()
    """Custom launcher (Slurm's srun, mpirun, ...): the command and arguments that are put in front of `python -m
    raflora.worker.trainer`."""
    shard_base: bool = False
    """Shard the frozen base model across the processes with FSDP, for a model that does not fit on one GPU."""

    @property
    def is_group(self) -> bool:
        """Whether training runs in a process group."""
        return self.processes > 1 or self.accelerate_config is not None or bool(self.command)


class ScriptConfig(Section):
    """A custom training script, for a federation whose `model.task` is "custom". See `raflora docs python`."""

    script: str = ""
    """A Python file that calls `raflora.join` or `raflora.federate`. The worker starts it in place of the built-in
    trainer."""
    arguments: tuple[str, ...] = ()
    """Command-line arguments passed to the custom training script (`sys.argv`)."""


class TurnsConfig(Section):
    """GPU time-sharing: workers on one machine use a shared GPU one task at a time. See `raflora docs gpu-sharing`."""

    wait: Literal["gpu", "always", "never"] = "gpu"
    """When to wait for exclusive use of the device. `gpu`: time-share GPUs only. `always`: time-share the CPU too.
    `never`: do not wait; all workers that train at the same time must fit in memory together."""
    folder: Path | None = None
    """Folder for the lock files of GPU time-sharing. It must be the same for all workers that share a device. Unset:
    ~/.cache/raflora/turns of the user who runs the worker."""


class WorkerConfig(Section):
    """Settings of one worker at one site."""

    name: str = Field(default="", pattern=r"^([A-Za-z0-9][A-Za-z0-9._-]{0,99})?$")
    """This worker's name (client id) in the federation. Empty: the host name."""
    rank: int = Field(default=0, ge=0, le=4096)
    """Maximum LoRA rank that this machine can train. 0: the rank that `raflora probe` proposed on this machine. Not
    needed in a core-only federation."""
    evaluator: bool = False
    """Run as an evaluation-only worker: never train, and evaluate every adapter on this site's test split. For an
    evaluator, `rank = 0` means the global rank."""
    state_dir: Path = Path("worker-state")
    """Folder for the worker's persistent state: its identity, the egress log, the privacy ledger and the personalized
    adapter. Do not delete it."""
    without_privacy_budget: bool = False
    """Train without noise, although the federation proposes a privacy budget or this site has had one. Otherwise a
    worker without `policy.privacy` stops there. Joining with `--epsilon 0` sets it."""
    home: Literal["auto", "meanwhile", "afterwards", "off"] = "auto"
    """Personalization: when to train this site's personalized adapter. `auto`: after the last round, and not with a
    custom training script. `afterwards`: also compare it with a local-only baseline. `meanwhile`: start that baseline
    while the device is idle between rounds, unless the model is a language model. `off`: never. With
    `policy.may_send_gain`, `auto` is `meanwhile` on a single GPU, and otherwise `afterwards`."""
    max_personalization_seconds: float = Field(default=0.0, ge=0)
    """Limit for a language model's training after the federation, estimated from the speed of its rounds. The
    local-only baseline is left out first, and then the local pass is shortened. 0: no limit."""
    compared_prompts: int = Field(default=20, ge=0, le=1000)
    """Number of test prompts in `state_dir/comparison.html`, which shows a language model's answers without and with
    the site's adapters, for marking. 0: no page."""
    threads: int = Field(default=0, ge=0)
    """Number of CPU threads for training. 0: one per CPU core."""
    checkpoint_seconds: float = Field(default=CHECKPOINT_SECONDS, ge=0)
    """Time between two checkpoints within a round, from which a restarted worker goes on. A custom loop takes none,
    and warns if its round is longer."""
    batch_size: int | None = Field(default=None, ge=1)
    """Micro-batch size: the number of examples that fit in memory at once. Gradient accumulation makes up the
    federation's full batch size. Unset: the full batch at once, or the micro-batch size that `raflora probe`
    proposed."""
    log_format: LogFormat = "text"
    """Log format: `text` for people, or `json` for programs."""
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    """Minimum severity of the messages that are logged."""
    coordinator: CoordinatorAddress = CoordinatorAddress()
    model: ModelConfig
    data: DataConfig
    launch: LaunchConfig = LaunchConfig()
    trainer: ScriptConfig = ScriptConfig()
    turns: TurnsConfig = TurnsConfig()
    tracking: TrackingConfig = TrackingConfig()
    metrics: MetricsConfig = MetricsConfig()
    policy: SitePolicy = SitePolicy()
    privacy_ledger: Literal["own"] | Path | None = None
    """The `privacy.json` of another worker with the same data, with which this worker shares one privacy budget for
    good. `own`: keep a separate ledger. Unset: that of any worker which this user has started on the same file."""
    policy_file: Path | None = None
    """Separate file with the keys of `[policy]`, for the person responsible for the data. If both set a key, the
    stricter value applies."""

    @model_validator(mode="before")
    @classmethod
    def _default_model_and_data_for_script(cls, content: Any) -> Any:
        trainer = content.get("trainer") if isinstance(content, dict) else None
        if not (isinstance(trainer, dict) and trainer.get("script")):
            return content
        model = content.get("model", {})
        return {"data": {}, **content, "model": {"path": "", **model} if isinstance(model, dict) else model}

    @model_validator(mode="after")
    def _rank_is_within_policy(self) -> WorkerConfig:
        if self.rank > self.policy.max_rank:
            raise ValueError(
                f"rank {self.rank} is above the site policy's max_rank {self.policy.max_rank}; lower rank or raise "
                "max_rank"
            )
        return self

    @model_validator(mode="after")
    def _base_can_be_sharded(self) -> WorkerConfig:
        if self.launch.shard_base and self.model.quantization != "none":
            raise ValueError(
                f'launch.shard_base and model.quantization = "{self.model.quantization}": quantized weights cannot be '
                "sharded; remove one of the two settings"
            )
        return self

    @model_validator(mode="after")
    def _check_required_data(self) -> WorkerConfig:
        if self.data.opt_out is not None and self.trainer.script:
            raise ValueError("data.opt_out: a custom training script reads its own data, and must leave persons out")
        if self.trainer.script:
            return self
        if self.evaluator and not self.data.test:
            raise ValueError("an evaluator needs data.test: a file or a hub dataset id to evaluate adapters on")
        if not self.evaluator and not self.data.train:
            raise ValueError("data.train is needed: a file or a hub dataset id to train on; or set evaluator = true")
        return self

    def rank_in(self, global_rank: int) -> int:
        """Return the maximum rank to offer a federation; an evaluator without a rank offers up to the global rank."""
        if self.evaluator and not self.rank:
            return min(self.policy.max_rank, global_rank)
        return self.rank

    @property
    def asks_for_comparison(self) -> bool:
        """Whether the worker trains the local-only baseline without a request."""
        return self.home in ("meanwhile", "afterwards") or bool(self.policy.may_send_gain)

    def personalizes_with_adamw(self, task: str) -> bool:
        """Return whether personalization needs the memory for AdamW, even after rounds with Muon."""
        return self.home != "off" and (bool(self.trainer.script) or not personalizes_with_muon(task))


def not_found_hint(name: str) -> str:
    """Return the hint for a model or dataset that was not found: the path that was tried, and the form of a hub id."""
    path = Path(name).expanduser()
    where = str(path) if path.is_absolute() else f"{path} in {Path.cwd()}"
    return f"there is no {where}, and {HUB_IDS}"


def client_id_of(name: str) -> str:
    """Return the configured name, or the host name if it is empty."""
    return name or socket.gethostname()
