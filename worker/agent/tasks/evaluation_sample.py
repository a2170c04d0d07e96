"""The number of test records that a site evaluates if all of them would take too long.

It is chosen once, from a timed trial whose results stay at the site, so that all rounds are scored on the same records.
"""

import asyncio
import json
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
    wanted = min(site.terms.num_test_examples, request.plan.max_examples or site.terms.num_test_examples)
    fewest = max(MIN_SAMPLE, site.policy.min_examples)
    if not site.task.time_limit_seconds or wanted <= 2 * fewest or site.policy.privacy is not None:
        return request
    file = site.state_dir / _FILE
    key = f"{site.task.manifest_digest} {request.plan.method}"
    if not (size := await asyncio.to_thread(_stored_size, file, key)):
        began_at = site.worker.clock.now()
        await trainer.evaluate(_with_size(request, MIN_SAMPLE), site.on_progress)
        seconds = max(1e-3, site.worker.clock.now() - began_at)
        size = max(fewest, int(MIN_SAMPLE * site.task.time_limit_seconds / seconds))
        await asyncio.to_thread(write_durably, file, json.dumps({key: size}).encode())
    size = max(size, fewest)
    if size >= wanted:
        return request
    log.warning("evaluating a sample of the test records", records=size, of=wanted, why="all would take too long")
    return _with_size(request, size)


def _stored_size(file: Path, key: str) -> int:
    with suppress(OSError, ValueError, KeyError, TypeError):
        return int(json.loads(file.read_bytes())[key])
    return 0


def _with_size(request: Evaluate, size: int) -> Evaluate:
    return replace(request, plan=replace(request.plan, max_examples=size))
