"""The coordinator's settings, as read by `raflora coordinator --config federation.toml`.

The field docstrings are the source of the settings reference. This module also lists the options of PEFT's `LoraConfig`
that `[adapter]` rejects, each with the reason or the equivalent setting.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field, ValidationInfo, field_validator, model_validator

from raflora.common.lora.codec import WireDtype
from raflora.common.lora.remainder import Precision
from raflora.common.modes import Protection
from raflora.common.recipe.round_plan import MAX_EPOCH_PARTS
from raflora.common.secure_aggregation.roster import MIN_ORGANISATIONS
from raflora.common.settings import Section
from raflora.common.tasks import task_spec
from raflora.common.telemetry.logs import LogFormat
from raflora.common.telemetry.metrics import MetricsConfig
from raflora.common.telemetry.trackers import TrackingConfig
from raflora.common.text.durations import NO_LIMIT, parse_duration
from raflora.coordinator.aggregation.method import MethodOptions, Shrinkage
from raflora.coordinator.federation.rules import RankPolicy
from raflora.coordinator.migrate import current_section
from raflora.coordinator.server_config import LimitsConfig, ServerConfig, StoreConfig
from raflora.coordinator.tasks import Task, default_loss_metric, labels_error

Rank = Annotated[int, Field(ge=1, le=4096)]
Share = Annotated[float, Field(gt=0, le=1)]

UNSUPPORTED_LORA_OPTIONS: Mapping[str, str] = {
    "r": "each client trains at its own rank: set global_rank for the global adapter and [ranks] for the clients",
    "lora_dropout": "this is a training setting: set lora_dropout under [training]",
    "use_rslora": 'for rsLoRA, set scaling = "alpha_over_sqrt_rank" and lora_alpha',
    "use_dora": "DoRA divides by the norm of base weight plus update and learns a separate magnitude, so an update is "
    "not a product of factors whose rank partitions can be averaged; remove this option",
    "bias": "only the LoRA factors and modules_to_save are aggregated, so the biases of adapted layers are not "
    "trained; remove this option, or list a whole module in modules_to_save",
    "rank_pattern": "a client has one rank for all layers, because the rank partitions are the same in every "
    "layer; set [ranks] for the clients' ranks and target_modules for the layers",
    "alpha_pattern": "all layers share one scaling, which makes updates of different ranks comparable; set scaling and "
    "lora_alpha",
    "layers_to_transform": 'select layers with patterns: target_modules = ["layers.1?.self_attn.q_proj"]',
    "layers_pattern": 'select layers with patterns: target_modules = ["layers.1?.self_attn.q_proj"]',
    "exclude_modules": "list the layers to adapt in target_modules, which accepts the wildcards * and ?",
    "target_parameters": "only linear layers are adapted, since a tensor of several matrices has no single pair of "
    "factors; list linear layers in target_modules",
    "init_lora_weights": "the coordinator initializes the adapter from rounds.seed (lora_A random, lora_B zero); other "
    "initializations (PiSSA, OLoRA, LoftQ, ...) modify the base model, which must stay unchanged; remove this option",
}


class BaseModelConfig(Section):
    """The frozen base model and the task. The base model's weights never pass through the coordinator."""

    base_model: str
    """Display name of the base model: a Hugging Face Hub ID, or the name of its folder."""
    base_model_digest: str = Field(default="", pattern="^([0-9a-f]{64})?$")
    """Digest of the base model's weights, as printed by `raflora spec`. Every worker's weights must match it. Empty:
    the digest is taken from `adapter.spec`, or else from the first worker to join."""
    task: Task
    """Type of task to train. With `custom`, each site runs a custom training script (see `raflora docs python`)."""
    labels: tuple[str, ...] = ()
    """Class names, in the order of their label IDs. For a regression, the target and its range, as `NAME=LOW..HIGH`.
    For speech to text, the code of the spoken language. For a translation, the codes of the source and the target
    language. Leave this empty for other tasks that write text."""
    prefer_chat: bool = False
    """For a language model with a chat template: apply it to prompt-response data at every site that sets neither
    `data.chat` nor `data.prompt_template`. `raflora init` sets this."""

    @model_validator(mode="after")
    def _validate_labels(self) -> BaseModelConfig:
        if refused := labels_error(self.task, self.labels):
            raise ValueError(refused)
        return self


class AdapterConfig(Section):
    """The LoRA adapter: target layers, rank, scaling and transfer format."""

    target_modules: tuple[str, ...] = Field(min_length=1)
    """Layers to apply LoRA to, by full name or name suffix; `*` and `?` are wildcards. `["all-linear"]` selects every
    linear layer except the head."""
    modules_to_save: tuple[str, ...] = ()
    """Modules that are fully trained in addition to LoRA, such as a new classification head. They are averaged,
    weighted by each client's number of examples, unless `adapter.head` freezes them.
    Empty: only LoRA is trained."""
    global_rank: Rank
    """LoRA rank of the global adapter, and the highest rank that any client trains. If core matrices are trained, this
    is also their size."""
    scaling: Literal["constant", "alpha_over_rank", "alpha_over_sqrt_rank"] = "constant"
    """LoRA scaling factor applied to `lora_B @ lora_A`. `constant`: `lora_alpha` at every rank. `alpha_over_rank`:
    `lora_alpha / rank`. `alpha_over_sqrt_rank`: `lora_alpha / sqrt(rank)`, as in rsLoRA."""
    lora_alpha: float = Field(default=1.0, gt=0)
    """LoRA alpha, from which `adapter.scaling` computes the scaling factor."""
    wire_dtype: WireDtype = WireDtype.FLOAT32
    """Data type (precision) in which LoRA factors are uploaded and downloaded. `bfloat16` halves the network traffic
    and adds an error of about 1e-3 to the product of the factors."""
    download: Literal["slice", "whole"] = "slice"
    """How much of the global adapter a client downloads. `slice`: only the rank slice that it trains. `whole`: the full
    adapter, with the ranks above its slice frozen and quantized. `raflora init` writes `whole`."""
    remainder: Precision = "coarse"
    """Precision of the frozen ranks with `download = "whole"`. `coarse`: 2.7 bits per value. `fine`: 5.3 bits, with
    which low-rank sites train and score better. `ternary`: 1.6 bits. `rotated`: 1.6 bits, with less error for
    directions whose values differ widely. `raflora init` writes `fine`, or another for a large model in recipe 4."""
    transfer: Literal["values", "changes"] = "values"
    """What travels in each round. `values`: the factors themselves. `changes`: their changes in about 2 bits per value,
    or 8 bits in a secure sum. `changes` applies only in the `chat` recipe and with `download = "whole"`.
    `raflora init` writes it with that recipe."""
    core: bool = False
    """Have every site, whatever its rank, also train a small core matrix that mixes all directions of the global
    adapter. Requires `download = "whole"`. `raflora init` enables it."""
    head: Literal["trained", "closed-form"] = "trained"
    """How the classification head in `modules_to_save` is fitted. `trained`: by gradient descent, with the adapter.
    `closed-form`: computed from feature statistics that each site sends once, and then frozen. This has no effect
    without such a head. `raflora init` writes `closed-form`, except with `--method core`."""
    spec: Path | None = None
    """Path to the file written by `raflora spec`, which fixes the adapted layers and their shapes. Unset: the first
    worker to join determines them."""
    initial: Path | None = None
    """Warm start: a PEFT folder with a LoRA adapter for the same base model, from which training starts. Its head is
    kept and trained, whatever `head` says, its chat template is followed, and it is the reference of DPO. The folder is
    read only until the federation is initialized. Unset: training starts from the base model."""
    initial_digest: str = Field(default="", pattern="^([0-9a-f]{64})?$")
    """SHA-256 that `adapter_model.safetensors` in `adapter.initial` must have. `raflora init` writes it.
    Empty: any."""
    initial_findings: tuple[Literal["leakage", "withdrawn", "no-budget"], ...] = ()
    """The findings despite which `raflora init` took `adapter.initial`. Every adapter of this federation inherits
    them."""

    @property
    def gives_whole_adapter(self) -> bool:
        """Whether every site downloads the full adapter, including the directions that it does not train."""
        return self.download == "whole"

    @model_validator(mode="before")
    @classmethod
    def _reject_unsupported_peft_options(cls, content: Any) -> Any:
        given = content if isinstance(content, dict) else {}
        if refused := [f"{key}: {UNSUPPORTED_LORA_OPTIONS[key]}" for key in given if key in UNSUPPORTED_LORA_OPTIONS]:
            raise ValueError("; ".join(refused))
        if given.get("initial"):  # head statistics describe the base model without any adapter
            content = {key: value for key, value in given.items() if (key, value) != ("head", "closed-form")}
        return current_section("adapter", content)

    @field_validator("target_modules", "modules_to_save")
    @classmethod
    def _validate_layer_names(cls, layers: tuple[str, ...], info: ValidationInfo) -> tuple[str, ...]:
        wild = "*?" if info.field_name == "target_modules" else ""
        for layer in layers:
            if not re.fullmatch(rf"[A-Za-z0-9_.{wild}-]+", layer):
                hint = "; the only wildcards are * and ?" if wild else ", not a pattern"
                raise ValueError(f"{layer!r}: expected a layer name or name suffix{hint}")
        return layers


def _checked_duration(text: str) -> str:
    parse_duration(text)
    return text


class RoundsConfig(Section):
    """Round scheduling: the number of rounds, client sampling, quorum, timeouts and retries."""

    passes: float | None = Field(default=None, ge=0.001, le=10_000)
    """Passes over each site's records. The coordinator divides them into rounds by the sites' sizes, speeds and links,
    unless `num_rounds`, `training.local_steps`, `training.warmup_steps` or a `training.local_epochs` other than 1 is
    set. With client sampling, a site makes only its `fraction` of them."""
    max_passes: float | None = Field(default=None, ge=0.001, le=10_000)
    """With `passes`, add half as many again whenever facts are still missing or the held-out records have clearly
    improved, until an average record has been trained this often. Unless `training.decay` is `cooldown`, the passes
    double by the loss alone. It needs evaluations, and does not apply with a time limit, a privacy budget, or passes
    that were changed during the run. `raflora init` writes 60 for language models, unless you give `--passes`."""
    overhead_share: float | None = Field(default=None, ge=0.01, le=0.9)
    """With `passes`, the share of the time that transfers and aggregation may take. A larger share gives more and
    shorter rounds, and more traffic. The default is 0.25 in the `chat` recipe, and otherwise 0.1."""
    min_records: int = Field(default=0, ge=0)
    """With `passes`, the fewest records of all sites together for which a round is planned. The fewer a round has, the
    more of their words can be listed from its change. A pass still has at least `training.epoch_parts` rounds.
    `raflora init` writes 256 for language models."""
    skip_small_sites: bool = False
    """With `passes`, let a small site train in only some rounds, with the same passes and weightier updates, so that
    the rounds can be shorter. Every round selects three organizations and `min_clients` sites; with dropouts,
    `quorum` decides. Under secure aggregation, it selects `min_organisations`, so that one dropout repeats the round.
    `raflora init` sets it for language models."""
    num_rounds: int | None = Field(default=None, ge=1, le=100_000)
    """Number of training rounds, in place of `passes`. `raflora set rounds.num_rounds=N` and rollbacks change it until
    you edit it here."""
    continue_schedule: bool = False
    """When a restart changes `num_rounds`, continue the learning rate schedule from the current rate. If false, the
    schedule is recomputed for the new number of rounds, and the rate jumps. `raflora init` enables it."""
    first_round_seconds: float = Field(default=0.0, ge=0)
    """How long the first round waits, once `min_clients` have joined, for the other sites that hold a join token or,
    without the built-in certificate authority, for the workers that are still loading. 0: do not wait.
    `raflora init` writes 600."""
    min_clients: int = Field(default=2, ge=1)
    """Minimum number of active clients required to open a round. Neither sampling nor `skip_small_sites` selects
    fewer."""
    fraction: Share = 1.0
    """Client sampling: the fraction of active clients selected for each round, but never fewer than `min_clients`.
    With 1.0, all active clients take part, except those that `skip_small_sites` leaves out."""
    quorum: float = Field(default=1.0, gt=0)
    """Updates required to close a round. A value up to 1 is a fraction of the selected clients (1.0: all of them), and
    a value above 1 is a count. Evicted and revoked clients leave the selection, so with a fraction a single update can
    be enough."""
    round_deadline_seconds: float = Field(default=3600.0, gt=0)
    """Round timeout in seconds. At the deadline, a round that has its quorum closes without waiting for stragglers. A
    round without a quorum is extended once and then restarted. A site that would be late uploads a partial update."""
    max_wait_seconds: float = Field(default=0.0, ge=0, le=1e8)
    """How long after its deadline a round waits for sites that are making progress. A site is dropped once it has made
    none for `round_deadline_seconds`. 0: do not wait. `raflora init` writes 72000, which is 20 hours."""
    finish_in: Annotated[str, AfterValidator(_checked_duration)] = NO_LIMIT
    """The time for all rounds, such as "12h", counted from the first task. Each round gets an equal share of the time
    left, and slow sites upload partial updates. `raflora set rounds.finish_in=12h` counts from then on. The final
    scoring of answers and personalization take extra time."""
    rejoin_seconds: float = Field(default=120.0, ge=0)
    """After a stall or a pause, the time in seconds that the next round waits for the previous round's clients to
    reconnect. 0: do not wait."""
    lease_ttl_seconds: float = Field(default=90.0, ge=1)
    """Heartbeat timeout in seconds. A worker that is silent for this long counts as lost until it reconnects."""
    evaluate_every: int = Field(default=1, ge=0)
    """Evaluation interval in rounds: how often all clients evaluate the global adapter. The last round is evaluated as
    well. 0 disables evaluation. If it is not set, rounds that follow from `passes` are evaluated about ten times."""
    max_failures: int = Field(default=2, ge=1)
    """Number of times that a client may fail its task in one round before the round continues without it."""
    max_attempts: int = Field(default=3, ge=1)
    """Number of failed attempts at one round after which the federation pauses and reports the reason."""
    max_clients: int = Field(default=10_000, ge=1, le=1_000_000)
    """Maximum number of distinct clients that may join over the lifetime of the federation."""
    seed: int = Field(default=0, ge=0, lt=1 << 63)
    """Random seed for the adapter's initialization, client sampling and local training."""

    @model_validator(mode="before")
    @classmethod
    def _drop_retired_settings(cls, content: Any) -> Any:
        return current_section("rounds", content)


class RankRule(Section):
    """An entry of `ranks.table` that assigns a LoRA rank to matching clients."""

    client: str
    """Client ID to match; `*` and `?` are wildcards."""
    rank: Rank
    """LoRA rank assigned to matching clients."""


_POLICIES_WITH_LEVELS = (RankPolicy.CYCLE, RankPolicy.HARDWARE)
MAX_RANK_LEVELS = 64  # the most that workers accept


class RanksConfig(Section):
    """Assignment of LoRA ranks to clients. A client's rank never exceeds the maximum that it declares, nor the global
    rank."""

    policy: RankPolicy = RankPolicy.DECLARED
    """How each client's LoRA rank is chosen. `declared`: the maximum rank that the client declares. `table`: the first
    matching entry of `ranks.table`. `cycle`: the `ranks.levels` round-robin, in the order of joining. `hardware`: the
    highest of `ranks.levels` that fits the client's measured memory."""
    table: tuple[RankRule, ...] = ()
    """Ranks by client ID pattern, for the `table` policy. A client that matches no entry gets its declared rank."""
    levels: tuple[Rank, ...] = ()
    """LoRA ranks that the `cycle` and `hardware` policies choose from, for example `[2, 4, 8]`. Leave this empty for
    the other policies."""
    memory_share: Share = 0.9
    """Fraction of a client's device (GPU) memory that a training step may use, for the `hardware` policy."""

    @model_validator(mode="after")
    def _validate_policy(self) -> RanksConfig:
        if self.policy is RankPolicy.TABLE and not self.table:
            raise ValueError("policy 'table' needs at least one [[ranks.table]] entry")
        if self.policy in _POLICIES_WITH_LEVELS and not self.levels:
            raise ValueError(f"policy '{self.policy.value}' needs levels, for example [2, 4, 8]")
        if len(set(self.levels)) > MAX_RANK_LEVELS:
            raise ValueError(f"{len(set(self.levels))} different levels; workers accept at most {MAX_RANK_LEVELS}")
        if self.table and self.policy is not RankPolicy.TABLE:
            raise ValueError(f"a table is for policy 'table', but the policy is '{self.policy.value}'")
        if self.levels and self.policy not in _POLICIES_WITH_LEVELS:
            raise ValueError(f"levels are for the policies cycle and hardware, but the policy is '{self.policy.value}'")
        return self


class MethodConfig(Section):
    """An aggregation method and its options. Options that belong to another method are rejected."""

    method: str = "raflora"
    """Aggregation method: `raflora`, or a baseline such as `flexlora` or `fedit`. `raflora docs aggregation` lists them
    all."""
    shrinkage: Shrinkage = "weight-floor"
    """Shrinkage rule of raFLoRA: how far each rank index moves toward the mean of the clients that train it. The
    default, with `weight_floor = 0`, is the paper's rule without shrinkage."""
    weight_floor: float = Field(default=0.0, ge=0, le=1)
    """Threshold tau of raFLoRA's `weight-floor` shrinkage. A rank partition whose clients hold less than this fraction
    of the examples moves proportionally less, which bounds the influence of a single client. 0: the paper's rule."""
    kappa: float = Field(default=1.0, ge=0)
    """Strength of raFLoRA's `effective-owners` shrinkage. A rank index moves by the factor `n_eff / (n_eff + kappa)`,
    where `n_eff` is the effective number of clients that train it."""
    energy_threshold: float = Field(default=0.99, gt=0, le=1)
    """For the `florist` method: the fraction of the energy (sum of squared singular values) kept when the aggregate is
    truncated to one rank for all clients."""
    prune_share: float = Field(default=0.0, ge=0, lt=1)
    """For the `hetlora` method: the fraction of its rank that a client may prune down to. 0 disables rank pruning."""
    prune_penalty: float = Field(default=0.0, ge=0)
    """For the `hetlora` method: the weight of the regularization term on the directions that pruning would remove. 0
    disables the term."""
    max_change: float | None = Field(default=None, gt=1)
    """Update clipping threshold. An update that changes the adapter by more than this multiple of the round's median
    change is scaled down to the median. Unset: no clipping."""

    momentum: Annotated[float, Field(ge=0, lt=1)] | Literal["auto"] = 0.0
    """Server momentum: the fraction of the global adapter's previous change that is added to each round's aggregate.
    It applies from round 3. `auto` chooses it from the method, sites and classes. 0: no momentum. `raflora init`
    writes `auto`, except for multi-label classification and with `--method core`."""

    @property
    def options(self) -> MethodOptions:
        """These settings as options for the aggregation."""
        return MethodOptions(
            name=self.method,
            shrinkage=self.shrinkage,
            weight_floor=self.weight_floor,
            kappa=self.kappa,
            energy_threshold=self.energy_threshold,
            prune_share=self.prune_share,
            prune_penalty=self.prune_penalty,
        )


class AggregationConfig(MethodConfig):
    """Aggregation of the clients' updates into the next global adapter."""

    step_weights: bool | Literal["balanced"] = False
    """How far each site moves the global adapter. `"balanced"`: with the root of its records, so that a small site's
    topic is learned too. `true`: with its records. `false`: more than that, since a large site has more weight and also
    takes more steps. It applies only in the `chat` recipe, and not with `local_steps`.
    `raflora init` writes `"balanced"` for a language model."""
    masked: bool = False
    """Enable secure aggregation (SecAgg): the coordinator learns only sums of updates, never an individual update.
    Requires the method `raflora-factors` or `core`, and at least three organizations. `raflora init` enables it, unless
    you pass `--no-secure-aggregation`."""
    min_organisations: int = Field(default=MIN_ORGANISATIONS, ge=MIN_ORGANISATIONS, le=1000)
    """With secure aggregation, the minimum number of organizations in any sum. With `adapter.core`, no site trains a
    rank that fewer organizations share. Without it, such ranks stay unchanged."""
    secure_reports: bool = False
    """With secure aggregation, also sum the sites' metrics, class counts, calibration sums and data summaries securely.
    Without it, the coordinator reads each site's metrics and gets no class counts. `raflora init` sets it."""
    epsilon: float | None = Field(default=None, gt=0, le=100)
    """Make this a private federation, and propose this privacy budget to each site that joins. Sites then send noised
    sums in place of head statistics, updates and metrics. Requires `secure_reports` and the method `core`.
    `raflora init FOLDER --epsilon 8` sets all of these."""
    private_step: Literal["normalized", "orthogonal"] = "normalized"
    """How a private federation turns a noised sum of gradients into a step. `normalized` scales the sum. `orthogonal`
    evens out each core matrix's singular values, as Muon does; `init --epsilon` writes it for the task `causal-lm`.
    It does not affect the privacy guarantee, and is unused without `epsilon`."""

    processes: int = Field(default=0, ge=0, le=256)
    """Number of processes that aggregate modules in parallel. 0: use up to eight threads of the coordinator process."""

    @property
    def protection(self) -> Protection:
        """What the coordinator sees of a site's updates."""
        return Protection.of(is_masked=self.masked, is_noised=bool(self.epsilon))

    @model_validator(mode="before")
    @classmethod
    def _drop_retired_settings(cls, content: Any) -> Any:
        return current_section("aggregation", content)


class TrainingConfig(Section):
    """Hyperparameters of the local training that every client runs in each round. While a federation runs,
    `raflora set` changes the learning rate, its schedule, the steps, the epochs and the batch size."""

    recipe: Literal["auto", "chat", "classifier"] = "auto"
    """The training rules; see `raflora docs recipes`. `chat`: recipe 5, which `raflora init` writes for a language or
    vision-language model. `classifier`: recipe 4. `auto`: `chat` with `optimizer = "muon"`, else `classifier`."""
    learning_rate: float = Field(gt=0, le=10)
    """Learning rate in the first round. Later rounds follow the schedule in `decay`."""
    decay: Literal["linear", "cosine", "constant", "cooldown"] = "linear"
    """Learning rate schedule across rounds. `cooldown` holds the rate and lowers it linearly during the last third, so
    that added rounds continue like a longer run; `raflora init` writes it for language models. The learning rate does
    not decay within a round."""
    final_fraction: float = Field(default=0.1, gt=0, le=1)
    """Learning rate of the last round as a fraction of `learning_rate`, unless the schedule is `constant`."""
    local_steps: int = Field(default=0, ge=0)
    """Number of local optimizer steps per round. 0: train for `local_epochs` instead."""
    local_epochs: float = Field(default=1.0, gt=0)
    """Number of epochs per round, over the local data or its current part. Used when `local_steps` is 0."""
    epoch_parts: int = Field(default=1, ge=1, le=MAX_EPOCH_PARTS)
    """Number of parts into which each site splits its records. A round trains on the next part. Each has at least four
    batches, so a small site has fewer. It needs the `chat` recipe and no `local_steps`.
    `raflora init` writes 3 for a language model."""
    batch_size: int = Field(default=16, ge=1)
    """Batch size: the number of examples per optimizer step."""
    weight_decay: float = Field(default=0.0, ge=0)
    """Weight decay, as in AdamW. 0 disables weight decay."""
    max_grad_norm: float = Field(default=1.0, gt=0)
    """Maximum gradient norm, for gradient clipping. It does not shorten Muon's steps; `learning_rate` does."""
    warmup_steps: int = Field(default=0, ge=0, le=1_000_000)
    """Number of learning rate warmup steps at the start of every round. 0: no warmup."""
    lora_dropout: float = Field(default=0.0, ge=0, lt=1)
    """LoRA dropout probability, applied to the input of `lora_A` during training. 0 disables dropout."""
    optimizer: Literal["adamw", "muon"] = "adamw"
    """Optimizer of the slices, and in the `chat` recipe also of any core matrices. `muon` needs that recipe, and its
    steps follow the scale of the base model's weights. `raflora init` writes it with that recipe."""
    core_optimizer: Literal["adamw", "muon"] = "adamw"
    """Optimizer of the core matrices that sites train with their slices (`adapter.core`), in the `classifier` recipe.
    `raflora init` writes `muon` there."""
    drift_correction: bool = False
    """Correct the client drift of non-IID sites, as SCAFFOLD does, without sending more. It needs
    `core_optimizer = "muon"` and the `classifier` recipe. Each site keeps two copies of the adapter on disk."""
    freeze_token_layers: bool = False
    """Do not train the layers whose input depends on the token alone, since their update lists the round's words.
    `raflora init` sets it for models that read or write text, except in recipe 5: a language model's next layers list
    as many names."""
    replay: bool = False
    """Also train a chat model on conversations that its base model writes at each site, so that it keeps its general
    knowledge. `raflora init` sets it for `causal-lm`. Turn it off for a model that will only ever do one task, or that
    should answer every question differently. Rounds with a privacy budget and custom scripts do without it."""

    @model_validator(mode="after")
    def _validate_optimizer(self) -> TrainingConfig:
        if self.recipe == "classifier" and self.optimizer == "muon":
            raise ValueError(
                'recipe "classifier" has no steps for optimizer "muon"; set optimizer = "adamw", or recipe = "chat"'
            )
        return self


class RecoveryConfig(Section):
    """Automatic rollback when training diverges. These settings can be changed with a restart."""

    max_rollbacks: int = Field(default=0, ge=0, le=100)
    """Number of times that the coordinator returns to the last good adapter and halves the learning rate. If training
    diverges once more, it returns again and pauses. 0: no automatic rollback. `raflora init` writes 3."""
    usual_learning_rate: float | None = Field(default=None, gt=0, le=10)
    """A learning rate that is known to work for these training settings. Above three times this rate, milder signs of
    divergence count too, and a rollback halves the rate up to five times to get down to it. Unset: only an exploding
    or non-finite loss counts, and a rollback halves the rate once."""


class EvaluationConfig(Section):
    """Evaluation, selection of the best checkpoint, and early stopping. These can be changed with a restart."""

    method: Literal["loss", "generation", "choice"] = "loss"
    """Evaluation method. `loss`: the loss, and the accuracy if the task has classes. `generation`: exact match of
    generated answers, with ROUGE-L for seq2seq and the word error rate for speech to text. `choice`: multiple choice,
    by the most likely of the given answers."""
    max_new_tokens: int = Field(default=256, ge=1, le=32_768)
    """Maximum number of tokens generated per answer, for the `generation` method. If it is set, it also replaces the
    limit of 1024 for `scored_answers`."""
    scored_answers: int = Field(default=0, ge=0, le=100_000)
    """Number of test records per site that a language model answers when training ends, both as it started and with the
    best adapter. It applies to the `loss` method, but not to DPO, and also asks for the variance of the loss.
    `raflora init` writes 50. 0: neither."""
    answer_metric: Literal["auto", "exact_match", "rouge_l"] = "auto"
    """The headline for generated text. `exact_match`: the share of wholly right answers. `rouge_l`: their word overlap
    with the references. `auto`: chrF if over two thirds of the references are free texts, else `exact_match`."""
    match: Literal["exact", "last-number"] = "last-number"
    """How the `generation` method compares an answer with the reference. `exact`: the texts must be equal except for
    whitespace. `last-number`: the numbers after `####`, or else the last numbers, must be equal, as in GSM8K."""
    max_examples: int = Field(default=0, ge=0)
    """Maximum number of test examples that each site evaluates. 0: all of them."""
    metric: str = Field(default="", pattern=r"^([a-z][a-z0-9_]{0,62})?$")
    """Metric that selects the best checkpoint and drives early stopping. Empty: `accuracy`, `exact_match`, `f1` or
    `eval_loss`, depending on the task and the evaluation method. Classifiers also have `balanced_accuracy`, `macro_f1`,
    `auroc`, `pr_auc` and `calibration_error`; `eval_loss` replaces them until a site sends class counts."""
    goal: Literal["auto", "maximize", "minimize"] = "auto"
    """Whether to maximize or minimize the metric. `auto` minimizes a metric whose name ends in `loss`,
    `calibration_error`, and the built-in tasks' `mae`, `rmse` and `wer`, and maximizes any other."""
    source: Literal["federated", "central"] = "federated"
    """Which evaluation selects the best checkpoint. `federated`: the training clients' results on their own data,
    weighted by the number of examples. `central`: the results of the evaluators (workers that only evaluate)."""
    patience: int = Field(default=0, ge=0)
    """Early stopping patience: stop after this many evaluations without an improvement. 0 disables early stopping."""
    min_delta: float = Field(default=0.0, ge=0)
    """Margin by which the metric must beat its best value to count as an improvement. 0: any improvement counts."""

    @property
    def max_scored_tokens(self) -> int:
        """The limit of a scored answer, which is lower if its reference is short."""
        return self.max_new_tokens if "max_new_tokens" in self.model_fields_set else 1024

    def metric_of(self, task: str) -> str:
        """Return the name of the metric that selects the best adapter."""
        if self.metric:
            return self.metric
        if self.method == "loss":
            return default_loss_metric(task)
        return "exact_match" if self.method == "generation" else "accuracy"

    def is_larger_better(self, task: str) -> bool:
        """Return whether higher values of the metric are better."""
        if self.goal == "auto":
            metric = self.metric_of(task)
            return not metric.endswith("loss") and metric not in ("calibration_error", *task_spec(task).minimized)
        return self.goal == "maximize"


class CoordinatorConfig(Section):
    """The settings of one federation."""

    name: str = Field(default="federation", min_length=1, max_length=100, pattern=r"^[A-Za-z0-9._-]+$")
    """Name of the federation."""
    state_dir: Path = Path("coordinator-state")
    """Folder for the coordinator's state: the journal and the blobs (adapters and updates). A restarted coordinator
    resumes from it."""
    export_dir: Path | None = None
    """Folder to which the adapter is exported in PEFT format after every round: the best one, or else the latest. The
    subfolder `best` has the best one too, and `latest` any later one. Unset: no automatic export."""
    log_format: LogFormat = "text"
    """Log format: human-readable `text`, or `json` for programs."""
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    """Minimum severity of the messages that are logged."""
    syslog: str = Field(default="", pattern=r"^(/.+|[A-Za-z0-9.:\[\]-]+:[0-9]{1,5})?$")
    """Syslog server for operator actions, enrollments and denied calls: a socket such as `/dev/log`, or `HOST:PORT` for
    UDP. Empty: none."""
    server: ServerConfig = ServerConfig()
    model: BaseModelConfig
    adapter: AdapterConfig
    rounds: RoundsConfig
    ranks: RanksConfig = RanksConfig()
    aggregation: AggregationConfig = AggregationConfig()
    training: TrainingConfig
    recovery: RecoveryConfig = RecoveryConfig()
    evaluation: EvaluationConfig = EvaluationConfig()
    tracking: TrackingConfig = TrackingConfig()
    metrics: MetricsConfig = MetricsConfig()
    limits: LimitsConfig = LimitsConfig()
    store: StoreConfig = StoreConfig()

    @model_validator(mode="after")
    def _validate_across_sections(self) -> CoordinatorConfig:
        rounds = self.rounds
        if rounds.passes is None and rounds.num_rounds is None:
            raise ValueError("rounds.passes or rounds.num_rounds is required")
        if rounds.quorum > 1 and rounds.quorum != int(rounds.quorum):
            raise ValueError(f"rounds.quorum {rounds.quorum}: expected a fraction up to 1 or a whole number of updates")
        if rounds.quorum > max(1, rounds.min_clients):
            raise ValueError(
                f"rounds.quorum {rounds.quorum:g} is above rounds.min_clients {rounds.min_clients}: "
                "a small cohort could never reach it"
            )
        if self.evaluation.patience and not rounds.evaluate_every:
            raise ValueError(
                f"evaluation.patience {self.evaluation.patience} counts evaluations, but rounds.evaluate_every is 0: "
                "no round is evaluated; set it to 1 or more, or patience to 0"
            )
        beyond = [rank for rank in self.ranks.levels if rank > self.adapter.global_rank]
        if beyond:
            raise ValueError(f"ranks.levels {beyond} are above adapter.global_rank {self.adapter.global_rank}")
        return self
