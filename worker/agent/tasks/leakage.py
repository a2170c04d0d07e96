"""The task kind of a leakage test that the operator has requested. Its values are histograms."""

import asyncio
from dataclasses import replace

import structlog

from raflora.common.reports.leakage import findings_of, leakage_vector
from raflora.common.reports.sums import LEAKAGE
from raflora.worker.agent.guard.counts_release import sums_to_send
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.guard.report_offer import limits_of
from raflora.worker.agent.stored_texts import MEASUREMENTS_FILE
from raflora.worker.agent.tasks.kinds import Report, ReportKind
from raflora.worker.site_state.leakage_scores import take_measurements
from raflora.worker.site_state.recitation import missing_records
from raflora.worker.trainer_protocol import Collect

log = structlog.get_logger()


class LeakageTest(ReportKind):
    """A leakage test of the global adapter."""

    async def compute(self, *, is_summed: bool) -> Report:  # noqa: ARG002
        """See ReportKind. Raises PolicyRefused if test records are too few, or trained ones are missing."""
        site = self._site
        path = site.state_dir / MEASUREMENTS_FILE
        given = replace(await site.fetch_adapter(), round=site.task.round)
        async with site.trainer("collect", "testing for leakage") as trainer:
            await trainer.collect(Collect(given, str(path), 1, LEAKAGE), site.on_progress)
        site.worker.meter.done(site.task)
        measured = await asyncio.to_thread(take_measurements, path)
        if measured.num_missing:
            log.warning(missing_records(measured.num_missing))
            raise PolicyRefused("a leakage test is requested, but trained records are missing from this site's data")
        counts = await asyncio.to_thread(measured.counts)
        log.info("leakage test", verdict=findings_of(counts, measured.verbatim).verdict.value, more="raflora audit")
        values = {LEAKAGE: leakage_vector(counts, measured.verbatim)}
        sums = sums_to_send(values, site.terms.num_test_examples, site.terms.sums, limits_of(site.policy))
        if not sums:
            raise PolicyRefused("site policy: a leakage test is requested, but this site has too few test records")
        return Report(site.terms.num_test_examples, sums, logged=sums)
