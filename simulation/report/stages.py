"""Grouping of an experiment's results for display: by stage, then by arms with equal settings. Pure.

An arm with overrides (`set` in [[arms]]) is compared only with arms that have the same overrides.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from raflora.simulation.experiment import ExperimentConfig
from raflora.simulation.report.summary import ArmSummary, summarize
from raflora.simulation.results import Results
from raflora.simulation.schedule import BEST, SAME


@dataclass(frozen=True)
class Group:
    """Arms with equal settings, and the baseline arm among them."""

    setting: str  # the overrides as text; empty if there are none
    summaries: tuple[ArmSummary, ...]
    baseline: str

    @property
    def title(self) -> str:
        """The heading of the group."""
        return f"Arms with {self.setting}" if self.setting else "Arms with the experiment's own settings"


@dataclass(frozen=True)
class Stage:
    """The runs of all arms at the configured learning rate, or at each arm's tuned learning rate."""

    name: str
    title: str
    summaries: tuple[ArmSummary, ...]
    groups: tuple[Group, ...]


def stages_of(results: Results, experiment: ExperimentConfig, baseline: str = "") -> tuple[Stage, ...]:
    """Return the stages that have results; none if only tuning runs have finished.

    A group without the requested baseline uses the default: FlexLoRA (rank-agnostic averaging), or else its first arm.
    """
    summaries = summarize(results, experiment)
    found = []
    for name in (SAME, BEST):
        of_stage = tuple(each for each in summaries if each.stage == name)
        if of_stage:
            groups = tuple(
                Group(setting, arms, baseline if baseline in [each.arm for each in arms] else default_baseline(arms))
                for setting, arms in by_setting(of_stage).items()
            )
            found.append(Stage(name, _title(name, of_stage, experiment), of_stage, groups))
    return tuple(found)


def by_setting(summaries: Sequence[ArmSummary]) -> Mapping[str, tuple[ArmSummary, ...]]:
    """Group the arms by their overrides, preserving their order."""
    found: dict[str, tuple[ArmSummary, ...]] = {}
    for each in summaries:
        found[each.census.set] = (*found.get(each.census.set, ()), each)
    return found


def have_one_rate(summaries: Sequence[ArmSummary]) -> bool:
    """Return whether all arms were trained with the same learning rate and schedule."""
    return len({(each.learning_rate, each.decay) for each in summaries}) == 1


def default_baseline(summaries: Sequence[ArmSummary]) -> str:
    """Return the FlexLoRA arm (rank-agnostic averaging) if there is one, or else the first arm."""
    flexlora = [each.arm for each in summaries if each.method == "flexlora" and not each.is_reference]
    return (flexlora or [summaries[0].arm])[0]


def cpu_variant(experiment: ExperimentConfig) -> str:
    """Describe the `without_gpu` overrides if they were applied; otherwise return an empty string."""
    content: Mapping[str, Any] = experiment.model_dump(mode="json")
    changed = {key: _at(content, key) for key in experiment.without_gpu}
    wanted = {key: _at(experiment.on_cpu().model_dump(mode="json"), key) for key in changed}
    return ", ".join(f"{key} = {value}" for key, value in sorted(changed.items())) if changed == wanted else ""


def _at(content: Any, key: str) -> Any:
    for part in key.split("."):
        content = content[part]
    return content


def _title(stage: str, summaries: Sequence[ArmSummary], experiment: ExperimentConfig) -> str:
    if stage == BEST:
        untuned = ", ".join(arm.name for arm in experiment.arms if arm.preset)
        return "Every arm at its own best learning rate" + (f"; not tuned: {untuned}" if untuned else "")
    if have_one_rate(summaries):
        return "All arms at the experiment's own learning rate"
    return "Every arm at the learning rate of its own settings"
