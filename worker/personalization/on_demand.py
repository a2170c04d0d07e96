"""A site's own adapter when somebody asks for it: made here, or by the worker that has the site's state folder."""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any

from raflora.common.errors import ConfigError
from raflora.worker.auth.identity import holding, is_held
from raflora.worker.config import DataConfig
from raflora.worker.gpu_sharing.turn import Turns
from raflora.worker.personalization import history
from raflora.worker.personalization.context import PersonalizationContext
from raflora.worker.personalization.history import held_out, with_test_of
from raflora.worker.personalization.messages import OWN_CODE
from raflora.worker.personalization.pipeline import Gain, last_gain, made_of, make_own, told_with
from raflora.worker.personalization.progress import PersonalizationProgress, standing_in
from raflora.worker.supervision.supervisor import TrainerProcess
from raflora.worker.trainer_protocol import End

_LOOK_SECONDS = 0.5


async def ask_for_own(
    state_dir: Path,
    on_wait: Callable[[], None] = lambda: None,
    on_standing: Callable[[PersonalizationProgress], None] = lambda _: None,
    data: DataConfig | None = None,
) -> Gain:
    """What the site gained, once `state_dir/home` is there. `on_wait`: the worker that runs there makes it.

    `on_standing` hears several times a second how far it is. `data`: the settings of who asks; where they name other
    test records than the last answer is of, there is a new one. None: the last answer will do, whatever it is of.

    Raises ConfigError if no round was trained there, TaskFailed, TrainerDied.
    """
    known = history.recall(state_dir)
    if known is None or not known.plans:
        raise ConfigError(f"state_dir: {state_dir}: knows of no round that was trained here; ask again after one")
    gain, settings = last_gain(state_dir, known), known.settings
    told = gain and (gain if data is None else told_with(gain, data, known.spared))
    if told is not None:
        return told
    is_there = is_held(state_dir)
    can_make_it = settings.home != "auto" if is_there else known.federation.starts_script
    if known.is_of_own_code and not can_make_it:
        later = "its worker is at work; ask again when it has ended"
        raise ConfigError(f"state_dir: {state_dir}: {later if known.federation.starts_script else OWN_CODE}")
    if is_there and data is not None and held_out(data) != held_out(settings.data):
        raise ConfigError(
            f"state_dir: {state_dir}: its worker is at work, with other held-out records than these settings name; ask "
            "again when it has ended, or start it once more with these settings"
        )
    if is_there and settings.home == "off":
        raise ConfigError(
            f'state_dir: {state_dir}: its worker is at work with home = "off"; ask again when it has ended'
        )
    if is_there:
        on_wait()
        return await _watched(_by_worker(state_dir), state_dir, on_standing)
    with holding(state_dir):
        gain = await _watched(_here(state_dir, known, data), state_dir, on_standing)
    return gain if data is None else told_with(gain, data, known.spared) or gain


async def _watched(
    making: Coroutine[Any, Any, Gain], state_dir: Path, on_standing: Callable[[PersonalizationProgress], None]
) -> Gain:
    work = asyncio.create_task(making)
    try:
        while not work.done():
            await asyncio.wait({work}, timeout=_LOOK_SECONDS)
            on_standing(standing_in(state_dir))
        return work.result()
    finally:
        work.cancel()
        await asyncio.gather(work, return_exceptions=True)


async def _by_worker(state_dir: Path) -> Gain:
    before = made_of(state_dir)
    history.ask(state_dir)
    while history.is_asked(state_dir):
        if not is_held(state_dir):
            raise ConfigError(f"state_dir: {state_dir}: its worker has ended meanwhile; the same command goes on")
        await asyncio.sleep(_LOOK_SECONDS)
    gain = last_gain(state_dir)
    if gain is None or made_of(state_dir) == before:  # what was said of an older adapter is no answer
        raise ConfigError(
            f"state_dir: {state_dir}: its worker could not do it, as its log says; the same command goes on"
        )
    return gain


async def _here(state_dir: Path, known: history.Past, asked: DataConfig | None) -> Gain:
    settings = known.settings
    settings = settings.model_copy(update={"data": with_test_of(settings.data, asked)})
    load = replace(known.federation.load, config_json=settings.model_dump_json())
    config = settings.model_copy(update={"state_dir": state_dir})
    limit_seconds, turns = config.policy.max_task_seconds, Turns(config)
    trainer = TrainerProcess(limit_seconds, launch=config.launch, script=config.trainer, turns=turns)
    try:
        bench = PersonalizationContext(config, trainer, await trainer.load(load), known)
        gain = await make_own(bench, bench.newest)
        await trainer.conclude(End(result=bench.newest))  # a script of the site's own goes on to its end
        return gain
    finally:
        await trainer.stop()
