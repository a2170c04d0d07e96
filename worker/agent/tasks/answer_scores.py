"""The task kind that scores generated answers when training has ended. Its values are sums of scores."""

from dataclasses import replace

import structlog

from raflora.common.reports.answer_scores import scores_from
from raflora.common.reports.sums import ANSWER_SCORES, joined_scores
from raflora.worker.agent.guard.counts_release import sums_to_send
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.guard.report_offer import limits_of
from raflora.worker.agent.tasks.context import TaskContext
from raflora.worker.agent.tasks.kinds import Report, ReportKind
from raflora.worker.trainer_protocol import Evaluated, ScoreAnswers

log = structlog.get_logger()


class AnswerScoring(ReportKind):
    """The scores of the answers before and after training."""

    async def compute(self, *, is_summed: bool) -> Report:  # noqa: ARG002
        """See ReportKind. Raises PolicyRefused if the site has too few test records."""
        site = self._site
        found = await score_answers(site)
        sums = sums_to_send(found.sums, found.num_examples, site.terms.sums, limits_of(site.policy))
        if ANSWER_SCORES not in sums or found.num_examples < site.policy.min_examples:
            raise PolicyRefused("site policy: answer scores are requested, but of too few test records")
        return Report(found.num_examples, sums, logged=sums)


async def score_answers(site: TaskContext, *, is_noised: bool = False, per_person: bool = False) -> Evaluated:
    """Return the exact sums, and show their scores to this site."""
    task = site.task
    plan = replace(task.evaluation, max_new_tokens=min(task.evaluation.max_new_tokens, site.policy.max_new_tokens))
    given = replace(await site.fetch_adapter(), plan=plan, round=task.round)
    request = ScoreAnswers(given, is_warm=task.reference is not None, is_noised=is_noised, per_person=per_person)
    async with site.trainer("evaluate", "scoring answers") as trainer:
        found = await trainer.evaluate(request, site.on_progress)
    site.worker.meter.done(task)
    for score in scores_from(joined_scores(found.sums)):
        figures = {"before": score.before.value, "after": score.after.value, "constant_answer": score.baseline}
        known = {name: round(value, 3) for name, value in figures.items() if value is not None}
        log.info("scored answers", metric=score.metric, records=score.num_records, **known)
    return found
