"""The task kind that evaluates the slice on the test split. Its values are metrics, class counts and sums.

If all records would take too long, a site evaluates a sample. Its size is chosen once, from a timed trial whose results
stay at the site, so that all rounds are scored on the same records. If a coordinator could change one site's sample,
the difference of two secure sums would reveal that site's figures.
"""

import asyncio
import json
import sys
from base64 import b64decode
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import structlog

from raflora.common.reports.counts import CountLimits, CountsStatus, decode_counts
from raflora.common.reports.knowledge import FACT_COUNTS, UNLEARNED_SITES, Knowledge
from raflora.common.reports.quantities import CLASS_COUNTS
from raflora.common.reports.vectors import counts_vector, metric_vectors, summary_vectors
from raflora.common.system.durable import write_durably
from raflora.worker.agent.guard.counts_release import counting_for, release_of, sums_to_send
from raflora.worker.agent.guard.report_offer import limits_of
from raflora.worker.agent.personalization import history
from raflora.worker.agent.privacy.disclosure import reported_evaluation, reported_metrics
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.agent.tasks.context import TaskContext, check_finite
from raflora.worker.agent.tasks.kinds import Report, ReportKind
from raflora.worker.trainer_protocol import CheckFacts, Evaluate, Evaluated

MIN_SAMPLE = 100  # also the size of the trial
_SAMPLE_FILE = "evaluation-sample.json"
_VERSION_FILE = "test-versions.txt"  # the digest of each version, one per line

log = structlog.get_logger()


class SliceEvaluation(ReportKind):
    """The evaluation of a round's adapter."""

    async def compute(self, *, is_summed: bool) -> Report:
        """See ReportKind."""
        return await (self._for_a_sum() if is_summed else self._in_the_clear())

    async def _in_the_clear(self) -> Report:
        terms = self._site.terms
        policy = self._site.policy
        counting = counting_for(terms.class_counts, policy, self._site.task.max_count_bytes)
        evaluated = await self._evaluate(counting)
        own = {} if policy.may_send_own_results is False else evaluated.metrics
        num_examples = self._site.reported_tests(evaluated.num_examples)
        counts = await asyncio.to_thread(release_of, terms.class_counts, counting, evaluated.counts)
        sums = sums_to_send(evaluated.sums, num_examples, terms.sums, limits_of(policy))
        return Report(
            num_examples=num_examples,
            sums=sums,
            logged={**counts.logged, **sums},
            metrics=reported_evaluation(policy, own, evaluated.num_examples),
            class_counts=counts.content,
            counts_status=counts.status,
            test_version=await self._test_version(evaluated),
        )

    async def _for_a_sum(self) -> Report:
        terms = self._site.terms
        policy = self._site.policy
        limits = CountLimits(min_cell_size=policy.min_cell_size)  # the sum hides a small class
        counting = limits if terms.class_counts is CountsStatus.SENT else None
        evaluated = await self._evaluate(counting)
        metrics = reported_evaluation(policy, evaluated.metrics, evaluated.num_examples)
        num_examples = self._site.reported_tests(evaluated.num_examples)
        counts = await asyncio.to_thread(release_of, terms.class_counts, counting, evaluated.counts)
        unlearned = {UNLEARNED_SITES: (float(Knowledge.of(evaluated.sums).lacks_facts),)}
        found = {**evaluated.sums, **unlearned} if self._site.reports_facts else evaluated.sums
        sums = sums_to_send(found, num_examples, terms.sums, limits)
        if not Knowledge.of(sums).num_facts:  # zeros would count as a member, and hide nothing of the other sites
            sums = {name: values for name, values in sums.items() if name != FACT_COUNTS}
        summary = summary_vectors(terms.summary) if terms.summary and terms.summary.num_records else {}
        values = {**metric_vectors(metrics, num_examples, terms.scale), **sums, **summary}
        # Counts that min_cell_size has emptied are offered too, or the coordinator would learn of a small class.
        has_counts = bool(counts.content) or counts.status == CountsStatus.TOO_FEW
        if has_counts:
            own = decode_counts(b64decode(evaluated.counts))
            values[CLASS_COUNTS.name] = await asyncio.to_thread(counts_vector, own, num_examples)
        return Report(
            num_examples=num_examples,
            sums=values,
            logged={**counts.logged, **sums, **summary, "parts": sorted(values)},
            metrics=metrics,
            counts_status=CountsStatus.SUMMED.value if has_counts else counts.status,
            test_version=await self._test_version(evaluated),
        )

    async def _test_version(self, evaluated: Evaluated) -> int:
        """A site that sends no results does not say when its records change either."""
        if not evaluated.counts and not reported_metrics(self._site.policy, evaluated.metrics):
            return 0
        digest = f"{evaluated.test_digest}/{evaluated.num_examples}"
        return await asyncio.to_thread(version_of, self._site.state_dir, digest)

    async def _evaluate(self, counting: CountLimits | None) -> Evaluated:
        """Evaluate the slice, and show the results to this site."""
        site = self._site
        task = site.task
        request = replace(
            await site.fetch_adapter(),
            plan=task.evaluation,
            round=task.round,
            counting=counting,
            wants_sums=bool(site.terms.sums),
            quantities=site.terms.sums,
        )
        async with site.trainer("evaluate", "evaluating") as trainer:
            evaluated = Evaluated(0)
            if not site.reports_only_facts:
                evaluated = await trainer.evaluate(await _within_time(site, request, trainer), site.on_progress)
            if site.reports_facts:
                check = CheckFacts(request, f"The global adapter of round {task.round}")
                facts = await trainer.evaluate(check, site.on_progress)
                evaluated = replace(evaluated, sums={**evaluated.sums, **facts.sums})
        await asyncio.to_thread(history.record_task, site.state_dir, site.as_received(request))
        check_finite(evaluated.metrics)
        site.worker.curve_logger.done(task, evaluated.metrics, {"examples": float(evaluated.num_examples)})
        site.worker.meter.done(task)
        shown: dict[str, object] = {name: round(value, 4) for name, value in evaluated.metrics.items()}
        if known := Knowledge.of(evaluated.sums).in_words("your"):
            shown["adapter"] = known
        log.info("evaluated", round=task.round, **shown)
        return evaluated


def version_of(state_dir: Path, digest: str) -> int:
    """Return the version of the test records with this digest. A new one is stored before it can be sent. Blocking.

    The version counts their changes, which is all that the coordinator learns of them.
    """
    file = state_dir / _VERSION_FILE
    digests = list[bytes]()
    with suppress(FileNotFoundError):
        digests = file.read_bytes().splitlines()
    if digests[-1:] != [digest.encode()]:
        digests.append(digest.encode())
        write_durably(file, b"\n".join(digests), mode=0o600)
    return len(digests) - 1


async def _within_time(site: TaskContext, request: Evaluate, trainer: TrainerProcess) -> Evaluate:
    """Return the request with a sample that fits the task's time limit. A site with a privacy budget takes none."""
    num_records = site.terms.num_test_examples
    fewest = max(MIN_SAMPLE, site.policy.min_examples)
    if num_records <= 2 * MIN_SAMPLE or site.policy.privacy is not None:
        return request
    file = site.state_dir / _SAMPLE_FILE
    key = site.task.manifest_digest
    if not (size := await asyncio.to_thread(_stored_size, file, key)):
        size = await _fitting_size(site, request, trainer) if site.task.time_limit_seconds else sys.maxsize
        await asyncio.to_thread(write_durably, file, json.dumps({key: size}).encode())
    size = max(size, fewest)
    wanted = min(num_records, request.plan.max_examples or num_records)
    if size >= wanted:
        return request
    log.warning("evaluating a sample of the test records", records=size, of=wanted, why="all would take too long")
    return _with_size(request, size)


async def _fitting_size(site: TaskContext, request: Evaluate, trainer: TrainerProcess) -> int:
    began_at = site.worker.clock.now()
    await trainer.evaluate(_with_size(request, MIN_SAMPLE), site.on_progress)
    seconds = max(1e-3, site.worker.clock.now() - began_at)
    return max(MIN_SAMPLE, int(MIN_SAMPLE * site.task.time_limit_seconds / seconds))


def _stored_size(file: Path, key: str) -> int:
    with suppress(OSError, ValueError, KeyError, TypeError):
        return int(json.loads(file.read_bytes())[key])
    return 0


def _with_size(request: Evaluate, size: int) -> Evaluate:
    return replace(request, plan=replace(request.plan, max_examples=size))
