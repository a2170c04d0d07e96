"""The rounds before a late site joined, whose plans its personalization and its local-only baseline need."""

from dataclasses import replace

import structlog

from raflora.common.errors import InvalidRequest
from raflora.common.recipe.epoch_parts import examples_in_round
from raflora.worker.agent.guard.policy import steps_of
from raflora.worker.agent.guard.validation import check_evaluation, check_plan
from raflora.worker.agent.messages import FinalAdapter
from raflora.worker.agent.personalization.history import read_history, record_missed
from raflora.worker.agent.personalization.recipe import without_skew
from raflora.worker.config import WorkerConfig

_MAX_ROUNDS = 1000
_REFUSED = "the plan of the rounds that this site has missed is not used"

log = structlog.get_logger()


def note_missed_rounds(config: WorkerConfig, result: FinalAdapter, num_examples: int) -> None:
    """Record them if they are at least half of all. The site's own rounds then had only a decayed learning rate."""
    past = read_history(config.state_dir)
    if past is None or result.plan is None or not result.round:
        return
    num_missed = min(past.plans, default=result.round + 1) - 1
    if 2 * num_missed < result.round:
        return
    try:
        check_plan(result.plan, "result:")
        check_evaluation(result.evaluation, "result:")
    except InvalidRequest as error:
        log.warning(_REFUSED, why=str(error))
        return
    steps = steps_of(result.plan, examples_in_round(result.plan, num_examples))
    if not (
        0 < steps <= config.policy.max_local_steps and 0 < result.plan.learning_rate <= config.policy.max_learning_rate
    ):
        log.warning(_REFUSED, why="it is outside policy.max_local_steps or policy.max_learning_rate")
        return
    plan = without_skew(result.plan if past.is_of_own_code else replace(result.plan, local_steps=max(1, int(steps))))
    numbers = range(1, min(num_missed, _MAX_ROUNDS) + 1)
    plans = {number: replace(plan, seed=plan.seed ^ number, part_number=number - 1) for number in numbers}
    record_missed(config.state_dir, plans, result.evaluation)
