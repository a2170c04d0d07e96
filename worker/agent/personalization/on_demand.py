"""Personalization on request, run in this process or delegated to the worker that holds the state folder."""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any

import structlog

from raflora.common.errors import ConfigError
from raflora.worker.agent.auth.identity import is_held, lock_state_dir
from raflora.worker.agent.gpu_sharing.scheduler import DeviceScheduler
from raflora.worker.agent.personalization import history
from raflora.worker.agent.personalization.context import PersonalizationContext
from raflora.worker.agent.personalization.data_digest import DataDigests, digests_of, has_other_opt_outs
from raflora.worker.agent.personalization.gain import Gain
from raflora.worker.agent.personalization.history import held_out, with_test_of
from raflora.worker.agent.personalization.pipeline import (
    gain_for_data,
    last_gain,
    needs_more_time,
    personalize_adapter,
    stored_gain_key,
)
from raflora.worker.agent.personalization.progress import PersonalizationProgress, read_progress
from raflora.worker.agent.stored_texts import delete_texts_before_opt_outs
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.config import DataConfig, WorkerConfig
from raflora.worker.trainer_protocol import End

_POLL_SECONDS = 0.5

log = structlog.get_logger()


def apply_opt_outs(state_dir: Path, asked: DataConfig) -> None:
    """Apply the list of opt-outs in these settings from now on. Raises ConfigError if a worker runs without it."""
    known = history.read_history(state_dir)
    if known is None or history.with_opt_outs_of(known.settings.data, asked) == known.settings.data:
        return
    if is_held(state_dir):
        raise ConfigError(f"state_dir: {state_dir}: its worker is running without this data.opt_out; restart it")
    history.record_opt_outs(state_dir, known, asked)


async def request_personalization(
    state_dir: Path,
    on_wait: Callable[[], None] = lambda: None,
    on_progress: Callable[[PersonalizationProgress], None] = lambda _: None,
    data: DataConfig | None = None,
    max_seconds: float | None = None,
) -> Gain:
    """Create the personalized adapter in `state_dir/home` and return the site's gain.

    `on_wait` is called if a running worker does the work. `on_progress` receives the progress several times a second.
    `data` is the requester's data settings: if they name other test records than the last result used, the adapters
    are evaluated again. If `data` is None, the last result is accepted regardless of its test records.
    `max_seconds` replaces the worker's `max_personalization_seconds`, unless the worker is running.

    Raises ConfigError if the site has trained no round, and TaskFailed or TrainerDied if training fails.
    """
    if data is not None:
        apply_opt_outs(state_dir, data)
    known = history.read_history(state_dir)
    if known is None or not known.plans:
        raise ConfigError(f"state_dir: {state_dir}: no round has been trained here; try again after the first round")
    gain = last_gain(state_dir, known)
    settings = known.settings
    if max_seconds is not None and not is_held(state_dir):
        settings = settings.model_copy(update={"max_personalization_seconds": max_seconds})
    digests = await asyncio.to_thread(digests_of, with_test_of(settings.data, data))
    has_new_opt_outs = gain is not None and has_other_opt_outs(gain.train_digest, digests.train)
    cached = gain and (gain if data is None else gain_for_data(gain, data, known.spared, digests))
    if cached is not None and not has_new_opt_outs and not needs_more_time(cached, settings):
        return cached
    is_running = is_held(state_dir)
    can_personalize = settings.home != "auto" if is_running else known.federation.starts_script
    if known.is_of_own_code and not can_personalize:
        later = "its worker is still running; try again after it has exited"
        rerun = (
            'to personalize with a custom script, set home = "afterwards" and run the script again while the '
            "coordinator is still running"
        )
        raise ConfigError(f"state_dir: {state_dir}: {later if known.federation.starts_script else rerun}")
    # A stored result for this adapter and these files was rejected above only if their content has changed.
    is_edited = gain is not None and gain.is_of_other_content(digests) and not has_new_opt_outs
    if is_running and data is not None and (is_edited or held_out(data) != held_out(settings.data)):
        raise ConfigError(
            f"state_dir: {state_dir}: its worker is running with different test records than these settings name; try "
            "again after it has exited, or restart it with these settings"
        )
    if is_running and settings.home == "off":
        raise ConfigError(
            f'state_dir: {state_dir}: its worker is running with home = "off"; try again after it has exited'
        )
    if is_running:
        on_wait()
        return await _watched(_by_worker(state_dir), state_dir, on_progress)
    with lock_state_dir(state_dir):
        await asyncio.to_thread(delete_texts_before_opt_outs, state_dir, settings.data)
        gain = await _watched(_in_this_process(state_dir, known, settings, data, digests), state_dir, on_progress)
    return gain if data is None else gain_for_data(gain, data, known.spared, digests) or gain


async def _watched(
    making: Coroutine[Any, Any, Gain], state_dir: Path, on_progress: Callable[[PersonalizationProgress], None]
) -> Gain:
    work = asyncio.create_task(making)
    try:
        while not work.done():
            await asyncio.wait({work}, timeout=_POLL_SECONDS)
            on_progress(read_progress(state_dir))
        return work.result()
    finally:
        work.cancel()
        await asyncio.gather(work, return_exceptions=True)


async def _by_worker(state_dir: Path) -> Gain:
    before = stored_gain_key(state_dir)
    history.ask(state_dir)
    while history.is_asked(state_dir):
        if not is_held(state_dir):
            raise ConfigError(f"state_dir: {state_dir}: its worker has exited; run the same command again to resume")
        await asyncio.sleep(_POLL_SECONDS)
    gain = last_gain(state_dir)
    if gain is None or stored_gain_key(state_dir) == before:  # an unchanged result belongs to an older adapter
        raise ConfigError(
            f"state_dir: {state_dir}: its worker could not personalize (see its log); run the same command to resume"
        )
    return gain


async def _in_this_process(
    state_dir: Path,
    known: history.TrainingHistory,
    settings: WorkerConfig,
    asked: DataConfig | None,
    digests: DataDigests,
) -> Gain:
    config = settings.model_copy(update={"data": with_test_of(settings.data, asked), "state_dir": state_dir})
    load = replace(known.federation.load, config_json=config.model_dump_json(), keeps_holdout=not settings.data.test)
    limit_seconds = config.policy.max_task_seconds
    turns = DeviceScheduler(config)
    trainer = TrainerProcess(limit_seconds, launch=config.launch, script=config.trainer, turns=turns)
    try:
        context = PersonalizationContext(config, trainer, await trainer.load(load), known, digests)
        if context.loaded.opt_outs:
            log.warning(context.loaded.opt_outs)
        gain = await personalize_adapter(context, context.start)
        await trainer.conclude(End(result=context.newest))  # lets a custom script run to completion
        return gain
    finally:
        await trainer.stop()
