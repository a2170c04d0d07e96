"""The number of test records that a site evaluates if all of them would take too long.

It is chosen once, from a timed trial whose results stay at the site, so that all rounds are scored on the same records.
If a coordinator could change one site's sample, the difference of two secure sums would reveal that site's figures.
"""

import asyncio
import json
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import structlog

from raflora.common.system.durable import write_durably
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.agent.tasks.context import TaskContext
from raflora.worker.trainer_protocol import Evaluate

MIN_SAMPLE = 100  # also the size of the trial
_FILE = "evaluation-sample.json"

log = structlog.get_logger()


async def within_time(site: TaskContext, request: Evaluate, trainer: TrainerProcess) -> Evaluate:
    """Return the request with a sample that fits the task's time limit. A site with a privacy budget takes none."""
    num_records = site.terms.num_test_examples
    fewest = max(MIN_SAMPLE, site.policy.min_examples)
    if num_records <= 2 * MIN_SAMPLE or site.policy.privacy is not None:
        return request
    file = site.state_dir / _FILE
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
