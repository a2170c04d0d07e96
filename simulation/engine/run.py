"""One run, from its plan to its result rows: initializing or resuming its federation, evaluating and saving.

Evaluations happen before a round is published and are stored in its record, so a run's rows can be derived from its
journal, even after an interruption. This module does not import torch; play.py supplies the real model.
"""

import hashlib
import math
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from math import ceil
from pathlib import Path
from typing import Any

from raflora.common.errors import ConfigError, NotFinite, WrongRank
from raflora.common.modes import Protection
from raflora.common.recipe.versions import LATEST
from raflora.common.secure_aggregation.roster import MIN_ORGANISATIONS
from raflora.common.settings import Section
from raflora.coordinator.config import (
    AdapterConfig,
    AggregationConfig,
    BaseModelConfig,
    CoordinatorConfig,
    MethodConfig,
    RoundsConfig,
)
from raflora.coordinator.federation.rounds import OpenRound
from raflora.coordinator.manifest import Manifest, num_rounds_of
from raflora.coordinator.migrate import OMITTED_SETTINGS
from raflora.simulation.clients.distribution import AdapterDistributor
from raflora.simulation.clients.local_work import LocalWork
from raflora.simulation.data.contents import InputDigests
from raflora.simulation.data.population import SimulatedClient, make_population, pooled_client
from raflora.simulation.engine.driver import Candidate, Checkpoint, Evaluations, RoundCallbacks, Setup
from raflora.simulation.engine.federation import initialize_federation, publish_next
from raflora.simulation.engine.local_baseline import run_local_baseline
from raflora.simulation.engine.personalization import FinishedFederation, gains_of
from raflora.simulation.engine.rows import evaluation_rows, evaluation_sets, results_of
from raflora.simulation.engine.run_store import RunStore, finished_results
from raflora.simulation.experiment import PRESET_SECTIONS, ModelSection
from raflora.simulation.presets import preset_round_lengths, preset_settings
from raflora.simulation.results import Results, RunRow
from raflora.simulation.schedule import FINISHED, TUNING, RunPlan
from raflora.worker.trainer_protocol import Diverged

SETTINGS_FORMAT = 2


@dataclass(frozen=True)
class ModelAndData:
    """The description of a run's model and data, which depend on neither the seed nor the method."""

    model: BaseModelConfig
    target_modules: tuple[str, ...]
    modules_to_save: tuple[str, ...]
    train_labels: Sequence[int]
    train_groups: Sequence[str] | None
    contents: InputDigests


@dataclass(frozen=True)
class RunResources(ModelAndData):
    """A run's model and data, and the means to train on them."""

    work: Callable[[int], LocalWork]  # loads the base model for ranks up to the given one


@dataclass(frozen=True)
class RunProgress:
    """The progress of a run, reported after every client and every round."""

    round: int  # published rounds
    num_rounds: int
    clients_done: int  # in the open round
    clients: int
    accuracy: float  # from the last evaluation at the global rank; NaN before the first, or if it diverged


OnProgress = Callable[[RunProgress], None]


def execute_run(run: RunPlan, material: RunResources, folder: Path, on_progress: OnProgress = lambda _: None) -> RunRow:
    """Execute a run to completion, resuming from its folder. A finished run is only read.

    Raises ConfigError if the folder holds a run with other settings or data, InvalidRequest if the data cannot be
    partitioned as configured, StateInUse if another process is executing the run, and CorruptStore if the folder is
    damaged.
    """
    _check(run)
    clients = run.experiment.clients
    validation = run.experiment.data.validation
    population = make_population(
        material.train_labels,
        material.train_groups,
        clients,
        validation=validation,
        test=run.experiment.home.test,
        seed=run.key.seed,
    )
    if run.arm.pooled and run.arm.preset:  # a federation of one site
        population = (pooled_client(population),)
    settings = settings_of(run, population, material.contents)
    finished = finished_results(folder, settings)
    if finished is not None:
        return finished.runs[0]
    work = material.work(max(run.arm.global_rank, *(client.rank for client in population)))
    narrowest = min((min(module.in_features, module.out_features) for module in work.spec.modules), default=0)
    config = coordinator_config(run, material, population, narrowest_layer=narrowest, per_rank=work.spec.per_rank)
    manifest = Manifest.of(config, work.spec, work.base_model_digest)
    if overrides := run.arm.recipe_name:
        manifest = replace(manifest, recipe_name=(manifest.recipe_name or LATEST) + overrides.removeprefix(LATEST))
    setup = Setup(manifest, population, work, clients.dropout, run.experiment.privacy, not run.experiment.model.script)
    with RunStore(folder, manifest.federation, settings) as store:
        observer = _RunObserver(run, setup, on_progress)
        if run.arm.alone or (run.arm.pooled and not run.arm.preset):
            observer.trained_locally(0)
            results = run_local_baseline(run, setup, observer.trained_locally)
        else:
            results = _federated_results(run, observer, store, material.train_labels)
        store.finish(results)
    return results.runs[0]


def coordinator_config(
    run: RunPlan,
    material: RunResources,
    population: Sequence[SimulatedClient],
    *,
    narrowest_layer: int = 0,
    per_rank: int = 0,
) -> CoordinatorConfig:
    """Return the settings with which a coordinator would run this federation. Raises ConfigError."""
    experiment = run.experiment
    arm = run.arm
    rounds = experiment.rounds
    per_round = min(experiment.clients.per_round, len(population))
    adapter: dict[str, Any] = {"global_rank": arm.global_rank, **arm.adapter_settings}
    aggregation = {name: getattr(arm, name) for name in MethodConfig.model_fields}
    if arm.preset:
        epsilon = experiment.privacy.epsilon or 8.0
        preset = preset_settings(arm.preset, experiment.model.task, narrowest_layer, epsilon, per_rank=per_rank)
        adapter, aggregation = (preset[name] | arm.overrides_of(name) for name in ("adapter", "aggregation"))
    if arm.preset != "init-private":  # its cores are small, whatever the clients could train
        adapter["global_rank"] = max(adapter["global_rank"], *(client.rank for client in population))
    lengths = preset_round_lengths(arm.preset, experiment.model.task)
    lengths |= {"max_passes": rounds.max_passes} if rounds.max_passes and "max_passes" in lengths else {}
    has_fixed_rounds = experiment.model.script or experiment.privacy.epsilon or not rounds.passes
    if has_fixed_rounds or lengths.get("max_passes", 0) <= (rounds.passes or 0):
        lengths["evaluate_every"] = 0  # nothing depends on the clients' evaluations, and the report's are central
    may_skip = rounds.passes and lengths.get("skip_small_sites") and per_round == len(population)
    return CoordinatorConfig(
        name=experiment.name,
        model=material.model,
        adapter=AdapterConfig(
            target_modules=material.target_modules,
            modules_to_save=material.modules_to_save,
            **adapter,
        ),
        rounds=RoundsConfig(
            num_rounds=None if rounds.passes else rounds.num_rounds,
            passes=rounds.passes,
            min_clients=min(per_round, max(MIN_ORGANISATIONS, ceil(rounds.quorum))) if may_skip else per_round,
            fraction=per_round / len(population),
            quorum=rounds.quorum,
            max_failures=1,  # the same work on the same slice would diverge again
            max_clients=max(len(population), 1),
            seed=run.key.seed,
            **lengths,
        ),
        aggregation=AggregationConfig(**aggregation),
        training=experiment.training.model_copy(
            update={"learning_rate": run.key.learning_rate, "decay": run.key.decay}
        ),
    )


def settings_of(
    run: RunPlan, population: Sequence[SimulatedClient], contents: InputDigests | None = None
) -> dict[str, Any]:
    """Return everything that determines a run's results, as plain JSON. The data folder and other arms are excluded.

    The value under "population" is known only after the data has been read.
    """
    experiment = run.experiment
    divided = hashlib.sha256()
    for client in population:
        divided.update(f"{client.client_id} {client.rank} {client.train.size} {client.validation.size}\n".encode())
        divided.update(client.train.tobytes() + client.validation.tobytes() + client.test.tobytes())
    return {
        "format": SETTINGS_FORMAT,
        "run": asdict(run.key),
        "method": asdict(run.arm.options)
        | run.arm.adapter_settings
        | ({"max_change": run.arm.max_change} if run.arm.max_change else {})
        | ({"momentum": run.arm.momentum} if run.arm.momentum else {})
        | ({"alone": True} if run.arm.alone else {})
        | ({"pooled": True} if run.arm.pooled else {})
        | ({"preset": preset_settings(run.arm.preset, experiment.model.task)} if run.arm.preset else {}),
        **{name: changes for name in PRESET_SECTIONS if (changes := run.arm.overrides_of(name))},
        "model": _model_settings(experiment.model),
        "data": experiment.data.model_dump(mode="json", exclude={"folder"} | experiment.data.unset),
        "clients": _dump(experiment.clients, newer={"size_ratio"}),
        "rounds": _dump(experiment.rounds, newer={"validates", "passes", "max_passes"}),
        "training": _dump(experiment.training, newer={key for name, key in OMITTED_SETTINGS if name == "training"}),
        **({"privacy": _dump(experiment.privacy, newer={"shared_noise"})} if experiment.privacy.epsilon else {}),
        **({"home": experiment.home.model_dump(mode="json")} if experiment.home.test else {}),
        "population": {"division": divided.hexdigest(), **(asdict(contents) if contents else {})},
    }


def _dump(section: Section, *, newer: set[str]) -> dict[str, Any]:
    """Return a section as JSON. Its `newer` settings are omitted at their defaults, since stored runs may lack them."""
    unset = newer - section.model_dump(exclude_defaults=True).keys()
    return section.model_dump(mode="json", exclude=unset)


def _model_settings(model: ModelSection) -> dict[str, Any]:
    """Return the model settings, including the digest of a custom script, because the script affects the results."""
    settings = _dump(model, newer={"script", "skip_padding", "dtype"})
    if not model.script:
        return settings
    script = Path(model.script[0])
    if not script.is_file():
        raise ConfigError(f"model.script: there is no file {script.absolute()}")
    return {**settings, "script": model.script, "script_sha256": hashlib.sha256(script.read_bytes()).hexdigest()}


def _check(run: RunPlan) -> None:
    if run.experiment.rounds.validates and run.experiment.data.validation == 0.0:
        raise ConfigError("rounds.validates needs validation splits: set data.validation above 0")
    if run.key.stage == TUNING and run.experiment.data.validation == 0.0:
        raise ConfigError("tuning is scored on the clients' validation splits: set data.validation above 0")


def _federated_results(run: RunPlan, observer: _RunObserver, store: RunStore, labels: Sequence[int]) -> Results:
    setup = observer.setup
    checkpoint = _run_rounds(observer, store)
    results = results_of(run, setup.manifest, setup.population, checkpoint.state)
    if run.experiment.home.test and run.key.stage != TUNING and results.runs[0].status == FINISHED:
        finished = FinishedFederation(setup, checkpoint, labels)
        return replace(results, gains=gains_of(run.key, finished, observer.personalized))
    return results


def _run_rounds(observer: _RunObserver, store: RunStore) -> Checkpoint:
    """Run the remaining rounds and return the last checkpoint. Each round is durable before the next one starts."""
    setup = observer.setup
    checkpoint = store.checkpoint(setup.manifest)
    if checkpoint is None:
        try:
            checkpoint = store.commit(initialize_federation(setup))
        except WrongRank as error:
            raise ConfigError(f"clients.ranks: {error}") from None
    while not checkpoint.is_over:
        checkpoint = store.commit(publish_next(setup, checkpoint, observer.watching))
        observer.published(checkpoint)
    return checkpoint


class _RunObserver:
    """The observer of a run, which evaluates each round before it is published and reports progress."""

    def __init__(self, run: RunPlan, setup: Setup, on_progress: OnProgress) -> None:
        self.setup = setup
        self.watching = RoundCallbacks(self._evaluate, self._trained)
        self._run = run
        self._on_progress = on_progress
        self._accuracy = math.nan
        self._num_rounds = num_rounds_of(setup.manifest)  # as last planned

    def published(self, checkpoint: Checkpoint) -> None:
        opened = checkpoint.state.open
        invited = len(opened.assignments) if opened is not None else 0
        self._report(checkpoint.state.round, 0, invited)

    def personalized(self, clients: int) -> None:
        """Report how many clients have finished local-only training or personalization, as a heartbeat."""
        self._report(self._num_rounds, clients, len(self.setup.population))

    def trained_locally(self, clients: int) -> None:
        """Report how many clients of a local-only run are done, as the equivalent fraction of the rounds."""
        num_clients = len(self.setup.population)
        number, rest = divmod(clients * self._num_rounds, num_clients)
        self._report(number, rest, num_clients)

    def _trained(self, opened: OpenRound, done: int) -> None:
        self._num_rounds = opened.num_rounds or self._num_rounds
        self._report(opened.number - 1, done, len(opened.assignments))

    def _report(self, number: int, done: int, invited: int) -> None:
        self._on_progress(RunProgress(number, self._num_rounds, done, invited, self._accuracy))

    def _evaluate(self, candidate: Candidate) -> Evaluations:
        """Run the evaluations that are due in this round."""
        manifest = self.setup.manifest
        work = self.setup.work
        number = candidate.number
        ranks = self._due(number)
        if not ranks:
            return Evaluations()
        work.put_base(candidate.base)
        sets = evaluation_sets(self._run, self.setup.population)
        rows = []
        diverged = []
        handout = AdapterDistributor(manifest, candidate.adapter)
        for rank in ranks:
            try:
                got = handout.for_rank(rank)
                evaluate = partial(work.evaluate, got.adapter, scaling=manifest.scaling(rank), remainder=got.remainder)
                rows += evaluation_rows(evaluate, sets, number=number, rank=rank)
            except Diverged, NotFinite:
                diverged.append(rank)
        self._accuracy = math.nan if manifest.adapter.global_rank in diverged else rows[-1]["accuracy"]
        return Evaluations(tuple(rows), tuple(diverged))

    def _due(self, number: int) -> tuple[int, ...]:
        """Return the ranks to evaluate after a round, in ascending order."""
        rounds = self._run.experiment.rounds
        global_rank = self.setup.manifest.adapter.global_rank
        is_tuning = self._run.key.stage == TUNING
        if number == self._num_rounds:
            is_one_rank = is_tuning or rounds.validates or self.setup.manifest.protection is Protection.PRIVATE
            others = () if is_one_rank else (client.rank for client in self.setup.population)
            return tuple(sorted({*others, global_rank}))
        has_curve = not is_tuning and (number > 0 or (rounds.validates and rounds.evaluate_every < self._num_rounds))
        return (global_rank,) if has_curve and number % rounds.evaluate_every == 0 else ()
