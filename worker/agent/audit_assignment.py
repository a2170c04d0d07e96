"""Execution of a leakage test that the operator has requested. Only histograms leave, like an evaluation's sums."""

import asyncio

import structlog

from raflora.common.lora.codec import digest_of
from raflora.common.reports.leakage import findings_of, leakage_vector
from raflora.common.reports.sums import LEAKAGE
from raflora.worker import egress
from raflora.worker.agent.assignment import Assignment
from raflora.worker.agent.guard.counts_release import sums_to_send
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.guard.report_offer import limits_of
from raflora.worker.agent.messages import Blob, Evaluation, Progress
from raflora.worker.agent.report_assignment import SummedEvaluation
from raflora.worker.leakage_scores import take_measurements
from raflora.worker.trainer_protocol import Collect, Evaluate

log = structlog.get_logger()


class LeakageAssignment(SummedEvaluation):
    """A leakage test, in a secure sum if this site's evaluations are."""

    def _check_policy(self) -> None:
        if LEAKAGE not in self._terms.sums:
            raise PolicyRefused("site policy: a leakage test is requested, but this site does not send one")
        (SummedEvaluation if self._terms.is_summing else Assignment)._check_policy(self)

    async def _evaluate(self) -> Evaluation:
        task, terms, trainer, config = self._task, self._terms, self._context.trainer, self._context.config
        (slice_path, remainder), path = await self._fetch(), config.state_dir.absolute() / "leakage.json"
        shape = task.lora_rank, task.scaling, terms.wire_dtype.value
        given = Evaluate(str(slice_path.absolute()), *shape, remainder=remainder, trains_core=terms.trains_core)
        async with trainer.turn("collect", self._lease.seconds_left, self._lease.wait_for):
            self._lease.set_activity(Progress("testing for leakage"))
            await trainer.collect(Collect(given, str(path), 1, LEAKAGE), self._on_progress)
        self._context.meter.done(task)
        measured = await asyncio.to_thread(take_measurements, path)
        counts, num_examples = await asyncio.to_thread(measured.counts), terms.num_test_examples
        log.info("leakage test", verdict=findings_of(counts, measured.verbatim).verdict.value, more="raflora audit")
        values = {LEAKAGE: leakage_vector(counts, measured.verbatim)}
        if not (sums := sums_to_send(values, num_examples, terms.sums, limits_of(config.policy))):
            raise PolicyRefused("site policy: a leakage test is requested, but this site has too few test records")
        blob = Blob(task.adapter.digest, 0)
        if not terms.is_summing or task.masked is None:
            await self._record_egress("evaluation", blob, num_examples, {}, report=sums)
            return Evaluation(task, num_examples, {}, sums=sums)
        keys = await asyncio.to_thread(self._participant(task.masked).offer_report, sums)
        await self._record_egress("evaluation", blob, num_examples, {}, egress.MASKED, report=sums)
        await self._record_egress("masking", Blob(digest_of(keys), len(keys)), 0, {}, task.masked.step.value)
        return Evaluation(task, num_examples, {}, keys=keys)
