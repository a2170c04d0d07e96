"""The manifest: the immutable description of a federation. Every task and update refers to its digest."""

import hashlib
import json
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from math import ceil, sqrt
from pathlib import Path
from typing import Any, Self

from pydantic import TypeAdapter, ValidationError

from raflora.common.changes.replica import ReplicaLayout, patch_bytes
from raflora.common.changes.upload import ChangeLayout
from raflora.common.errors import ConfigError, CorruptStore, InvalidRequest
from raflora.common.lora.adapter import Adapter, AdapterSpec, ModuleShape, TensorShape, initial_adapter, slice_adapter
from raflora.common.lora.codec import Layout, digest_of
from raflora.common.lora.core_matrix import balanced, initial_cores, slice_spec, update_spec
from raflora.common.lora.head_statistics import OutputLayer, output_layer_for
from raflora.common.lora.remainder import RemainderLayout
from raflora.common.lora.statistics_file import StatisticsLayout
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.modes import Protection, TrainedParts
from raflora.common.privacy.queries import gradient_size
from raflora.common.recipe.chat import rate_in_long_run
from raflora.common.recipe.classifier import RoundFacts, core_divisor, planned_step, rate_below_head
from raflora.common.recipe.defaults import defaults_of
from raflora.common.recipe.versions import LATEST, LATEST_CHAT, VERSIONS, Recipe, name_for_sites, recipe_named
from raflora.common.secure_aggregation.quantization import steps_of
from raflora.common.secure_aggregation.vectors import vector_bytes
from raflora.common.secure_aggregation.wide_sum import WIDE_WORD_BYTES
from raflora.common.text.text_files import read_text
from raflora.coordinator.aggregation.closed_form_head import with_identity_hidden_layers
from raflora.coordinator.aggregation.methods import make_method
from raflora.coordinator.config import (
    AdapterConfig,
    AggregationConfig,
    BaseModelConfig,
    CoordinatorConfig,
    EvaluationConfig,
    RanksConfig,
    RecoveryConfig,
    RoundsConfig,
    TrainingConfig,
)
from raflora.coordinator.federation.head import Head
from raflora.coordinator.federation.rounds import PartialSteps
from raflora.coordinator.federation.schedule import Training
from raflora.coordinator.migrate import OMITTED_OF_WARM_START, OMITTED_SETTINGS, Retired, retired_in

FORMAT = 1  # the manifest's format version; a coordinator rejects unknown versions
FROZEN_SECTIONS = ("model", "adapter", "rounds", "ranks", "aggregation", "training")
_LAYOUTS_KEPT = 8  # cached layouts; with many layers, one header takes megabytes
_EXCLUDED_SETTINGS = {  # settings that do not affect the numerical results
    "aggregation": {"processes"},
    "adapter": {"spec", "initial", "initial_digest", "initial_findings"},  # the manifest records their outcome
    "model": {"base_model_digest"},  # the manifest records the actual digest
    # Round scheduling may change with a restart, but the training setup may not.
    "rounds": {
        "min_clients",
        "fraction",
        "quorum",
        "round_deadline_seconds",
        "rejoin_seconds",
        "lease_ttl_seconds",
        "evaluate_every",
        "max_failures",
        "max_attempts",
        "max_clients",
        "first_round_seconds",
        "continue_schedule",
        "max_wait_seconds",
        "finish_in",
        "overhead_share",
        "skip_small_sites",
        "min_records",
        "max_passes",
    },
}


# The training settings that `raflora set` changes. The manifest holds their initial values.
ADJUSTABLE = ("learning_rate", "decay", "final_fraction", "local_steps", "local_epochs", "batch_size")


@dataclass(frozen=True)
class WarmStart:
    """The trained adapter that a federation started from, and how much of it was kept."""

    digest: str  # the SHA-256 of its weights file
    rank: int
    energy_lost: float  # the fraction that truncation to the global rank removed
    has_head: bool
    added_labels: tuple[str, ...] = ()
    chat_template: str = ""  # the adapter's own, which replaces the base model's
    is_reference: bool = False  # it is DPO's reference

    @property
    def sentence(self) -> str:
        """A description for people."""
        lost = f", of whose energy {100 * self.energy_lost:.3g} % is lost by truncation" if self.energy_lost else ""
        added = f" and {len(self.added_labels)} new {'class' if len(self.added_labels) == 1 else 'classes'}"
        head = f", with its head{added if self.added_labels else ''}" if self.has_head else ""
        template = ", with its own chat template" if self.chat_template else ""
        reference = "; it is the reference model of DPO" if self.is_reference else ""
        return f"adapter {self.digest[:12]} of rank {self.rank}{lost}{head}{template}{reference}"

    @property
    def content(self) -> dict[str, Any]:
        """The fields that the manifest holds."""
        return {key: value for key, value in asdict(self).items() if value or key not in OMITTED_OF_WARM_START}


@dataclass(frozen=True)
class Manifest:
    """Everything that the coordinator and the workers must agree on."""

    federation: str
    model: BaseModelConfig
    adapter: AdapterConfig
    rounds: RoundsConfig
    ranks: RanksConfig
    aggregation: AggregationConfig
    training: TrainingConfig
    base_model_digest: str
    spec: AdapterSpec
    # These two are not part of `content`, because they may change with a restart.
    evaluation: EvaluationConfig = field(default_factory=EvaluationConfig)
    recovery: RecoveryConfig = field(default_factory=RecoveryConfig)
    warm_start: WarmStart | None = None
    recipe_name: str = ""  # see `recipe_named`; empty if no part of the recipe is used
    retired: Retired = field(default_factory=Retired)

    @classmethod
    def of(cls, config: CoordinatorConfig, spec: AdapterSpec, base_model_digest: str) -> Self:
        """Create the manifest of a new federation."""
        sections = {name: getattr(config, name) for name in (*FROZEN_SECTIONS, "evaluation", "recovery")}
        recipe_name = _recipe_name_for(config)
        return cls(config.name, **sections, base_model_digest=base_model_digest, spec=spec, recipe_name=recipe_name)

    @cached_property
    def content(self) -> bytes:
        """The manifest as canonical JSON."""
        text = json.dumps(
            {
                "format": FORMAT,
                "federation": self.federation,
                "base_model_digest": self.base_model_digest,
                "modules": [[m.name, m.out_features, m.in_features] for m in self.spec.modules],
                "tensors": [[t.name, list(t.shape)] for t in self.spec.tensors],
                **{
                    name: {**each, **self.retired.settings.get(name, {})}
                    for name, each in frozen_settings(self).items()
                },
                **({"warm_start": self.warm_start.content} if self.warm_start else {}),
                **({"recipe": self.recipe_name} if self.recipe_name else {}),
            },
            sort_keys=True,
            separators=(",", ":"),
        )
        return text.encode()

    @classmethod
    def from_content(cls, content: bytes) -> Self:
        """Parse the output of `content`. Raises CorruptStore for a format or setting unknown to this version."""
        fields = json.loads(content)
        if fields["format"] != FORMAT:
            raise CorruptStore(f"manifest: format {fields['format']}, but this version reads {FORMAT}; upgrade raflora")
        if (recipe := fields.get("recipe", LATEST)).split()[0] not in VERSIONS:
            raise CorruptStore(
                f"manifest: recipe {recipe}, but this version knows {', '.join(VERSIONS)}; upgrade raflora"
            )
        try:
            return cls(
                federation=fields["federation"],
                model=BaseModelConfig.model_validate(fields["model"]),
                adapter=AdapterConfig.model_validate(fields["adapter"]),
                rounds=RoundsConfig.model_validate(fields["rounds"]),
                ranks=RanksConfig.model_validate(fields["ranks"]),
                aggregation=AggregationConfig.model_validate(fields["aggregation"]),
                training=TrainingConfig.model_validate(fields["training"]),
                base_model_digest=fields["base_model_digest"],
                spec=AdapterSpec(
                    tuple(ModuleShape(name, out, into) for name, out, into in fields["modules"]),
                    tuple(TensorShape(name, tuple(shape)) for name, shape in fields["tensors"]),
                ),
                warm_start=TypeAdapter(WarmStart | None).validate_python(fields.get("warm_start")),
                recipe_name=fields.get("recipe", ""),
                retired=retired_in(fields),
            )
        except ValidationError as error:
            first = error.errors(include_url=False)[0]
            raise CorruptStore(
                f"manifest, {error.title}: {'.'.join(map(str, first['loc']))}: {first['msg']}; a newer version created "
                "this federation, so run that version"
            ) from None

    @cached_property
    def digest(self) -> str:
        """The digest of `content`, which identifies the manifest."""
        return digest_of(self.content)

    @property
    def protection(self) -> Protection:
        """What the coordinator sees of a site's updates."""
        return self.aggregation.protection

    @cached_property
    def trained_parts(self) -> TrainedParts:
        """What the clients train."""
        return trained_parts_of(self)

    @property
    def trains_core(self) -> bool:
        """Whether clients train one core matrix of the global rank per layer instead of LoRA factors."""
        return self.trained_parts is TrainedParts.CORE

    @cached_property
    def trained_spec(self) -> AdapterSpec:
        """The spec of the tensors that are transferred and aggregated: LoRA factors, or core matrices instead."""
        return slice_spec(self.spec, self.trained_parts, self.adapter.global_rank)

    @property
    def extra_core_rank(self) -> int:
        """The rank of the core matrix that every client trains alongside its slice, or 0 if there is none."""
        return self.adapter.global_rank if self.trained_parts is TrainedParts.FACTORS_AND_CORE else 0

    @property
    def recipe(self) -> Recipe:
        """The numbers of the federation's training recipe."""
        return recipe_named(self.recipe_name)

    @property
    def muon_ratio(self) -> float:
        """The step size of `core_optimizer = "muon"` as a multiple of the learning rate, or 0 if it is not used."""
        is_used = self.adapter.core and self.training.core_optimizer == "muon"
        return self.recipe.muon_ratio if is_used else 0.0

    @property
    def balances_slices(self) -> bool:
        """Whether the two factors of a slice with a core share each direction's strength. If not, lora_B has it."""
        return not self.recipe.is_chat

    @property
    def corrects_drift(self) -> bool:
        """Whether the sites correct the drift of their core matrices."""
        return bool(self.muon_ratio) and self.training.drift_correction

    @property
    def omits_step_weights(self) -> bool:
        """Whether the recipe weights this task's core matrices by records alone."""
        return bool(self.muon_ratio) and not defaults_of(self.model.task).step_weights

    @property
    def epoch_parts(self) -> int:
        """The number of rounds that share an epoch."""
        return self.training.epoch_parts if self.recipe.splits_epochs or self.retired.has_parts else 1

    @cached_property
    def update_spec(self) -> AdapterSpec:
        """The spec of an update: `trained_spec`, plus any core matrices that are trained alongside the slices."""
        return update_spec(self.spec, self.trained_parts, self.adapter.global_rank)

    def update_layout(self, rank: int) -> Layout:
        """Return the file layout of an update at this rank."""
        return self._layout(self.update_spec, rank)

    def first_adapter(self) -> Adapter:
        """Return the untrained initial adapter. Raises WrongRank if the global rank does not fit the layers."""
        begin = initial_cores if self.trained_parts is TrainedParts.CORE else initial_adapter
        adapter = begin(self.spec, self.adapter.global_rank, self.rounds.seed)
        layer = self.closed_form_layer
        return adapter if layer is None else with_identity_hidden_layers(adapter, layer, self.recipe)

    @cached_property
    def freezes_lora_A(self) -> bool:
        """Whether clients train only lora_B, because the method averages it over a shared lora_A."""
        return make_method(self.aggregation.options).freezes_lora_A

    @cached_property
    def closed_form_layer(self) -> OutputLayer | None:
        """The output layer that is computed from head statistics, or None if the federation exchanges none."""
        is_wanted = self.adapter.head == "closed-form"
        return output_layer_for(self.spec, self.model.task, len(self.model.labels)) if is_wanted else None

    @property
    def statistics_layout(self) -> StatisticsLayout:
        """The layout of a site's head statistics. Every worker that can mask core matrices also sums its impurity."""
        assert self.closed_form_layer is not None, "the federation has no closed-form head"  # noqa: S101
        return StatisticsLayout(self.closed_form_layer, sums_impurity=self.adapter.core)

    @property
    def global_layout(self) -> Layout:
        """The file layout of the stored global adapter, which is in float32."""
        return Layout(self.trained_spec, self.adapter.global_rank)

    def layout(self, rank: int) -> Layout:
        """Return the file layout of a slice at this rank."""
        return self._layout(self.trained_spec, rank)

    def _layout(self, spec: AdapterSpec, rank: int) -> Layout:
        """Return a cached layout.

        The key is `id(spec)`, because comparing specs is as slow as building a header. The spec must live as long as
        this manifest.
        """
        if (known := self._layouts.get((id(spec), rank))) is not None:
            return known  # reuses the header, which every upload needs and which takes milliseconds for many layers
        if len(self._layouts) >= _LAYOUTS_KEPT:
            self._layouts.clear()
        return self._layouts.setdefault((id(spec), rank), Layout(spec, rank, self.adapter.wire_dtype))

    def update_bytes(self, rank: int) -> int:
        """Return the number of bytes that a client of this rank uploads per round."""
        if self.protection is Protection.PRIVATE:
            return WIDE_WORD_BYTES * gradient_size(self.spec, rank)
        layout = self.update_layout(rank)
        if self.uploads_changes:
            return ChangeLayout(layout).size_bytes
        return vector_bytes(layout.spec, rank) if self.protection.is_masked else layout.size_bytes

    @property
    def uploads_changes(self) -> bool:
        """Whether an upload is a change that the coordinator can read (common/changes/upload.py)."""
        return transfers_changes(self) and not self.protection.is_masked

    @cached_property
    def replica_layout(self) -> ReplicaLayout:
        """The file layout of a replica."""
        return ReplicaLayout(self.layout(self.adapter.global_rank))

    @cached_property
    def patch_bytes(self) -> int:
        """The download of a client that has the replica of the round before, or 0 if there are no replicas."""
        return patch_bytes(self.replica_layout.ordinary) if transfers_changes(self) else 0

    def remainder_layout(self, rank: int) -> RemainderLayout:
        """Return the file layout of the remainder that accompanies a slice at this rank."""
        return RemainderLayout(self.spec, rank, self.adapter.global_rank, self.adapter.remainder)

    def remainder_bytes(self, rank: int) -> int:
        """Return the number of bytes that a client of this rank downloads in addition to its slice."""
        if rank not in self._remainder_sizes:  # cached, or a header would be built for every client in a listing
            self._remainder_sizes[rank] = remainder_bytes(self.spec, self.adapter, rank)
        return self._remainder_sizes[rank]

    @cached_property
    def _remainder_sizes(self) -> dict[int, int]:
        return {}

    @cached_property
    def _layouts(self) -> dict[tuple[int, int], Layout]:
        return {}

    def slice_of(self, adapter: Adapter, rank: int) -> Adapter:
        """Return the slice of an effective global adapter that a client of this rank trains."""
        if self.trained_parts is TrainedParts.FACTORS_AND_CORE and self.balances_slices:
            adapter = Adapter({name: balanced(name, f) for name, f in adapter.modules.items()}, adapter.tensors)
        return slice_adapter(adapter, rank, scaling=self.scaling(rank))

    def scaling(self, rank: int) -> float:
        """Return the factor by which a client of this rank scales `lora_B @ lora_A`."""
        alpha = self.adapter.lora_alpha
        match self.adapter.scaling:
            case "constant":
                return alpha
            case "alpha_over_rank":
                return alpha / rank
            case "alpha_over_sqrt_rank":
                return alpha / sqrt(rank)

    def learning_rate(self, round_number: int, *, num_rounds: int = 0, training: Training | None = None) -> float:
        """Return the learning rate of a round (counted from 1), which decays to `final_fraction` in the last round.

        `num_rounds` and `training` are the values in effect when the round opened, here and in the methods below.
        Without them, the federation's initial values are used.
        """
        return (training or training_of(self.training)).rate(round_number, num_rounds or num_rounds_of(self))

    def steps(self, num_examples: int, training: Training | None = None, partial: PartialSteps | None = None) -> int:
        """Return the number of optimizer steps of a round that trains on this many examples.

        A partial update has fewer examples (`partial_weight`), which says nothing if the plan has a fixed number.
        """
        training = training or training_of(self.training)
        if partial is not None and training.local_steps:
            return min(partial.steps, training.local_steps)
        return steps_of(
            num_examples,
            local_steps=training.local_steps,
            local_epochs=training.local_epochs,
            batch_size=training.batch_size,
        )

    def core_steps(self, num_examples: int, training: Training | None = None) -> float:
        """Return what divides a site's weight in the mean of the core matrices: its distance under Muon, or 1."""
        return core_divisor(self.plan(1, ""), self.steps(num_examples, training))

    def plan(
        self,
        round_number: int,
        client_id: str,
        *,
        num_rounds: int = 0,
        attempt: int = 1,
        head: Head | None = None,
        training: Training | None = None,
        num_sites: int = 0,
    ) -> TrainingPlan:
        """Return a client's training plan. Every attempt at a round gets the same plan, so that it is reproducible.

        With drift correction, Muon's step also follows `num_sites`, the size of the round's cohort, if it is given.

        With secure aggregation the seed changes per attempt. Otherwise the difference between two sums would reveal
        the update of a site that is missing from one of them.
        """
        again = f"/{attempt}" if self.protection.is_masked and attempt > 1 else ""
        seed = hashlib.sha256(f"{self.rounds.seed}/{round_number}/{client_id}{again}".encode()).digest()
        head = head or Head()
        training = training or training_of(self.training)
        rate = self.learning_rate(round_number, num_rounds=num_rounds, training=training)
        factor = rate_in_long_run(self.recipe, head.skew_factor, num_rounds or num_rounds_of(self))
        if head.statistics_digest and self.muon_ratio:
            factor = rate_below_head(self.recipe, factor, len(self.spec.modules))
        plan = build_plan(
            self.training,
            learning_rate=factor * rate,
            seed=int.from_bytes(seed[:4], "big") >> 1,  # 31 bits: every random generator accepts them
            freezes_lora_A=self.freezes_lora_A,
        )
        facts = RoundFacts(
            task=self.model.task,
            shortening=1.0 if training.passes is None or training.local_steps else min(1.0, training.local_epochs),
            learning_rate=rate,
            skew=head.skew_factor,
            corrected_sites=num_sites if self.corrects_drift else 0,
        )
        return replace(
            plan,
            local_steps=training.local_steps,
            local_epochs=training.local_epochs,
            batch_size=training.batch_size,
            freezes_head=bool(head.statistics_digest),
            muon_step=planned_step(self.recipe, facts) if self.muon_ratio else 0.0,
            skew_factor=factor if factor < 1 else 0.0,
            corrects_drift=self.corrects_drift,
            recipe_name=name_for_sites(self.recipe_name),
            epoch_parts=self.epoch_parts if self.epoch_parts > 1 else 0,
            part_number=max(0, round_number - 1) if self.epoch_parts > 1 else 0,
            omits_step_weights=self.omits_step_weights,
            uses_adapter_muon=uses_adapter_muon(self),
            skips_rounds=training.skips_rounds,
            has_step_weights=self._has_step_weights(training),
            balances_sites=self._has_step_weights(training) and self.aggregation.step_weights == "balanced",
        )

    def _has_step_weights(self, training: Training) -> bool:
        """With `local_steps`, all sites move equally far."""
        applies = self.recipe.is_chat and not training.local_steps
        return bool(self.aggregation.step_weights) and applies


def training_of(settings: TrainingConfig) -> Training:
    """Return the settings that may change while the federation runs."""
    return Training(**{name: getattr(settings, name) for name in ADJUSTABLE})


def build_plan(training: TrainingConfig, *, learning_rate: float, seed: int, freezes_lora_A: bool) -> TrainingPlan:
    """Build one client's training plan for one round from these settings."""
    return TrainingPlan(
        learning_rate=learning_rate,
        local_steps=training.local_steps,
        local_epochs=training.local_epochs,
        batch_size=training.batch_size,
        weight_decay=training.weight_decay,
        max_grad_norm=training.max_grad_norm,
        warmup_steps=training.warmup_steps,
        seed=seed,
        freezes_lora_A=freezes_lora_A,
        lora_dropout=training.lora_dropout,
        freezes_token_layers=training.freeze_token_layers,
        uses_replay=training.replay,
    )


def num_rounds_of(source: Manifest | CoordinatorConfig) -> int:
    """Return the number of rounds before any change. With `rounds.passes`, each has one part of an epoch."""
    return source.rounds.num_rounds or ceil(round((source.rounds.passes or 0) * epoch_parts_of(source), 6))


def epoch_parts_of(source: Manifest | CoordinatorConfig) -> int:
    """Return `Manifest.epoch_parts`, also for the settings of a new federation."""
    if isinstance(source, Manifest):
        return source.epoch_parts
    return source.training.epoch_parts if recipe_of(source).splits_epochs else 1


def recipe_of(source: Manifest | CoordinatorConfig) -> Recipe:
    """Return `Manifest.recipe`, also for the settings of a new federation."""
    return source.recipe if isinstance(source, Manifest) else recipe_named(_recipe_name_for(source))


def _recipe_name_for(config: CoordinatorConfig) -> str:
    training = config.training
    is_chat = training.recipe == "chat" or (training.recipe == "auto" and training.optimizer == "muon")
    if is_chat and trained_parts_of(config) is not TrainedParts.CORE:
        return LATEST_CHAT
    parts = config.adapter.core, config.adapter.head == "closed-form", config.aggregation.momentum == "auto"
    return LATEST if any(parts) or config.aggregation.protection is Protection.PRIVATE else ""


def uses_adapter_muon(source: Manifest | CoordinatorConfig) -> bool:
    """Return whether Muon trains the slices. The method `core` has none."""
    return source.training.optimizer == "muon" and trained_parts_of(source) is not TrainedParts.CORE


def trained_parts_of(source: Manifest | CoordinatorConfig) -> TrainedParts:
    """Return what the clients train under a manifest or under the settings."""
    trains_core = make_method(source.aggregation.options).trains_core
    return TrainedParts.of(trains_core=trains_core, has_extra_core=source.adapter.core)


def transfers_changes(source: Manifest | CoordinatorConfig) -> bool:
    """Return whether `adapter.transfer = "changes"` applies."""
    adapter = source.adapter
    is_possible = adapter.gives_whole_adapter and not (isinstance(source, Manifest) and source.retired.lacks_replicas)
    return adapter.transfer == "changes" and is_possible and recipe_of(source).is_chat


def remainder_bytes(spec: AdapterSpec, adapter: AdapterConfig, rank: int) -> int:
    """Return the number of bytes that a client of this rank downloads in addition to its slice."""
    has_more = adapter.gives_whole_adapter and rank < adapter.global_rank
    return RemainderLayout(spec, rank, adapter.global_rank, adapter.remainder).size_bytes if has_more else 0


def read_spec_file(path: Path) -> tuple[AdapterSpec, str]:
    """Read the spec and the base model's digest from a file written by `raflora spec`. Raises ConfigError."""
    try:
        fields = json.loads(read_text(path))
        spec = AdapterSpec(
            tuple(ModuleShape(m["name"], m["out_features"], m["in_features"]) for m in fields["modules"]),
            tuple(TensorShape(t["name"], tuple(t["shape"])) for t in fields["tensors"]),
        )
        return spec, str(fields["base_model_digest"])
    except OSError as error:
        raise ConfigError(f"adapter.spec: {path.absolute()} cannot be read: {error.strerror}") from None
    except (ValueError, KeyError, TypeError, InvalidRequest) as error:
        raise ConfigError(f"adapter.spec: {path} is not a file written by `raflora spec`: {error!r}") from None


def frozen_settings(source: Manifest | CoordinatorConfig) -> dict[str, dict[str, Any]]:
    """Return the settings that the manifest holds, by section."""
    frozen = {}
    for name in FROZEN_SECTIONS:
        settings = getattr(source, name).model_dump(mode="json", exclude=_EXCLUDED_SETTINGS.get(name))
        if name == "rounds" and settings["num_rounds"]:
            del settings["passes"]  # it has no effect
        frozen[name] = {
            key: value for key, value in settings.items() if value != OMITTED_SETTINGS.get((name, key), ...)
        }
    return frozen
