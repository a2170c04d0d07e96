"""A site's messages to the coordinator that hold no values of a task. The egress log gets each of them first."""

from collections.abc import Mapping
from dataclasses import asdict

from raflora.common.reports.retention import Retention
from raflora.worker.agent.context import WorkerContext, record_egress
from raflora.worker.agent.messages import JoinDetails, JoinResult, Task
from raflora.worker.site_state.egress import EgressEntry

LEAVE_SECONDS = 5.0


async def send_join(context: WorkerContext, details: JoinDetails, entry: EgressEntry) -> JoinResult:
    """Join the federation. `entry` describes the details."""
    await record_egress(context, entry)
    return await context.retrier.run(lambda: context.client.join(details))


async def send_failure(context: WorkerContext, task: Task, reason: str, message: str, *, is_upload: bool) -> None:
    """Report that a task has failed."""
    entry = EgressEntry("failure", task.round, task.attempt, lora_rank=task.lora_rank, words=f"{reason}: {message}")
    await record_egress(context, entry)
    await context.retrier.run(lambda: context.client.fail_task(task.lease_token, reason, message, is_upload=is_upload))


async def send_gain(context: WorkerContext, shares: Mapping[str, float], kept: str, metric: str) -> None:
    """Report the gain over local-only training. Tries once, as the coordinator may be gone."""
    await record_egress(context, EgressEntry("gain", metrics=shares, words=metric, report={"kept": kept}))
    await context.client.report_gain(shares, kept, metric)


async def send_retention(context: WorkerContext, round_number: int, retention: Retention) -> None:
    """Report what the global adapter keeps. Tries once, like `send_gain`."""
    await record_egress(context, EgressEntry("retention", round_number, report=asdict(retention)))
    await context.client.report_retention(round_number, retention)


async def send_clearance(context: WorkerContext, round_number: int, clearance: str) -> None:
    """Report the site's word on the global adapter. Tries once, like `send_gain`."""
    await record_egress(context, EgressEntry("clearance", round_number, words=clearance))
    await context.client.report_clearance(round_number, clearance)


async def send_leave(context: WorkerContext, reason: str = "") -> None:
    """Report that this worker is leaving. Without a reason, the notice holds nothing about the site."""
    if reason:
        await record_egress(context, EgressEntry("failure", words=reason))
    await context.client.leave(LEAVE_SECONDS, reason)
