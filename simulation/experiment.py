"""What a researcher decides: `raflora simulate experiment.toml`. Settings only; nothing here trains or reads data.

An experiment is a base model, data, a population of clients with ranks, and arms: what is compared. Every arm runs
with every seed. With a [tuning] section every arm first runs every rate and schedule of the same grid, judged on the
clients' validation parts alone, and then also with its own best.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Field, model_validator

from raflora.common.errors import ConfigError
from raflora.common.settings import Section
from raflora.common.validation import validate
from raflora.coordinator.config import MethodConfig, Rank, TrainingConfig
from raflora.worker.config import Device

ARM_SECTIONS = ("model", "data", "clients", "rounds", "training", "privacy", "home")  # whose settings an arm may change
Decay = Literal["linear", "cosine", "constant"]
_INSTEAD_OF_ACCURACY = {"token-classification": "F1 of whole entities", "causal-lm": "answers right to the letter"}
WITHOUT_CLASSES = frozenset(_INSTEAD_OF_ACCURACY)  # tasks whose records belong to no class
_LATER = frozenset(
    {"image_size", "spans_column", "prompt_column", "response_column", "prompt_template", "max_response_chars"}
)


class ModelSection(Section):
    """The frozen base model, and where LoRA goes."""

    path: str
    """A folder, a hub id, "minilm" (comes with the extra `text`) or "digits" (the demo's own base model)."""
    task: Literal["sequence-classification", "image-classification", "token-classification", "causal-lm"]
    """What is trained."""
    target_modules: tuple[str, ...] = ("all-linear",)
    """PEFT's target_modules. With class_name_head: names in the trained layers, or ignored if trained_layers is 0."""
    modules_to_save: tuple[str, ...] = ()
    """Modules trained whole beside LoRA (a new classification head)."""
    class_name_head: bool = False
    """Text only: a frozen head made of the labels' own names, embedded by the same encoder; only LoRA is trained."""
    trained_layers: int = Field(default=0, ge=0)
    """How many top layers get LoRA; those below run once for every record, without dropout. 0: all get it, but with
    class_name_head only an identity map between the encoder and the head."""
    revision: str | None = None
    """Of a hub model."""
    offline: bool = False
    """Never ask the hub."""
    device: Device = "auto"
    """auto, cpu, cuda or cuda:1."""
    script: tuple[str, ...] = ()
    """Training code of your own and its arguments, which plays every client (docs/python.md)."""


class DataSection(Section):
    """Texts or images with labels; divided among the clients by [clients]."""

    folder: Path | None = None
    """Where relative paths begin; unset: the environment's RAFLORA_DATA, or else the experiment file's folder."""
    train: str
    """A csv, tsv, json, jsonl or parquet file, a hub data set, or "digits"."""
    test: str
    """What accuracies are measured on; it never chooses anything."""
    text_column: str = "text"
    """Of text tasks."""
    image_column: str = "image"
    """Of image tasks."""
    label_column: str = "label"
    """Holds a class's name or, where no name is a number itself, its number."""
    image_size: int | None = None
    """As a site's data.image_size."""
    spans_column: str = "spans"
    """For entities, as a site's; their kinds are those of the training data."""
    prompt_column: str = "prompt"
    """Of a language model."""
    response_column: str = "response"
    """Likewise."""
    prompt_template: str = "{prompt}"
    """Likewise."""
    max_response_chars: int = Field(default=0, ge=0)
    """Of a language model: records with a longer response are left out, of the test data too; 0: none is."""
    labels: tuple[str, ...] = ()
    """The classes' names in the order of their numbers; entities and language models have none."""
    labels_file: Path | None = None
    """The same as a JSON list in a file."""
    max_train: int = Field(default=0, ge=0)
    """A random part of the training file, the same for every seed; 0: all."""
    max_test: int = Field(default=0, ge=0)
    """Likewise."""
    validation: float = Field(default=0.1, ge=0, lt=1)
    """The share of every client's examples that tuning is judged on, held out of its training."""
    max_length: int = Field(default=64, ge=8)
    """Tokens a text."""

    @model_validator(mode="after")
    def _labels_are_given_once(self) -> "DataSection":
        if self.labels and self.labels_file is not None:
            raise ValueError("give either labels or labels_file")
        return self

    @property
    def unset(self) -> set[str]:
        """Settings that came later and are not used: what names results leaves them out, so that older ones stand."""
        return {name for name in _LATER if getattr(self, name) == type(self).model_fields[name].default}


class ClientsSection(Section):
    """Who takes part: how the data is divided, and who can afford which rank."""

    count: int = Field(ge=1, le=100_000)
    """Clients."""
    partition: Literal["dirichlet", "shards", "natural", "iid"] = "dirichlet"
    """dirichlet: each label's shares drawn from Dirichlet(alpha); shards: so many runs of the label-sorted data each;
    natural: by group_column or groups_file; iid: at random."""
    alpha: float = Field(default=0.5, gt=0)
    """Of dirichlet: small means that clients see few labels."""
    shards_per_client: int = Field(default=2, ge=1)
    """Of shards."""
    group_column: str = ""
    """Of natural: a column of the training file, among whose values the clients are divided evenly. Where records have
    no class (entities, language models), dirichlet and shards go by it."""
    groups_file: Path | None = None
    """Of natural: a JSON object of group names to lists of label names."""
    min_examples: int = Field(default=8, ge=1)
    """Nobody holds fewer."""
    ranks: tuple[Rank, ...] = Field(min_length=1)
    """The LoRA ranks that clients can afford."""
    rank_weights: tuple[Annotated[float, Field(ge=0)], ...] = ()
    """How many clients of each, in proportion; empty: equally many."""
    rank_order: Literal["random", "by-examples"] = "random"
    """by-examples: who holds more data can afford more."""
    per_round: int = Field(ge=1)
    """Clients invited to a round, drawn anew each time."""
    dropout: float = Field(default=0.0, ge=0, lt=1)
    """The chance that an invited client never answers."""

    @model_validator(mode="after")
    def _fits_together(self) -> "ClientsSection":
        if self.rank_weights and (len(self.rank_weights) != len(self.ranks) or sum(self.rank_weights) <= 0):
            raise ValueError(f"rank_weights {list(self.rank_weights)}: one for each of ranks {list(self.ranks)}")
        if self.per_round > self.count:
            raise ValueError(f"per_round {self.per_round}, but there are {self.count} clients")
        if self.partition == "natural" and bool(self.group_column) == (self.groups_file is not None):
            raise ValueError("partition 'natural' needs either group_column or groups_file")
        return self


class RoundsSection(Section):
    """How long it goes on."""

    num_rounds: int = Field(ge=1, le=100_000)
    """Rounds of every run."""
    quorum: float = Field(default=0.5, gt=0, le=1)
    """The share of the invited that must answer; below it the round is repeated."""
    evaluate_every: int = Field(default=5, ge=1)
    """Rounds between evaluations at the global rank; after the last round every rank level is evaluated."""


class PrivacySection(Section):
    """Differential privacy at every client, as a site's policy.privacy; the noise is drawn from the run's seed."""

    epsilon: float = Field(default=0.0, ge=0)
    """The budget of each client for the whole run; 0: no differential privacy."""
    delta: float | None = Field(default=None, ge=1e-9, lt=1)
    """Unset: a tenth of 1 / (number of the client's examples)."""
    clip: float = Field(default=1.0, gt=0)
    """The norm that an example's gradient is cut to."""


class HomeSection(Section):
    """Does it pay for each client? Alone, the federation's adapter, and that after some more steps at home."""

    test: float = Field(default=0.0, ge=0, lt=1)
    """The share of every client's examples on which the three are measured, held out of all training. 0: nothing is."""


class Arm(MethodConfig):
    """One thing that is compared: a method, or a reference, or the same method in another setting."""

    name: str = Field(min_length=1, max_length=60, pattern=r"^[A-Za-z0-9._ =+-]+$")
    """In tables and plots."""
    download: Literal["slice", "whole"] = "slice"
    """As adapter.download: whole: clients get the frozen rest of the global adapter, too."""
    core: bool = False
    """As adapter.core: all clients also train a small matrix between all directions."""
    global_rank: int = Field(default=0, ge=0)
    """The global adapter's rank, where it is larger than any client's; 0: the largest of theirs."""
    rank: int = Field(default=0, ge=0)
    """Set: all clients have this rank (a reference)."""
    alone: bool = False
    """No federation, and so no method: each client trains by itself, for as many steps as on average in one."""
    set: dict[str, Any] = Field(default_factory=dict)
    """Other settings of the sections above for this arm, such as "clients.alpha" = 0.1."""

    @property
    def adapter_settings(self) -> dict[str, Any]:
        """What it has of the global adapter's settings beside the rule of its method, without defaults."""
        return self.model_dump(include={"download", "core", "global_rank"}, exclude_defaults=True)


class TuningSection(Section):
    """The same grid for every arm, judged on the clients' validation parts."""

    learning_rates: tuple[Annotated[float, Field(gt=0, le=10)], ...] = ()
    """Empty: no tuning."""
    decays: tuple[Decay, ...] = ("linear",)
    """Schedules over the rounds."""
    seeds: tuple[int, ...] = (100,)
    """None of the experiment's, so that no choice is made on a partition that is reported."""
    by: Literal["accuracy", "loss"] = "accuracy"
    """What chooses; the loss is steadier where few answers are right."""
    num_rounds: int = Field(default=0, ge=0)
    """A run of the grid has at most so many; short ones favour high rates. 0: as many as every run."""
    also_untuned: bool = True
    """Every arm also runs at training.learning_rate, whatever it chose."""

    @property
    def decides_every_rate(self) -> bool:
        """Whether nothing runs at the rate and schedule of [training]."""
        return bool(self.learning_rates) and not self.also_untuned


class ExperimentConfig(Section):
    """One experiment."""

    name: str = Field(min_length=1, max_length=60, pattern=r"^[A-Za-z0-9._-]+$")
    """The name of the results' folder."""
    description: str = ""
    """For the report."""
    seeds: tuple[Annotated[int, Field(ge=0, lt=1 << 31)], ...] = Field(default=(0, 1, 2), min_length=1)
    """Each draws partition, ranks, cohorts, initial factors and batches anew."""
    model: ModelSection
    data: DataSection
    clients: ClientsSection
    rounds: RoundsSection
    training: TrainingConfig
    """As in a coordinator's settings; the rate and schedule that are the same for every arm."""
    privacy: PrivacySection = PrivacySection()
    home: HomeSection = HomeSection()
    arms: tuple[Arm, ...] = Field(min_length=1)
    """What is compared."""
    tuning: TuningSection = TuningSection()
    without_gpu: dict[str, Any] = Field(default_factory=dict)
    """Other settings where torch sees no GPU, such as "rounds.num_rounds" = 2."""

    @model_validator(mode="after")
    def _data_fit_the_task(self) -> "ExperimentConfig":
        if self.data.max_response_chars and self.model.task != "causal-lm":
            raise ValueError(f"data.max_response_chars: task {self.model.task!r} has no responses; leave it out")
        has_labels = bool(self.data.labels) or self.data.labels_file is not None
        if self.data.train != "digits" and has_labels == (self.model.task in WITHOUT_CLASSES):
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
    def _arms_are_told_apart(self) -> "ExperimentConfig":
        names = [arm.name for arm in self.arms]
        if len(set(names)) != len(names):
            raise ValueError(f"two arms have the same name: {sorted(names)}")
        return self

    @property
    def accuracy_is(self) -> str:
        """What stands for accuracy where records have no class; else empty."""
        return _INSTEAD_OF_ACCURACY.get(self.model.task, "")

    def for_arm(self, arm: Arm) -> "ExperimentConfig":
        """The experiment as this arm sees it. Raises ConfigError for settings that it cannot have."""
        changes = dict(arm.set)
        for key in changes:
            if key.split(".")[0] not in ARM_SECTIONS or "." not in key:
                raise ConfigError(
                    f"arm {arm.name!r}: {key}: an arm may set what is in {', '.join(ARM_SECTIONS)}, "
                    'such as "clients.alpha"; the rest is the same for all arms'
                )
        if arm.rank:
            changes |= {"clients.ranks": (arm.rank,), "clients.rank_weights": ()}
        return self._with(changes, f"arm {arm.name!r}")

    def on_cpu(self) -> "ExperimentConfig":
        """The experiment where there is no GPU. Raises ConfigError likewise."""
        return self._with(self.without_gpu, "without_gpu")

    def _with(self, changes: Mapping[str, Any], whose: str) -> "ExperimentConfig":
        content = self.model_dump()
        for key, value in changes.items():
            place: Any = content
            *sections, last = key.split(".")
            for section in sections:
                place = place.get(section)
                if not isinstance(place, dict):
                    raise ConfigError(f"{whose}: {key}: there is no such section")
            place[last] = value
        return validate(ExperimentConfig, content, whose)
