"""A site's time from joining until it has its own model, scaled up from the timings of a rehearsal. Pure."""

from dataclasses import asdict, dataclass
from math import ceil
from typing import Any

from raflora.cli.planning.cost import FederationPlan
from raflora.cli.planning.inputs import PlanInputs
from raflora.common.recipe.chat import has_local_pass
from raflora.common.text.durations import approximate_duration
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.state import Profile
from raflora.coordinator.manifest import num_rounds_of, recipe_of
from raflora.coordinator.settings_rules import scores_answers
from raflora.worker.agent.personalization.local_pass.plan import FRACTIONS, local_steps
from raflora.worker.agent.personalization.recipe import FINE_TUNING_ROUNDS
from raflora.worker.agent.personalization.runner import MAX_SCORED_RECORDS
from raflora.worker.agent.personalization.selection import too_few_to_compare

_COMPARED_MODELS = 3  # the base model, and the global and the personalized adapter
_RETENTION_CHECKS = 1.5  # the rehearsal asks two models, and a site also asks its own


@dataclass(frozen=True)
class Timings:
    """What a rehearsal has measured of one site on this machine."""

    profile: Profile  # its rank, memory, training records and speed
    num_tests: int
    joining_seconds: float
    evaluation_seconds: float  # per test record
    answer_seconds: float = 0.0  # per generated answer; 0 if the task has none
    retention_seconds: float = 0.0  # for the general questions, which only a chat model is asked
    compared_prompts: int = 0  # as in the worker's settings


@dataclass(frozen=True)
class WholeTime:
    """The seconds of each phase, and of the longest run that the coordinator may choose."""

    joining_seconds: float
    rounds_seconds: float
    after_rounds_seconds: float
    longest_seconds: float

    @property
    def seconds(self) -> float:
        """The time of the planned run."""
        return self.joining_seconds + self.rounds_seconds + self.after_rounds_seconds

    @property
    def sentence(self) -> str:
        """The times in words."""
        whole = approximate_duration(self.seconds)
        longest = approximate_duration(self.longest_seconds)
        more = f" If the model is still learning, it takes up to {longest}." if longest != whole else ""
        return (
            f"On this machine, a site takes about {whole} in all: {approximate_duration(self.joining_seconds)} to "
            f"join, {approximate_duration(self.rounds_seconds)} for the rounds, and "
            f"{approximate_duration(self.after_rounds_seconds)} for the final scores and its own model.{more}"
        )

    def to_json(self) -> dict[str, Any]:
        """Return the times for JSON output."""
        return {"basis": "estimated", "seconds": self.seconds, **asdict(self)}


def whole_time(inputs: PlanInputs, plan: FederationPlan, timings: Timings) -> WholeTime:
    """Estimate the time of a site whose partners are as fast as the plan's sites."""
    config = inputs.config
    num_rounds = num_rounds_of(config)
    every = config.rounds.evaluate_every
    num_evaluations = 1 + ceil(num_rounds / every) if every else 0
    evaluation = min(timings.num_tests, config.evaluation.max_examples or timings.num_tests)
    rounds = num_rounds * plan.round_seconds + num_evaluations * evaluation * timings.evaluation_seconds
    has_pass = has_local_pass(config.model.task, recipe_of(config))
    compares = timings.num_tests > too_few_to_compare(has_local_pass=has_pass)
    after = _own_model_seconds(config, timings, has_pass=has_pass)
    after += _answers_seconds(config, timings, compares=compares and has_pass)
    growth = (inputs.growth - 1) * rounds
    return WholeTime(timings.joining_seconds, rounds, after, timings.joining_seconds + rounds + after + growth)


def _own_model_seconds(config: CoordinatorConfig, timings: Timings, *, has_pass: bool) -> float:
    """Return the time of the local fine-tuning, and of the evaluations that choose the site's model."""
    records = timings.profile.num_examples
    if has_pass:
        batch_size = min(records, config.training.batch_size)
        trained = local_steps(records, batch_size) * batch_size
        scored = min(records, MAX_SCORED_RECORDS) + len(FRACTIONS) * min(timings.num_tests, MAX_SCORED_RECORDS)
    else:
        trained = FINE_TUNING_ROUNDS * records
        scored = _COMPARED_MODELS * timings.num_tests
    return trained / timings.profile.examples_per_second + scored * timings.evaluation_seconds


def _answers_seconds(config: CoordinatorConfig, timings: Timings, *, compares: bool) -> float:
    """Return the time of generating: for the final score, the site's comparison, its page and the general questions."""
    tests = timings.num_tests
    answers = 2 * min(tests, config.evaluation.scored_answers) * scores_answers(config)
    answers += _COMPARED_MODELS * min(tests, MAX_SCORED_RECORDS) * compares
    answers += _COMPARED_MODELS * min(tests, timings.compared_prompts)
    return answers * timings.answer_seconds + _RETENTION_CHECKS * timings.retention_seconds
