"""Evaluation of a site's candidate adapters on its test records."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from raflora.worker.agent.personalization.resumable_run import DTYPE
from raflora.worker.agent.personalization.runner import Runner
from raflora.worker.agent.personalization.selection import (
    FEW_RECORDS,
    MIN_CLEAR_VALUES,
    Outcomes,
    Personalization,
    is_better_baseline,
    with_better_personalization,
)
from raflora.worker.agent.personalization.selection import Adapter as Kept
from raflora.worker.trainer_protocol import LOSS, Evaluate, Evaluated, EvaluationPlan

MAX_RECORDS = 2000  # test records to evaluate; more would take time and barely narrow the confidence interval
_COUNTED = ("accuracy", "exact_match")  # the metrics of a custom script that are fractions of correct records
_NO_RECORDS = (
    "your script has no evaluation; pass `evaluate` and `num_test_examples` to raflora.join, or give the Trainer an "
    "eval_dataset and compute_metrics"
)
_NO_MEASURE = (
    f"your evaluation returns no {' or '.join(_COUNTED)}, from 0 to 1; to use another metric, return `outcomes`, a "
    "list with one score from 0 to 1 per record (`raflora docs python`)"
)


class CandidateEvaluator:
    """An evaluator of the candidate adapters that keeps the latest result for each."""

    def __init__(self, runner: Runner) -> None:
        """A finished model takes the place of its candidate, and stays the choice."""
        self.model = runner.model
        self._context = runner.context
        self._received = runner.received
        self._found: dict[Kept, Evaluated] = {}
        self._class_prior: Evaluated | None = None

    async def see(self, kept: Kept, path: Path) -> None:
        """Evaluate a candidate, unless there are too few test records for a comparison."""
        if self._context.loaded.num_test_examples > FEW_RECORDS:
            self._found[kept] = await self._evaluate(kept, path)

    async def see_class_prior(self, path: Path) -> None:
        """Evaluate the adapter with the site's class prior, which competes with the fine-tuned one."""
        if self._context.loaded.num_test_examples > FEW_RECORDS and not self._is_finished(Kept.HOME):
            self._class_prior = await self._evaluate(Kept.HOME, path)

    async def see_other_baseline(self, path: Path) -> bool:
        """Evaluate another local-only adapter, and return whether it replaces the best one so far."""
        found = await self._evaluate(Kept.ALONE, path)
        is_better = is_better_baseline(self.outcomes, found.outcomes)
        if is_better:
            self._found[Kept.ALONE] = found
        return is_better

    def result_of(self, kept: Kept) -> Evaluated | None:
        """Return the evaluation behind a candidate's outcomes, if there is one."""
        is_class_prior = kept is Kept.HOME and self.outcomes.personalization is Personalization.CLASS_PRIOR
        return self._class_prior if is_class_prior and self._class_prior else self._found.get(kept)

    @property
    def outcomes(self) -> Outcomes:
        """The per-record outcomes of all candidates evaluated so far."""
        outcomes = self._measured()
        if self.model is None:
            is_unmeasured = self._context.unmeasured_classes or self.lacks_part_of_range
            return replace(outcomes, kept=Kept.TOGETHER) if is_unmeasured else outcomes
        made_by = self.model.personalization if self._is_finished(Kept.HOME) else outcomes.personalization
        return replace(outcomes, kept=self.model.kept, personalization=made_by)

    @property
    def lacks_part_of_range(self) -> bool:
        """Whether a regression has too few test records in some quarter of its range to see a loss there."""
        return any(count < MIN_CLEAR_VALUES for found in self._found.values() for count in found.range_counts)

    def _is_finished(self, kept: Kept) -> bool:
        return self.model is not None and self.model.kept is kept

    def _measured(self) -> Outcomes:
        count = self._context.loaded.num_test_examples
        is_custom_script = self._context.past.is_of_own_code
        if is_custom_script and not count:
            return Outcomes((), (), (), untold=_NO_RECORDS)
        if count <= FEW_RECORDS:  # too few records to distinguish the candidates
            return Outcomes((), (), (0.0,) * count)
        if is_custom_script:
            return custom_script_outcomes(self._found)
        outcomes = _of({kept: evaluated.outcomes for kept, evaluated in self._found.items()})
        first = next(iter(self._found.values()))
        outcomes = replace(
            outcomes, num_classes=first.num_classes, metric=first.metric, record_weight=first.record_weight
        )
        return with_better_personalization(outcomes, self._class_prior.outcomes if self._class_prior else ())

    def located(self, kept: Kept, path: Path) -> Evaluate:
        """Return where the trainer finds a candidate."""
        received = self._received
        if self.model and self._is_finished(kept):
            return self.model.located
        remainder = None if kept is Kept.ALONE else received.remainder
        trains_core = self._context.trains_core
        return Evaluate(
            str(path), received.lora_rank, received.scaling, DTYPE, remainder=remainder, trains_core=trains_core
        )

    async def _evaluate(self, kept: Kept, path: Path) -> Evaluated:
        context = self._context
        plan = EvaluationPlan() if context.past.is_of_own_code else context.past.evaluation
        # The federation's limit bounds the cost of generating or ranking answers.
        limit = MAX_RECORDS if plan.method == LOSS else min(plan.max_examples or MAX_RECORDS, MAX_RECORDS)
        most_tokens = min(plan.max_new_tokens, context.config.policy.max_new_tokens)
        plan = replace(plan, max_examples=limit, max_new_tokens=most_tokens)
        return await context.evaluate(replace(self.located(kept, path), plan=plan, by_record=True))


def custom_script_outcomes(found: Mapping[Kept, Evaluated]) -> Outcomes:
    """Return the outcomes from a custom script's evaluation: per-record scores if available, otherwise counts."""
    if all(evaluated.outcomes for evaluated in found.values()):
        return _of({kept: evaluated.outcomes for kept, evaluated in found.items()})
    for name in _COUNTED:
        if all(name in evaluated.metrics for evaluated in found.values()):
            counted = {kept: _counted(evaluated, name) for kept, evaluated in found.items()}
            return replace(_of(counted), is_paired=False, metric=name)
    return Outcomes((), (), (), untold=_NO_MEASURE)


def _of(found: Mapping[Kept, Sequence[float]]) -> Outcomes:
    together = found.get(Kept.TOGETHER, ())
    # Until local fine-tuning has run, the global adapter stands in for the personalized one.
    return Outcomes(alone=found.get(Kept.ALONE, ()), together=together, home=found.get(Kept.HOME, together))


def _counted(evaluated: Evaluated, name: str) -> Sequence[float]:
    """Expand a fraction of correct records into the corresponding number of ones and zeros."""
    count = evaluated.num_examples
    right = round(evaluated.metrics[name] * count)
    return (1.0,) * right + (0.0,) * (count - right)
