"""The gap to pooled training: one row per setting, with the default, its baselines and the pooled arm. Pure.

A setting is a way to divide an experiment's data among sites. Scores are those of the global adapter on the test split
after the last round, and for local-only training the mean over the sites. A language model is scored by its test loss.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean, stdev

from raflora.simulation.experiment import Arm, ClientsSection, ExperimentConfig
from raflora.simulation.report.plotting import Plot, Style, label_ends, new_figure, set_round_axis, styles_for
from raflora.simulation.report.summary import Spread, count_by_rank
from raflora.simulation.results import AccuracyRow, Results
from raflora.simulation.schedule import BEST, FINISHED, SAME

POOLED = "pooled"
DEFAULT = "default"
FLEXLORA = "FlexLoRA"
LOCAL = "local-only"
LOWER_RATE = "default, lower rate"
HIGHER_RATE = "default, higher rate"
ROLES = (POOLED, DEFAULT, FLEXLORA, LOCAL, LOWER_RATE, HIGHER_RATE)
LOSS = "loss"
_PLOTTED = (DEFAULT, FLEXLORA, POOLED, LOCAL)


@dataclass(frozen=True)
class ArmScore:
    """One arm's result in one setting."""

    learning_rate: float
    final: Spread
    curve: Mapping[int, float]  # the mean over seeds, by round; only the last round for an arm without a federation


@dataclass(frozen=True)
class Gap:
    """The results of one setting, by role. An arm without a finished run is missing."""

    experiment: str
    setting: str
    metric: str
    scores: Mapping[str, ArmScore]

    @property
    def ratio(self) -> float:
        """The default's score divided by the pooled arm's; NaN if either is missing."""
        if not {DEFAULT, POOLED} <= self.scores.keys() or not self.scores[POOLED].final.mean:
            return math.nan
        return self.scores[DEFAULT].final.mean / self.scores[POOLED].final.mean


def gaps_of(experiment: ExperimentConfig, results: Results) -> tuple[Gap, ...]:
    """Return the experiment's settings in the order of its arms. They share its pooled arm."""
    metric = LOSS if experiment.model.task == "causal-lm" else experiment.accuracy_is or "accuracy"
    results = results.of_stage(BEST if experiment.tuning.learning_rates else SAME)
    pooled: dict[str, ArmScore] = {}
    settings: dict[str, dict[str, ArmScore]] = {}
    for arm in experiment.arms:
        role = _role_of(experiment, arm)
        clients = experiment.for_arm(arm).clients
        if role and (score := _score_of(arm, clients, results, metric)):
            (pooled if role == POOLED else settings.setdefault(_name_of(clients), {})).setdefault(role, score)
    return tuple(Gap(experiment.name, name, metric, pooled | scores) for name, scores in settings.items())


def gap_plot(gap: Gap) -> Plot:
    """Plot the score against the rounds. The arms without a federation are horizontal lines at their final scores."""
    figure, (axis,) = new_figure(7.6, 3.4)
    roles = [role for role in _PLOTTED if role in gap.scores]
    styles = styles_for(_PLOTTED, (POOLED, LOCAL))
    unit = 1 if gap.metric == LOSS else 100
    last = max(max(score.curve) for score in gap.scores.values())
    ends: list[tuple[float, float, str, Style]] = []
    for role in roles:
        score = gap.scores[role]
        style = styles[role]
        curve = dict.fromkeys((1, last), score.final.mean) if role in (POOLED, LOCAL) else score.curve
        values = [unit * value for value in curve.values()]
        axis.plot(list(curve), values, **style.line)
        ends.append((max(curve), values[-1], role, style))
    set_round_axis(axis, last)
    axis.set_ylim(bottom=0)
    axis.set_ylabel(f"test {gap.metric}" + ("" if gap.metric == LOSS else " (%)"))
    label_ends(axis, ends)
    name = "-".join(f"{gap.experiment} {gap.setting}".replace(",", "").lower().split())
    return Plot(name, f"{gap.experiment}: {gap.setting}", "", figure)


def _role_of(experiment: ExperimentConfig, arm: Arm) -> str:
    """Return the arm's role, or an empty string if it has none in this comparison."""
    if arm.pooled or arm.alone:
        return POOLED if arm.pooled else LOCAL
    if arm.preset != "init":
        return FLEXLORA if arm.method == "flexlora" and not arm.preset else ""
    rate = experiment.for_arm(arm).training.learning_rate
    usual = experiment.for_arm(Arm(name=arm.name, preset="init")).training.learning_rate
    return DEFAULT if rate == usual else LOWER_RATE if rate < usual else HIGHER_RATE


def _name_of(clients: ClientsSection) -> str:
    split = f"Dirichlet {clients.alpha:g}" if clients.partition == "dirichlet" else clients.partition
    sizes = f", sizes 1 to {clients.size_ratio:g}" if clients.size_ratio > 1 else ""
    return f"{clients.count} sites, {split}{sizes}"


def _score_of(arm: Arm, clients: ClientsSection, results: Results, metric: str) -> ArmScore | None:
    runs = {run.key: run for run in results.runs if run.key.arm == arm.name and run.status == FINISHED}
    sites = count_by_rank(clients)
    measured: dict[int, dict[int, list[AccuracyRow]]] = {}  # by round and seed
    for row in results.accuracy:
        if row.key in runs and row.split == "test" and (arm.alone or row.rank == runs[row.key].global_rank):
            measured.setdefault(row.round, {}).setdefault(row.key.seed, []).append(row)
    if not measured:
        return None

    def by_seed(number: int) -> Sequence[float]:
        return [
            fmean(
                [row.loss if metric == LOSS else row.accuracy for row in rows],
                [sites[row.rank] if arm.alone else 1 for row in rows],
            )
            for rows in measured[number].values()
        ]

    final = by_seed(max(measured))
    spread = Spread(fmean(final), stdev(final) if len(final) > 1 else math.nan, len(final))
    return ArmScore(next(iter(runs)).learning_rate, spread, {n: fmean(by_seed(n)) for n in sorted(measured)})
