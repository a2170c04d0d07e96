"""The checks that every task passes before anything is downloaded or computed, whatever its kind and its sender."""

import asyncio

from raflora.common.errors import AdapterMismatch
from raflora.common.lora.remainder import RemainderLayout
from raflora.common.modes import Protection, TrainedParts
from raflora.common.reports.quantities import REQUESTED
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.worker.agent.guard import policy, validation
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.messages import TaskKind
from raflora.worker.agent.supervision.process import TaskFailed
from raflora.worker.agent.tasks.clipped_sum import sum_request_of
from raflora.worker.agent.tasks.context import TaskContext

NOTHING_TO_EVALUATE = "no_test_data"  # failure reason of a site that cannot evaluate; a retry would not help


async def check_policy(site: TaskContext, protection: Protection) -> None:
    """Raise PolicyRefused unless this site may release the task's values with this protection.

    Raises InvalidRequest for a malformed task, and TaskFailed if the site cannot evaluate.
    """
    task = site.task
    terms = site.terms
    await _check_egress_limits(site)
    validation.check_task(task)
    _check_offered(site)
    policy.check_task(
        site.policy,
        task,
        max_rank=terms.max_rank,
        num_examples=terms.num_examples,
        num_test_examples=terms.num_examples if site.reports_only_facts else terms.num_test_examples,
        evaluates_only=site.worker.config.evaluator,
        core_rank=terms.global_rank if terms.trained_parts is TrainedParts.CORE else 0,
        protection=protection,
    )
    if protection is Protection.PRIVATE:
        policy.check_summed(task, terms.min_organisations, sum_request_of(task).query)
    elif protection is Protection.SECURE and task.kind is TaskKind.EVALUATE:
        policy.check_summed(task, terms.min_organisations, "results")
    else:
        policy.check_masked_task(
            task,
            terms.min_organisations,
            site.num_reported_examples,
            has_cursor=site.has_cursor,
        )


def check_transfers(site: TaskContext, upload_bytes: int) -> None:
    """Raise AdapterMismatch if the task's adapter is not this federation's, or PolicyRefused if a file is too large."""
    task = site.task
    terms = site.terms
    slice_bytes = site.slice_layout.size_bytes
    if task.manifest_digest != terms.manifest_digest:
        raise AdapterMismatch(
            f"round {task.round}: the task is for manifest {task.manifest_digest[:12]}, but this worker joined "
            f"{terms.manifest_digest[:12]}"
        )
    if task.adapter.size_bytes != slice_bytes:
        raise AdapterMismatch(
            f"round {task.round}: the slice has {task.adapter.size_bytes} bytes, but rank {task.lora_rank} in "
            f"{terms.wire_dtype} is exactly {slice_bytes}"
        )
    policy.check_size(site.policy, task, max(slice_bytes + _remainder_bytes(site), _replica_bytes(site), upload_bytes))


async def _check_egress_limits(site: TaskContext) -> None:
    """Raise PolicyRefused if the site has sent as many results as it allows. A secure sum in progress may finish."""
    is_begun = site.task.masked is not None and site.task.masked.step is not MaskedStep.WORK
    if policy.has_budget(site.policy) and not is_begun:
        spent = await asyncio.to_thread(site.worker.egress_count.spent, site.worker.clock.wall_time())
        policy.check_budget(site.policy, site.task, spent)


def _check_offered(site: TaskContext) -> None:
    """Raise PolicyRefused or TaskFailed if the task asks for values that the site did not offer when it joined."""
    task = site.task
    terms = site.terms
    if task.kind is TaskKind.STATISTICS and terms.statistics_layer is None:
        raise PolicyRefused("site policy: statistics are requested, but this site does not send any")
    if task.kind is not TaskKind.EVALUATE:
        return
    if (quantity := REQUESTED.get(task.evaluation.method)) and quantity.name not in terms.sums:
        raise PolicyRefused(f"site policy: a {quantity.title} test is requested, but this site does not send one")
    if site.worker.config.trainer.script and not terms.num_test_examples:
        raise TaskFailed(NOTHING_TO_EVALUATE, "this site's custom training script does not evaluate")


def _replica_bytes(site: TaskContext) -> int:
    """Return the size of the task's replica, if any. Raises AdapterMismatch if this federation cannot have one."""
    task = site.task
    terms = site.terms
    if task.transfer is None:
        return 0
    if task.lora_rank > terms.global_rank or terms.trains_core:
        raise AdapterMismatch(f"round {task.round}: the task has a replica, which this federation's terms rule out")
    return site.replicas.layout.size_bytes


def _remainder_bytes(site: TaskContext) -> int:
    """Return the size of the task's remainder. Raises AdapterMismatch if it does not match this federation."""
    task = site.task
    global_rank = site.terms.global_rank
    if task.remainder is None:
        return 0
    found = task.remainder.size_bytes
    expected = 0
    if task.lora_rank < global_rank:
        expected = RemainderLayout(site.terms.spec, task.lora_rank, global_rank).with_size(found).size_bytes
    if found != expected:
        raise AdapterMismatch(
            f"round {task.round}: the remainder has {found} bytes, but the part above rank {task.lora_rank} of "
            f"{global_rank} is exactly {expected}"
        )
    return found
