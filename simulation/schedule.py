"""The runs of an experiment, planned from its settings and its results so far. Pure.

Stage "same" runs every arm with every seed at the experiment's learning rate and schedule. With a [tuning] section,
every arm first runs the same grid on separate seeds (stage "tuning"). The grid point that does best on the clients'
validation splits is the arm's choice, and every arm then runs with every seed at its choice (stage "best"). Test
examples never influence a choice. An arm may have a grid of its own. An arm without a grid, such as a preset, keeps its
own learning rate in both stages.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean

from raflora.common.errors import ConfigError
from raflora.common.recipe.versions import recipe_named
from raflora.common.validation import validate
from raflora.coordinator.aggregation.methods import make_method
from raflora.coordinator.config import AdapterConfig, AggregationConfig
from raflora.coordinator.settings_checks import check_core, check_download, check_momentum
from raflora.simulation.experiment import Arm, ExperimentConfig
from raflora.simulation.presets import preset_settings
from raflora.simulation.results import WITHOUT_FEDERATION, Results, RunKey

SAME = "same"
TUNING = "tuning"
BEST = "best"
FINISHED = "finished"
_KINDS = {
    "alone": "a local-only arm does not aggregate",
    "pooled": "a pooled arm does not aggregate",
    "preset": "a preset determines the method",
}


@dataclass(frozen=True)
class RunPlan:
    """The plan of one simulated federation."""

    key: RunKey
    arm: Arm
    experiment: ExperimentConfig  # with the arm's overrides and the key's learning rate and schedule


@dataclass(frozen=True)
class TuningChoice:
    """The learning rate and schedule with which an arm did best on the validation splits."""

    arm: str
    learning_rate: float
    decay: str
    validation_accuracy: float  # mean over the tuning seeds
    at_the_edge: bool  # the learning rate is the grid's lowest or highest, so a wider grid might do better


def first_plans(experiment: ExperimentConfig) -> tuple[RunPlan, ...]:
    """Return the runs that depend on no result: the stages "same" and "tuning", each ordered by seed first.

    Raises ConfigError for duplicate seeds or learning rates, for a tuning seed that is also a reported seed, and for
    an arm that cannot be run.
    """
    check_seeds(experiment)
    check_arms(experiment)
    plans = [] if experiment.tuning.decides_every_rate else list(untuned_plans(experiment))
    plans += [
        _plan(experiment, arm, RunKey(TUNING, arm.name, rate, decay, seed))
        for seed in experiment.tuning.seeds
        for arm in experiment.tuned_arms
        for decay in experiment.tuning.decays
        for rate in experiment.grid_of(arm)
    ]
    return tuple(plans)


def untuned_plans(experiment: ExperimentConfig) -> tuple[RunPlan, ...]:
    """Return the runs of stage "same", regardless of `tuning.also_untuned`."""
    pairs = ((arm, seed) for seed in experiment.seeds for arm in experiment.arms if seed in experiment.seeds_of(arm))
    return tuple(_same(experiment, arm, seed) for arm, seed in pairs)


def check_seeds(experiment: ExperimentConfig) -> None:
    """Raise ConfigError for a duplicate seed, learning rate or schedule, or a seed used for tuning and reporting."""
    tuning = experiment.tuning
    named: tuple[tuple[str, Sequence[object]], ...] = (
        ("seeds", experiment.seeds),
        ("tuning.seeds", tuning.seeds),
        ("tuning.learning_rates", tuning.learning_rates),
        ("tuning.decays", tuning.decays),
        *((f"arm {arm.name!r}: learning_rates", arm.learning_rates or ()) for arm in experiment.arms),
    )
    for key, values in named:
        duplicates = [value for index, value in enumerate(values) if value in values[:index]]
        if duplicates:
            raise ConfigError(f"{key}: {duplicates[0]} is listed twice, which would only repeat the same run")
    both = sorted(set(experiment.seeds) & set(tuning.seeds)) if tuning.learning_rates else []
    if both:
        raise ConfigError(
            f"seed {both[0]} is both in seeds and in tuning.seeds: reported seeds must not be used for tuning"
        )


def check_arms(experiment: ExperimentConfig) -> None:
    """Raise ConfigError for an arm with an unknown method, invalid settings, or no validation split to tune on."""
    for arm in experiment.arms:
        _check_kind(arm, experiment)
        try:
            make_method(arm.options)
            recipe_named(arm.recipe_name)
            if arm.preset:
                preset = preset_settings(arm.preset, experiment.model.task)
                validate(
                    AdapterConfig,
                    {"target_modules": ("*",), **preset["adapter"], **arm.overrides_of("adapter")},
                    "adapter",
                )
                validate(AggregationConfig, arm.overrides_of("aggregation"), "aggregation")
            check_download(arm.download, arm.options)
            check_momentum(arm.momentum, arm.options)
            if arm.core:
                check_core(arm.download, arm.options)
        except ConfigError as error:
            raise ConfigError(f"arm {arm.name!r}: {error}") from None
        if arm.max_change and arm.prune_share:
            raise ConfigError(f"arm {arm.name!r}: max_change and prune_share: a client's pruning would be clipped")
        settings = experiment.for_arm(arm)
        if arm.options.prune_penalty > 0.0 and settings.privacy.epsilon:
            raise ConfigError(f"arm {arm.name!r}: prune_penalty and privacy.epsilon: DP-SGD does not support pruning")
        if settings.model.script and settings.privacy.epsilon:
            raise ConfigError(
                f"arm {arm.name!r}: model.script and privacy.epsilon: a custom script uses DP-SGD only when a "
                "site's policy.privacy requires it; leave one of them out"
            )
        if settings.home.test and settings.model.script:
            raise ConfigError(
                f"arm {arm.name!r}: model.script and home.test: comparing personalization needs per-example results, "
                "which only built-in tasks provide; leave one of them out"
            )
        if experiment.tuning.learning_rates and settings.data.validation == 0.0:
            raise ConfigError("tuning is scored on the clients' validation splits: set data.validation above 0")


def choices_of(experiment: ExperimentConfig, results: Results) -> tuple[TuningChoice, ...]:
    """Return each arm's choice. An arm with an incomplete grid is omitted, because its tuning would be unfair."""
    scores = _scores(results)
    chosen = []
    for arm in experiment.tuned_arms:
        grid: list[tuple[float, str]] = [
            (rate, decay) for decay in experiment.tuning.decays for rate in experiment.grid_of(arm)
        ]
        found = {at: _seed_scores(scores, arm.name, at, experiment.tuning.seeds) for at in grid}
        if grid and all(found.values()):
            chosen.append(_choice(arm.name, found, by=experiment.tuning.by))
    return tuple(chosen)


def best_plans(experiment: ExperimentConfig, choices: Iterable[TuningChoice]) -> tuple[RunPlan, ...]:
    """Return the runs of stage "best", including those that duplicate a run of stage "same" (see `twin_of`)."""
    arms = {arm.name: arm for arm in experiment.arms}
    chosen = [(each.arm, each.learning_rate, each.decay) for each in choices]
    for arm in experiment.arms:
        if experiment.tuning.learning_rates and not experiment.grid_of(arm):
            training = experiment.for_arm(arm).training
            chosen.append((arm.name, training.learning_rate, training.decay))
    return tuple(
        _plan(experiment, arms[name], RunKey(BEST, name, rate, decay, seed))
        for seed in experiment.seeds
        for name, rate, decay in chosen
        if seed in experiment.seeds_of(arms[name])
    )


def twin_of(plan: RunPlan, plans: Iterable[RunPlan]) -> RunPlan | None:
    """Return the run of stage "same" that this run of stage "best" would duplicate, if there is one."""
    same = replace(plan.key, stage=SAME)
    return next((other for other in plans if plan.key.stage == BEST and other.key == same), None)


def _check_kind(arm: Arm, experiment: ExperimentConfig) -> None:
    """Raise ConfigError if a local-only, pooled or preset arm has settings that it would ignore."""
    if arm.method in WITHOUT_FEDERATION:
        raise ConfigError(
            f"arm {arm.name!r}: {arm.method!r} is not an aggregation method; write {arm.method} = true instead"
        )
    kind = next((key for key in _KINDS if getattr(arm, key)), None)
    if kind is None:
        return
    used = {"name", kind, "rank", "set", "max_seeds"} | ({"preset"} if kind == "pooled" else set())
    used |= set() if arm.preset else {"learning_rates"}
    if ignored := sorted(arm.model_dump(exclude=used, exclude_defaults=True)):
        raise ConfigError(f"arm {arm.name!r}: {_KINDS[kind]}; leave {', '.join(ignored)} out")
    if kind != "preset" and experiment.for_arm(arm).model.script:
        raise ConfigError(
            f"arm {arm.name!r}: model.script and {kind}: a script can only train in rounds; leave one of them out"
        )


def _same(experiment: ExperimentConfig, arm: Arm, seed: int) -> RunPlan:
    training = experiment.for_arm(arm).training
    return _plan(experiment, arm, RunKey(SAME, arm.name, training.learning_rate, training.decay, seed))


def _plan(experiment: ExperimentConfig, arm: Arm, key: RunKey) -> RunPlan:
    settings = experiment.for_arm(arm)
    training = settings.training.model_copy(update={"learning_rate": key.learning_rate, "decay": key.decay})
    rounds = settings.rounds
    if key.stage == TUNING and 0 < experiment.tuning.num_rounds < settings.fewest_rounds:
        rounds = rounds.model_copy(update={"num_rounds": experiment.tuning.num_rounds, "passes": None})
    return RunPlan(key, arm, settings.model_copy(update={"training": training, "rounds": rounds}))


Score = float  # validation accuracy; minus infinity for a run that did not finish
_AccuracyAndLoss = tuple[Score, float]  # validation accuracy and loss
_UNFINISHED = -math.inf, math.inf


def _scores(results: Results) -> Mapping[RunKey, _AccuracyAndLoss]:
    """Return the accuracy and loss of every tuning run at the global rank, after the last round or the best epoch."""
    last: dict[RunKey, _AccuracyAndLoss] = {}
    runs = {run.key: run for run in results.runs if run.key.stage == TUNING}
    for row in results.accuracy:
        run = runs.get(row.key)
        if run and row.split == "validation" and row.rank == run.global_rank:
            accuracy, loss = last.get(row.key, _UNFINISHED)  # only a pooled arm has several evaluations
            last[row.key] = max(accuracy, row.accuracy), min(loss, row.exported_loss)
    return {key: last.get(key, _UNFINISHED) if run.status == FINISHED else _UNFINISHED for key, run in runs.items()}


def _seed_scores(
    scores: Mapping[RunKey, _AccuracyAndLoss], arm: str, at: tuple[float, str], seeds: Sequence[int]
) -> tuple[_AccuracyAndLoss, ...]:
    """Return one score per seed, or an empty tuple if any is missing."""
    keys = [RunKey(TUNING, arm, *at, seed) for seed in seeds]
    return tuple(scores[key] for key in keys) if all(key in scores for key in keys) else ()


def _choice(arm: str, found: Mapping[tuple[float, str], tuple[_AccuracyAndLoss, ...]], *, by: str) -> TuningChoice:
    accuracies = {at: fmean(accuracy for accuracy, _ in scores) for at, scores in found.items()}
    merits = {at: -fmean(loss for _, loss in scores) for at, scores in found.items()} if by == "loss" else accuracies
    # The smaller learning rate wins a tie, including when every run diverged.
    at = max(merits, key=lambda each: (merits[each], -each[0]))
    rates = sorted({rate for rate, _ in found})
    at_the_edge = len(rates) > 1 and at[0] in (rates[0], rates[-1])
    return TuningChoice(arm, *at, accuracies[at], at_the_edge)
