"""The settings of an experiment file, as read by `raflora simulate experiment.toml`.

An experiment consists of a base model, a dataset, a population of clients with LoRA ranks, and the arms to compare.
Every arm runs with every seed. With a [tuning] section, every arm first runs the same grid of learning rates and
schedules, scored only on the clients' validation splits, and then also runs with its best combination.

This module does not train or read data.
"""

from collections.abc import Mapping
from math import ceil
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import Field, model_validator

from raflora.common.errors import ConfigError
from raflora.common.lora.remainder import Precision
from raflora.common.recipe.versions import LATEST
from raflora.common.settings import Section
from raflora.common.tasks import TASKS, Input, Target, task_spec
from raflora.common.validation import validate
from raflora.coordinator.config import MethodConfig, Rank, TrainingConfig
from raflora.coordinator.tasks import labels_error
from raflora.simulation.presets import Preset, preset_settings
from raflora.worker.config import Device

# The sections whose settings an arm may override.
ARM_SECTIONS = ("model", "data", "clients", "rounds", "training", "privacy", "home")
PRESET_SECTIONS = ("adapter", "aggregation", "recipe")  # an arm with a preset may also override these
Decay = Literal["linear", "cosine", "constant", "cooldown"]
_METRIC_NAMES = {"whole_answers": "exact match", "r2": "R²", "rouge_l": "ROUGE-L"}
# The tasks whose records do not have exactly one class.
WITHOUT_CLASSES = frozenset(name for name, spec in TASKS.items() if spec.target not in (Target.CLASS, Target.UNKNOWN))
if TYPE_CHECKING:
    _Task = str
else:
    _Task = Literal[tuple(name for name, spec in TASKS.items() if spec.auto_class)]
_NEWER_SETTINGS = frozenset(
    {"image_size", "spans_column", "prompt_column", "response_column", "prompt_template", "max_response_chars"}
    | {"train_fractions", "audio_column", "chosen_column", "rejected_column"}
)


class ModelSection(Section):
    """The frozen base model and the layers that LoRA adapts."""

    path: str
    """The base model: a local folder, a Hugging Face Hub id, "minilm" (installed with the `text` extra) or "digits"
    (the demo's base model)."""
    task: _Task
    """The task to fine-tune for, as in a coordinator's `model.task`."""
    target_modules: tuple[str, ...] = ("all-linear",)
    """The modules that LoRA adapts, as in PEFT's `target_modules`. With `class_name_head`, the names refer to modules
    in the trained layers, and are ignored if `trained_layers` is 0."""
    modules_to_save: tuple[str, ...] = ()
    """Modules that are trained in full, as in a coordinator's `adapter.modules_to_save`."""
    class_name_head: bool = False
    """Use a frozen classification head whose weights are the label names, embedded by the same encoder, so that only
    LoRA is trained. For text classification only."""
    trained_layers: int = Field(default=0, ge=0)
    """The number of top layers that LoRA adapts. The layers below them are cached, as with a worker's
    `model.keep_frozen`. 0: adapt all layers or, with `class_name_head`, only an identity projection between the encoder
    and the head. For speech to text, these are layers of the decoder, and the encoder's output is cached."""
    skip_padding: bool = False
    """With `trained_layers`, leave padding tokens out of the adapted layers. This is faster on a CPU. Results then
    equal those of a real federation only up to rounding."""
    revision: str | None = None
    """As in a worker's `[model]`, with the same default."""
    offline: bool = False
    """As in a worker's `[model]`, with the same default."""
    device: Device = "auto"
    """As in a worker's `[model]`, with the same default."""
    dtype: Literal["auto", "float32", "bfloat16", "float16"] = "auto"
    """As in a worker's `[model]`, with the same default."""
    script: tuple[str, ...] = ()
    """A custom training script, followed by its arguments, that trains every client (`raflora docs python`)."""


class DataSection(Section):
    """The training and test data."""

    folder: Path | None = None
    """The folder against which relative data paths are resolved. Unset: the folder in the environment variable
    `RAFLORA_DATA`, then the folder of the experiment file."""
    train: str
    """The training data: a CSV, TSV, JSON, JSONL or Parquet file, a zip file of images, a Hugging Face Hub dataset, or
    "digits" (the demo's dataset)."""
    test: str
    """The test data on which accuracy is reported, in the same formats as `train`. It is never used for tuning or
    model selection."""
    text_column: str = "text"
    """As in a worker's `[data]`, with the same default."""
    image_column: str = "image"
    """As in a worker's `[data]`, with the same default."""
    label_column: str = "label"
    """As in a worker's `[data]`, with the same default."""
    image_size: int | None = None
    """As in a worker's `[data]`, with the same default."""
    spans_column: str = "spans"
    """As in a worker's `[data]`, with the same default."""
    prompt_column: str = "prompt"
    """As in a worker's `[data]`, with the same default."""
    response_column: str = "response"
    """As in a worker's `[data]`, with the same default."""
    chosen_column: str = "chosen"
    """As in a worker's `[data]`, with the same default."""
    rejected_column: str = "rejected"
    """As in a worker's `[data]`, with the same default."""
    audio_column: str = "audio"
    """As in a worker's `[data]`, with the same default."""
    prompt_template: str = "{prompt}"
    """As in a worker's `[data]`, with the same default."""
    max_response_chars: int = Field(default=0, ge=0)
    """The maximum response length in characters, for language models. Records with a longer response are dropped from
    both the training and the test data. 0: no limit."""
    labels: tuple[str, ...] = ()
    """The labels, as in a coordinator's `model.labels`. Leave unset for named-entity recognition, whose types are
    collected from the training data."""
    labels_file: Path | None = None
    """A JSON file with the list of class names, as an alternative to `labels`."""
    train_fractions: dict[str, Annotated[float, Field(gt=0, le=1)]] = Field(default_factory=dict)
    """The classes to use, each with the fraction of its training examples to keep, such as `{ cat = 1.0, dog = 0.1 }`
    for a rare class. Records of other classes are dropped, and the test data keeps all records of these classes. An
    alternative to `labels`, for data whose labels are class names."""
    max_train: int = Field(default=0, ge=0)
    """The maximum number of training examples. Larger data is randomly subsampled, identically for every seed. 0: use
    all examples."""
    max_test: int = Field(default=0, ge=0)
    """The maximum number of test examples, subsampled like `max_train`. 0: all."""
    validation: float = Field(default=0.1, ge=0, lt=1)
    """The fraction of each client's examples that is held out of training as its validation split, on which
    hyperparameter tuning is scored."""
    max_length: int = Field(default=64, ge=8)
    """The maximum sequence length of a text, in tokens."""

    @model_validator(mode="after")
    def _labels_are_given_once(self) -> DataSection:
        if self.labels and self.labels_file is not None:
            raise ValueError("give either labels or labels_file")
        if self.train_fractions and (self.labels or self.labels_file is not None):
            raise ValueError("train_fractions names the classes; leave labels and labels_file out")
        return self

    @property
    def unset(self) -> set[str]:
        """The newer settings that are at their defaults. Digests omit them, so that older results remain valid."""
        return {name for name in _NEWER_SETTINGS if getattr(self, name) == type(self).model_fields[name].default}


class ClientsSection(Section):
    """The simulated clients: the data partition (IID or non-IID), their LoRA ranks, and client sampling."""

    count: int = Field(ge=1, le=100_000)
    """The number of simulated clients."""
    partition: Literal["dirichlet", "shards", "natural", "iid"] = "dirichlet"
    """How the training data is partitioned among the clients. `dirichlet`: non-IID, with each label's proportions drawn
    from Dirichlet(`alpha`). `shards`: non-IID, in shards of the label-sorted data. `natural`: by the groups in
    `group_column` or `groups_file`. `iid`: uniformly at random."""
    alpha: float = Field(default=0.5, gt=0)
    """The concentration of the `dirichlet` partition. Smaller values give more label skew."""
    size_ratio: float = Field(default=1.0, ge=1)
    """The expected size of the largest client relative to the smallest, for the `dirichlet` partition (quantity skew).
    The sizes in between form a geometric series."""
    shards_per_client: int = Field(default=2, ge=1)
    """The shards of each client in the `shards` partition."""
    group_column: str = ""
    """The column of the training data that defines the groups of the `natural` partition; the clients are divided
    evenly among its values. For tasks without classes (named-entity recognition, language models), the `dirichlet`
    and `shards` partitions use this column in place of the label."""
    groups_file: Path | None = None
    """A JSON file that defines the groups of the `natural` partition, as an object that maps each group name to a list
    of label names."""
    min_examples: int = Field(default=8, ge=1)
    """The minimum number of examples per client."""
    ranks: tuple[Rank, ...] = Field(min_length=1)
    """The LoRA ranks of the clients."""
    rank_weights: tuple[Annotated[float, Field(ge=0)], ...] = ()
    """The relative number of clients with each rank, one weight per entry of `ranks`. Empty: all ranks are equally
    common."""
    rank_order: Literal["random", "by-examples"] = "random"
    """How ranks are assigned. With `by-examples`, clients with more examples get higher ranks."""
    per_round: int = Field(ge=1)
    """The number of clients sampled for each round (the cohort size). A new sample is drawn every round."""
    dropout: float = Field(default=0.0, ge=0, lt=1)
    """The client dropout rate: the probability that a sampled client never sends its update."""

    @model_validator(mode="after")
    def _fits_together(self) -> ClientsSection:
        if self.rank_weights and (len(self.rank_weights) != len(self.ranks) or sum(self.rank_weights) <= 0):
            raise ValueError(
                f"rank_weights {list(self.rank_weights)}: expected one weight for each of ranks {list(self.ranks)}, "
                "not all 0"
            )
        if self.size_ratio > 1 and self.partition != "dirichlet":
            raise ValueError(f"size_ratio is for partition 'dirichlet', but the partition is {self.partition!r}")
        if self.per_round > self.count:
            raise ValueError(f"per_round {self.per_round}, but there are {self.count} clients")
        if self.partition == "natural" and bool(self.group_column) == (self.groups_file is not None):
            raise ValueError("partition 'natural' needs either group_column or groups_file")
        return self


class RoundsSection(Section):
    """The number of rounds, the quorum and the evaluation interval."""

    num_rounds: int | None = Field(default=None, ge=1, le=100_000)
    """The number of federated rounds in every run, unless `passes` is set."""
    passes: float | None = Field(default=None, gt=0, le=1000)
    """The passes over each client's records, which are divided into rounds as by a coordinator whose transfers take no
    time. Local-only and pooled arms without a preset make as many."""
    max_passes: float | None = Field(default=None, gt=0, le=1000)
    """The limit up to which a language model's preset adds `passes`, as in a coordinator's `rounds.max_passes`. Unset:
    that of `raflora init`. At `passes` or below, the clients do not evaluate, and so count no facts."""
    quorum: float = Field(default=0.5, gt=0, le=1)
    """The fraction of the sampled clients that must send an update. A round that misses this quorum is repeated."""
    evaluate_every: int = Field(default=5, ge=1)
    """The number of rounds between evaluations at the global rank. After the last round, the adapter is also
    evaluated at every client rank, except with `validates`."""
    validates: bool = False
    """Evaluate on the clients' validation splits as well, from round 0. They select a classifier's temperature and the
    best epoch of a pooled arm."""

    @model_validator(mode="after")
    def _has_a_length(self) -> RoundsSection:
        if not (self.num_rounds or self.passes):
            raise ValueError("give num_rounds or passes")
        return self


class PrivacySection(Section):
    """Differential privacy at every client, with seeded noise. An arm with the preset `init-private` uses noised sums,
    and any other DP-SGD."""

    epsilon: float = Field(default=0.0, ge=0)
    """The differential privacy budget (epsilon) of each client for the whole run. 0: no noise."""
    delta: float | None = Field(default=None, ge=1e-9, lt=1)
    """The delta of the guarantee. Unset: 1 / (10 * the client's examples), and at most 1e-5 with `init-private`."""
    clip: float = Field(default=1.0, gt=0)
    """As in a worker's `[policy.privacy]`, with the same default."""
    shared_noise: bool = False
    """As in a worker's `[policy.privacy]`, with the same default."""


class PersonalizationSection(Section):
    """Personalization: a per-client comparison of local-only training, the global adapter and local fine-tuning."""

    test: float = Field(default=0.0, ge=0, lt=1)
    """The fraction of each client's examples that is held out of all training as its test split. 0: skip the
    comparison."""


class Arm(MethodConfig):
    """One arm of the comparison: an aggregation method, a reference, or the same method with other settings."""

    name: str = Field(min_length=1, max_length=60, pattern=r"^[A-Za-z0-9._ =+-]+$")
    """The name of the arm in tables and plots."""
    download: Literal["slice", "whole"] = "slice"
    """As in a coordinator's `[adapter]`, with the same default."""
    remainder: Precision = "coarse"
    """As in a coordinator's `[adapter]`, with the same default."""
    core: bool = False
    """As in a coordinator's `[adapter]`, with the same default."""
    head: Literal["trained", "closed-form"] = "trained"
    """As in a coordinator's `[adapter]`, with the same default."""
    global_rank: int = Field(default=0, ge=0)
    """The rank of the global adapter, if it should exceed every client's rank. 0: the largest client rank."""
    rank: int = Field(default=0, ge=0)
    """A single LoRA rank for all clients, which makes the arm a homogeneous-rank reference. 0: use `clients.ranks`."""
    alone: bool = False
    """Make the arm a local-only baseline, without aggregation: each client trains only on its own data, for as many
    steps as it would on average in a federation."""
    pooled: bool = False
    """Make the arm a pooled (centralized) baseline: one client of the largest rank trains on all clients' records, with
    one optimizer and as many passes over the data as the federation makes. With `preset`, it is a federation of that
    one client."""
    preset: Preset | None = None
    """`init`: use the method and the `[training]` settings of `init --no-secure-aggregation`.
    `init-secure`: those of `raflora init`, with its quantization and its rule for rare ranks, but without masks.
    `init-private`: those of `init --epsilon`, with the budget in `[privacy]`, and also without masks.
    `init-recipe-5`: a language model's, for any task and without replay. Such an arm is never tuned."""
    learning_rates: tuple[Annotated[float, Field(gt=0, le=10)], ...] | None = None
    """The arm's own tuning grid, in place of `tuning.learning_rates`. Empty: the arm is not tuned. Unset: the shared
    grid."""
    set: dict[str, Any] = Field(default_factory=dict)
    """Overrides for this arm, such as `"clients.alpha" = 0.1`. An arm can override the settings in `model`, `data`,
    `clients`, `rounds`, `training`, `privacy` and `home`. With `preset`, it can also override a coordinator's `adapter`
    and `aggregation`, and the fields of the `recipe`."""
    max_seeds: int = Field(default=0, ge=0)
    """Run the arm with only the first so many of the experiment's seeds. 0: with all."""

    @property
    def recipe_name(self) -> str:
        """The name of the recipe with the arm's overrides, or "" if it has none."""
        overrides = [f"{key}={value}" for key, value in sorted(self.overrides_of("recipe").items())]
        return " ".join([LATEST, *overrides]) if overrides else ""

    def overrides_of(self, section: str) -> dict[str, Any]:
        """Return the arm's overrides in one section, by key."""
        return {key.partition(".")[2]: value for key, value in self.set.items() if key.startswith(f"{section}.")}

    @property
    def adapter_settings(self) -> dict[str, Any]:
        """The arm's non-default settings of the global adapter, excluding the aggregation options."""
        return self.model_dump(include={"download", "remainder", "core", "global_rank", "head"}, exclude_defaults=True)


class TuningSection(Section):
    """Hyperparameter tuning: the same grid search for every arm, scored on the clients' validation splits."""

    learning_rates: tuple[Annotated[float, Field(gt=0, le=10)], ...] = ()
    """The learning rates of the grid search. Empty: no tuning."""
    decays: tuple[Decay, ...] = ("linear",)
    """The learning rate schedules (decay over the rounds) of the grid search."""
    seeds: tuple[int, ...] = (100,)
    """The random seeds of the tuning runs. They must differ from the experiment's `seeds`."""
    by: Literal["accuracy", "loss"] = "accuracy"
    """The validation metric that selects the learning rate and schedule."""
    num_rounds: int = Field(default=0, ge=0)
    """The maximum number of rounds in a tuning run. Short runs favor high learning rates. 0: `rounds.num_rounds`."""
    also_untuned: bool = True
    """Also run every arm at `training.learning_rate`, in addition to its tuned learning rate."""

    @property
    def decides_every_rate(self) -> bool:
        """Whether only tuned runs are scheduled, and none with the learning rate and schedule of [training]."""
        return bool(self.learning_rates) and not self.also_untuned


class ExperimentConfig(Section):
    """The settings of one simulation experiment."""

    name: str = Field(min_length=1, max_length=60, pattern=r"^[A-Za-z0-9._-]+$")
    """The name of the experiment, which is also the name of its results folder."""
    description: str = ""
    """Shown at the top of the report."""
    seeds: tuple[Annotated[int, Field(ge=0, lt=1 << 31)], ...] = Field(default=(0, 1, 2), min_length=1)
    """The random seeds. Every arm runs once per seed, which also determines the data partition."""
    model: ModelSection
    data: DataSection
    clients: ClientsSection
    rounds: RoundsSection
    training: TrainingConfig
    """Local training settings, as in a coordinator's `[training]`, including the learning rate and schedule that all
    arms share."""
    privacy: PrivacySection = PrivacySection()
    home: PersonalizationSection = PersonalizationSection()
    arms: tuple[Arm, ...] = Field(min_length=1)
    """The arms to compare."""
    tuning: TuningSection = TuningSection()
    without_gpu: dict[str, Any] = Field(default_factory=dict)
    """Overrides that apply when torch finds no GPU (CPU only), such as `"rounds.num_rounds" = 2`."""

    @model_validator(mode="after")
    def _data_fit_the_task(self) -> ExperimentConfig:
        if self.data.max_response_chars and self.model.task != "causal-lm":
            raise ValueError(f"data.max_response_chars: task {self.model.task!r} has no responses; leave it out")
        has_labels = bool(self.data.labels or self.data.train_fractions) or self.data.labels_file is not None
        spec = task_spec(self.model.task)
        needs_labels = (spec.has_head and spec.target is not Target.TAGS) or spec.input is Input.AUDIO
        if self.data.labels and self.model.task in WITHOUT_CLASSES and needs_labels:
            if refused := labels_error(self.model.task, self.data.labels):
                raise ValueError(f"data.{refused}")
        elif self.data.train != "digits" and has_labels != needs_labels:
            raise ValueError(
                f"data: task {self.model.task!r} has no classes; leave labels and labels_file out"
                if has_labels
                else "data: give either labels or labels_file"
            )
        if self.clients.groups_file is not None and self.model.task in WITHOUT_CLASSES:
            raise ValueError(
                f"clients.groups_file puts classes into groups, and task {self.model.task!r} has none; "
                "name a column of the data in clients.group_column"
            )
        return self

    @model_validator(mode="after")
    def _arm_names_are_unique(self) -> ExperimentConfig:
        names = [arm.name for arm in self.arms]
        if len(set(names)) != len(names):
            raise ValueError(f"two arms have the same name: {sorted(names)}")
        return self

    @property
    def fewest_rounds(self) -> int:
        """The number of rounds. With `rounds.passes`, large clients get more."""
        passes = self.rounds.passes
        return ceil(passes * self.training.epoch_parts) if passes else self.rounds.num_rounds or 1

    @property
    def accuracy_is(self) -> str:
        """The metric reported as accuracy for tasks without classes; empty for other tasks."""
        spec = task_spec(self.model.task)
        if spec.counts_matches:
            return "entity-level F1" if spec.target is Target.TAGS else "micro-F1"
        return _METRIC_NAMES.get(spec.score, spec.score.replace("_", " ")) if spec.name in WITHOUT_CLASSES else ""

    @property
    def tuned_arms(self) -> tuple[Arm, ...]:
        """The arms that search a tuning grid."""
        return tuple(arm for arm in self.arms if self.grid_of(arm))

    def seeds_of(self, arm: Arm) -> tuple[int, ...]:
        """Return the seeds with which an arm's results are reported."""
        return self.seeds[: arm.max_seeds or None]

    def grid_of(self, arm: Arm) -> tuple[float, ...]:
        """Return the learning rates that an arm searches; none for a preset, or if the experiment is not tuned."""
        if arm.preset or not self.tuning.learning_rates:
            return ()
        return self.tuning.learning_rates if arm.learning_rates is None else arm.learning_rates

    def for_arm(self, arm: Arm) -> ExperimentConfig:
        """Return the experiment with the arm's overrides applied. Raises ConfigError if an override is invalid."""
        apart = PRESET_SECTIONS if arm.preset else ()  # they are not sections of an experiment
        changes = {key: value for key, value in arm.set.items() if key.partition(".")[0] not in apart}
        for key in changes:
            if key.split(".")[0] not in ARM_SECTIONS or "." not in key:
                raise ConfigError(
                    f"arm {arm.name!r}: {key}: an arm can only override settings in {', '.join(ARM_SECTIONS)}, "
                    'such as "clients.alpha"; the other settings are shared by all arms'
                )
        if arm.preset:
            changes = {"training": preset_settings(arm.preset, self.model.task)["training"]} | changes
        source = f"arm {arm.name!r}"
        rank = arm.rank
        if arm.pooled and not rank:
            rank = max(self._with_overrides(changes, source).clients.ranks)
        if rank:
            changes |= {"clients.ranks": (rank,), "clients.rank_weights": ()}
        return self._with_overrides(changes, source)

    def on_cpu(self) -> ExperimentConfig:
        """Return the experiment with `without_gpu` applied. Raises ConfigError if an override is invalid."""
        return self._with_overrides(self.without_gpu, "without_gpu")

    def _with_overrides(self, changes: Mapping[str, Any], source: str) -> ExperimentConfig:
        content = self.model_dump()
        for key, value in changes.items():
            place: Any = content
            *sections, last = key.split(".")
            for section in sections:
                place = place.get(section)
                if not isinstance(place, dict):
                    raise ConfigError(f"{source}: {key}: there is no such section")
            place[last] = value
        return validate(ExperimentConfig, content, source)
