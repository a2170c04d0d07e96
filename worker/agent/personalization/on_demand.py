"""Personalization on request, run in this process or delegated to the worker that holds the state folder."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any

import structlog

from raflora.common.errors import ConfigError
from raflora.common.settings_paths import is_present
from raflora.common.system.background import in_background
from raflora.worker.agent.auth.identity import is_held, lock_state_dir
from raflora.worker.agent.gpu_sharing.scheduler import DeviceScheduler
from raflora.worker.agent.personalization import history
from raflora.worker.agent.personalization.context import PersonalizationContext
from raflora.worker.agent.personalization.data_digest import (
    OPT_OUTS,
    DataDigests,
    changed_settings,
    digests_of,
    fresh_runs,
    has_other_opt_outs,
    note_changed_data,
)
from raflora.worker.agent.personalization.gain import Gain
from raflora.worker.agent.personalization.history import WORK, absolute_data, held_out, with_test_of
from raflora.worker.agent.personalization.pipeline import (
    gain_for_data,
    lacks_baseline,
    last_gain,
    make_model,
    personalize_adapter,
    stored_gain_key,
)
from raflora.worker.agent.personalization.progress import PersonalizationProgress, read_progress
from raflora.worker.agent.personalization.site_model import (
    GLOBAL_ADAPTER,
    SiteModel,
    changes_since,
    load_as_trained,
    site_model,
)
from raflora.worker.agent.stored_texts import delete_texts_before_opt_outs, deleting_outdated_reports
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.config import DataConfig, WorkerConfig
from raflora.worker.trainer_protocol import End, Evaluate

_POLL_SECONDS = 0.5

log = structlog.get_logger()


def apply_opt_outs(state_dir: Path, asked: DataConfig) -> None:
    """Apply the list of opt-outs in these settings from now on. Raises ConfigError if a worker runs without it."""
    asked = absolute_data(asked)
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
    *,
    current: WorkerConfig | None = None,
) -> Gain:
    """Create the personalized adapter in `state_dir/home` and return the site's gain.

    `on_wait` is called if a running worker does the work. `on_progress` receives the progress several times a second.
    `data` is the requester's data settings: if they name other test records than the last result used, the adapters
    are evaluated on those, and the model stays. If `data` is None, the last result is accepted.
    `max_seconds` replaces the worker's `max_personalization_seconds`, unless the worker is running. The `current`
    settings say where the files are that have moved.

    Raises ConfigError if the site has trained no round, and TaskFailed or TrainerDied if training fails.
    """
    if data is not None:
        data = absolute_data(data)
        apply_opt_outs(state_dir, data)
    if data is None and history.read_history(state_dir) is None and (gain := last_gain(state_dir)):
        return gain
    known = _history_in(state_dir)
    gain = last_gain(state_dir, known)
    model = site_model(state_dir)
    settings = _settings_of(known, model if gain else None, current)
    if max_seconds is not None and not is_held(state_dir):
        settings = settings.model_copy(update={"max_personalization_seconds": max_seconds})
    digests = await asyncio.to_thread(digests_of, with_test_of(settings.data, data))
    changes = await asyncio.to_thread(changes_since, model, settings.data) if model and model.sources else []
    if changes and data and data.test not in (None, settings.data.test):
        raise ConfigError(
            f"data.test: changed since this site's model was made: {', '.join(changes)}; score the model as it is with "
            "`raflora predict`, or add --again to make and compare a new one"
        )
    if data and data.questions not in (None, absolute_data(settings.data).questions):
        raise ConfigError("data.questions: this site's model was made without these questions; add --again to ask them")
    has_new_opt_outs = gain is not None and has_other_opt_outs(gain.train_digest, digests.train)
    cached = gain and (gain if data is None else gain_for_data(gain, data, known.spared, digests))
    is_running = is_held(state_dir)
    is_complete = cached and not lacks_baseline(cached, settings)
    if gain and not has_new_opt_outs and (changes or is_complete):
        return cached or gain
    _check_can_personalize(state_dir, known)
    # A stored result for this adapter and these files was rejected above only if their content has changed.
    is_edited = gain is not None and gain.is_of_other_content(digests) and not has_new_opt_outs
    if is_running and data is not None and (is_edited or held_out(data) != held_out(settings.data)):
        raise ConfigError(
            f"state_dir: {state_dir}: its worker is running with different test records than these settings name; try "
            "again after it has exited, or restart it with these settings"
        )
    if is_running:
        on_wait()
        return await _watched(_by_worker(state_dir), state_dir, on_progress)
    with lock_state_dir(state_dir), deleting_outdated_reports(state_dir, settings.data):
        await asyncio.to_thread(delete_texts_before_opt_outs, state_dir, settings.data)
        asked = settings.model_copy(update={"data": with_test_of(settings.data, data)})
        gain = await _watched(_in_this_process(personalize_adapter, known, asked, digests), state_dir, on_progress)
    return gain if data is None else gain_for_data(gain, data, known.spared, digests) or gain


async def personalize_again(
    state_dir: Path, current: WorkerConfig | None, on_progress: Callable[[PersonalizationProgress], None]
) -> Gain:
    """Make a new model from today's data, with the `current` data settings. Raises like `request_personalization`."""
    if is_held(state_dir):
        raise ConfigError(f"--again: the worker of {state_dir} is running; try again after it has exited")
    if current is not None:
        apply_opt_outs(state_dir, current.data)
    known = _history_in(state_dir)
    _check_can_personalize(state_dir, known)
    settings = _settings_of(known, site_model(state_dir), current)
    if current is None:
        _check_one_source(known, settings)
    else:
        if current.data.holdout_share > settings.data.holdout_share and not current.data.test:
            why = "a larger one would test on records that the global adapter was trained on"
            log.warning("data.holdout stays as it was", holdout=settings.data.holdout, why=why)
        holdout = min(current.data, settings.data, key=lambda data: data.holdout_share).holdout
        split = {"holdout": holdout, "test": current.data.test or settings.data.test}
        data = history.with_opt_outs_of(absolute_data(current.data.model_copy(update=split)), settings.data)
        limit = current.max_personalization_seconds
        settings = settings.model_copy(update={"data": data, "max_personalization_seconds": limit})
    digests = await asyncio.to_thread(digests_of, settings.data)
    with lock_state_dir(state_dir), deleting_outdated_reports(state_dir, settings.data):
        await asyncio.to_thread(delete_texts_before_opt_outs, state_dir, settings.data)
        model = site_model(state_dir)
        if model and set(await asyncio.to_thread(changes_since, model, settings.data)) - {OPT_OUTS, GLOBAL_ADAPTER}:
            await asyncio.to_thread(note_changed_data, state_dir / WORK, known.last_round)
        return await _watched(_in_this_process(_from_the_start, known, settings, digests), state_dir, on_progress)


def _check_one_source(known: history.TrainingHistory, made_with: WorkerConfig) -> None:
    """Raise ConfigError if the model and the worker's last start have other data, of which either may be withdrawn."""
    started_with = known.settings.data
    changes = changed_settings(made_with.data, started_with)
    changes += ["data.train"] if made_with.data.train != started_with.train else []
    if changes:
        raise ConfigError(
            f"--again: the worker was last started with another {', '.join(dict.fromkeys(changes))} than this site's "
            "model was made with, and its settings file is unknown; pass today's with --config"
        )


async def _from_the_start(context: PersonalizationContext, start: Evaluate) -> Gain:
    with fresh_runs(context.work, context.config.data):
        return await make_model(context, start)


def _history_in(state_dir: Path) -> history.TrainingHistory:
    known = history.read_history(state_dir)
    if known is None and site_model(state_dir):
        raise ConfigError(
            f"state_dir: {state_dir}: {history.WORK} is missing or damaged, so no model can be made or compared; "
            "restore it, or start the worker once while the coordinator runs"
        )
    if known is None or not known.all_plans:
        raise ConfigError(
            f"state_dir: {state_dir}: no round has been trained here; try again after the first round, or if the "
            "federation has finished, start the worker once while the coordinator runs"
        )
    return known


def _settings_of(known: history.TrainingHistory, model: SiteModel | None, current: WorkerConfig | None) -> WorkerConfig:
    """Return the worker's settings with the data of this model, and with the current place of any missing file."""
    settings = known.settings
    data = settings.data
    if model and model.sources and (made_with := model.sources.settings_in(settings.state_dir)):
        data = history.with_opt_outs_of(with_test_of(made_with.data, data), data)
    if current is None:
        return settings.model_copy(update={"data": data})
    now = absolute_data(current.data)
    train = now.train if _is_missing(data.train) else data.train
    test = now.test if now.test and _is_missing(data.test or "") else data.test
    base = settings.model  # it has the probe's choices, which the file lacks
    if _is_missing(base.path):
        base = base.model_copy(update={key: getattr(current.model, key) for key in current.model.model_fields_set})
    return settings.model_copy(update={"model": base, "data": data.model_copy(update={"train": train, "test": test})})


def _is_missing(path: str) -> bool:
    return Path(path).is_absolute() and not is_present(path)


def _check_can_personalize(state_dir: Path, known: history.TrainingHistory) -> None:
    is_running = is_held(state_dir)
    can_personalize = known.settings.home != "auto" if is_running else known.federation.starts_script
    if known.is_of_own_code and not can_personalize:
        later = "its worker is still running; try again after it has exited"
        rerun = (
            'to personalize with a custom script, set home = "afterwards" and run the script again while the '
            "coordinator is still running"
        )
        raise ConfigError(f"state_dir: {state_dir}: {later if known.federation.starts_script else rerun}")
    if is_running and known.settings.home == "off":
        raise ConfigError(
            f'state_dir: {state_dir}: its worker is running with home = "off"; try again after it has exited'
        )


async def _watched(
    making: Coroutine[Any, Any, Gain], state_dir: Path, on_progress: Callable[[PersonalizationProgress], None]
) -> Gain:
    async with in_background(making) as work:
        while not work.done():
            await asyncio.wait({work}, timeout=_POLL_SECONDS)
            on_progress(read_progress(state_dir))
        return work.result()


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
    work: Callable[[PersonalizationContext, Evaluate], Awaitable[Gain]],
    known: history.TrainingHistory,
    config: WorkerConfig,
    digests: DataDigests,
) -> Gain:
    load = replace(
        known.federation.load, config_json=config.model_dump_json(), keeps_holdout=not known.settings.data.test
    )
    limit_seconds = config.policy.max_task_seconds
    turns = DeviceScheduler(config)
    trainer = TrainerProcess(limit_seconds, launch=config.launch, script=config.trainer, turns=turns)
    try:
        loaded = await load_as_trained(trainer, load, config)
        context = PersonalizationContext(config, trainer, loaded, known, digests, is_asked=True)
        if context.loaded.opt_outs:
            log.warning(context.loaded.opt_outs)
        gain = await work(context, context.start)
        # This lets a custom script run to completion.
        await trainer.conclude(End(result=context.newest if known.newest else None))
        return gain
    finally:
        await trainer.stop()
