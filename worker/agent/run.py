"""Startup and graceful shutdown of one worker. This module never imports torch."""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import structlog

from raflora.common.errors import RafloraError, Revoked
from raflora.common.system.background import first_to_end
from raflora.common.system.processes import on_sigterm
from raflora.common.telemetry.logs import set_up_logs
from raflora.common.telemetry.metrics import exposed
from raflora.common.version import software_version
from raflora.worker.agent.auth.certificates import identity_in
from raflora.worker.agent.auth.identity import enrol_key_of, lock_state_dir
from raflora.worker.agent.context import WorkerContext
from raflora.worker.agent.enrollment import Admission, Maintainer, admit, maintainer_of
from raflora.worker.agent.gpu_sharing.scheduler import DeviceScheduler
from raflora.worker.agent.guard import policy, validation
from raflora.worker.agent.guard.policy_file import with_policy_file
from raflora.worker.agent.loop import Agent
from raflora.worker.agent.profiling.data_defaults import has_choices_to_make, with_data_defaults
from raflora.worker.agent.profiling.measurement import check_fit
from raflora.worker.agent.stored_texts import delete_texts_before_opt_outs
from raflora.worker.agent.supervision.process import DEFAULT_COMMAND
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.agent.telemetry.metrics import WorkerMetrics
from raflora.worker.agent.telemetry.tracking import CurveLogger, trackers_of
from raflora.worker.agent.transport.client import CoordinatorClient, Credentials
from raflora.worker.agent.transport.retry import Clock, Retrier
from raflora.worker.config import WorkerConfig, client_id_of
from raflora.worker.distributed.accelerate_file import apply_launch_options
from raflora.worker.site_state.chosen_settings import with_choices

TrainerOf = Callable[[WorkerConfig], TrainerProcess]  # called once the effective site policy is known

log = structlog.get_logger()


async def run_worker(config: WorkerConfig, output: AbstractContextManager[None] = nullcontext()) -> None:
    """Run a worker until the federation finishes or SIGTERM arrives. It enters `output` once it has its state folder.

    Raises the fatal errors of raflora.common.errors, which the command line maps to exit codes.
    """
    set_up_logs_of(config)
    with lock_state_dir(config.state_dir), output:
        await work(config, is_from_file=True)


def set_up_logs_of(config: WorkerConfig) -> None:
    """Configure logging. A worker with a certificate learns its name on enrollment, so earlier lines have none."""
    has_name = config.coordinator.tls is not None or config.coordinator.insecure or not _uses_enrollment(config)
    named = {"client": client_id_of(config.name)} if has_name else {}
    set_up_logs(config.log_format, config.log_level, **named)


async def work(
    config: WorkerConfig,
    trainer_command: Sequence[str] = DEFAULT_COMMAND,
    clock: Clock = Clock(),
    *,
    trainer_of: TrainerOf | None = None,
    is_from_file: bool = False,
) -> None:
    """Run a worker in a state folder that is already locked, optionally with another trainer or clock.

    With `is_from_file`, it first chooses the data settings that joining would have written.
    """
    config, _ = apply_launch_options(with_policy_file(with_choices(config)))
    check_fit(config)
    await asyncio.to_thread(delete_texts_before_opt_outs, config.state_dir, config.data)  # needs no coordinator
    retrier = Retrier(config.state_dir, clock)
    where = config.coordinator
    make = trainer_of or partial(_trainer_of, trainer_command)

    async def work_as(admission: Admission) -> None:
        settled = with_choices(config)  # an earlier admission may have made them
        if is_from_file and has_choices_to_make(config):
            settled = await _unless_terminated(_with_defaults(admission, config, retrier))
        await _work_as(admission, settled, make(settled), clock)

    try:
        admission = await _unless_terminated(admit(config, retrier, clock))
        try:
            await work_as(admission)
        except Revoked as error:
            if admission.identity is None or not (where.join_token or where.join_token_file):
                raise
            log.warning(f"{error}; coming in again with the join token")
            admission = await _unless_terminated(admit(config, retrier, clock, anew=True))
            await work_as(admission)
    except _Terminated:
        log.info("terminated")


def _uses_enrollment(config: WorkerConfig) -> bool:
    where = config.coordinator
    return bool(where.join_token or where.join_token_file) or identity_in(config.state_dir).is_complete


class _Terminated(Exception):
    """SIGTERM arrived before joining, when there is no federation to leave yet."""


async def _unless_terminated[Result](step: Coroutine[Any, Any, Result]) -> Result:
    """Await a step before joining. Raises _Terminated on SIGTERM."""
    task = asyncio.create_task(step)
    try:
        with on_sigterm(task.cancel):
            await asyncio.wait({task})
        if task.cancelled():
            raise _Terminated
        return task.result()
    finally:
        task.cancel()


async def _with_defaults(admission: Admission, config: WorkerConfig, retrier: Retrier) -> WorkerConfig:
    credentials = Credentials(admission.client_id, enrol_key_of(config.state_dir), software_version())
    client = CoordinatorClient(admission.where, credentials)
    try:
        handshake = await retrier.run(client.handshake)
    finally:
        await client.close()
    try:
        validation.check_handshake(handshake)
        policy.check_handshake(config.policy, handshake)
    except RafloraError:  # the agent records and reports the refusal
        return config
    return await with_data_defaults(config, handshake)


def _trainer_of(command: Sequence[str], config: WorkerConfig) -> TrainerProcess:
    return TrainerProcess(
        config.policy.max_task_seconds, command, config.launch, config.trainer, DeviceScheduler(config)
    )


async def _work_as(admission: Admission, config: WorkerConfig, trainer: TrainerProcess, clock: Clock) -> None:
    structlog.contextvars.bind_contextvars(client=admission.client_id)
    trackers = trackers_of(config, admission.client_id)
    credentials = Credentials(admission.client_id, enrol_key_of(config.state_dir), software_version())
    client = CoordinatorClient(admission.where, credentials)
    retrier = Retrier(config.state_dir, clock)
    meter = WorkerMetrics(tells_loss=config.policy.may_send_metrics)
    agent = Agent(WorkerContext(config, client, trainer, retrier, clock, CurveLogger(trackers), meter))
    try:
        with exposed(config.metrics, lambda: [*meter.read(), *trainer.turns.read()]):
            await _until_terminated(agent, trainer, maintainer_of(admission, client, retrier, clock))
    finally:
        await trainer.stop()
        await client.close()
        await asyncio.to_thread(trackers.close)


async def _until_terminated(agent: Agent, trainer: TrainerProcess, maintain: Maintainer | None) -> None:
    """Run the agent, and notify the coordinator if SIGTERM or a cancellation stops it.

    The agent also stops if `maintain` finds that no valid certificate is left.
    """
    working = asyncio.create_task(first_to_end(agent.run(), maintain()) if maintain else agent.run())

    def terminate() -> None:
        trainer.kill()  # no more training follows, so there is no need to wait for the current step
        working.cancel()

    try:
        with on_sigterm(terminate):
            await asyncio.wait({working})
            if not working.cancelled():
                return working.result()
            log.info("terminated")
            await agent.leave()
    except asyncio.CancelledError:
        terminate()
        await asyncio.gather(working, return_exceptions=True)
        await agent.leave()
        raise
