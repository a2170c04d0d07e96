"""`raflora coordinator`: runs the coordinator of one federation until a signal stops it."""

import asyncio
import os
import shutil
import signal
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NoReturn

import numpy as np
import structlog
from cyclopts import Parameter

from raflora.cli.results.origin import BEST_FOLDER, LATEST_FOLDER, origin_of_published
from raflora.cli.setup.initial_adapter import read_initial_adapter
from raflora.cli.support.roles import settings_of
from raflora.common.errors import ConfigError, DatabaseAway, NotLeader, TooBusy, Unavailable
from raflora.common.lora.adapter import Adapter, Array
from raflora.common.lora.codec import rounded_to
from raflora.common.lora.target_range import in_target_units
from raflora.common.recipe.chat import Role
from raflora.common.reports.calibration import with_temperature
from raflora.common.settings import environment_for_restart, failpoints_plan, read_toml, take_restart_marker
from raflora.common.system.durable import sweep_parts
from raflora.common.system.failpoints import arm_as_planned
from raflora.common.system.memory import freeze_imports, keep_memory_flat
from raflora.common.system.processes import raise_limit
from raflora.common.telemetry.logs import set_up_logs
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.migrate import retired_keys
from raflora.coordinator.server import run_coordinator
from raflora.coordinator.servicers.handshake import sent_by_sites
from raflora.coordinator.stores.backup import JOURNAL_FILE
from raflora.coordinator.stores.database import sqlite_file
from raflora.coordinator.stores.leader_lock import wait_for_server
from raflora.worker.adapter_files.model_record import RECORD_FILE, record_in, write_origin
from raflora.worker.adapter_files.peft_format import WEIGHTS_FILE, write_peft_folder

if TYPE_CHECKING:
    from raflora.coordinator.global_adapter.publishing import PublishedAdapter

log = structlog.get_logger()
_SWITCH_INTERVAL_SECONDS = 5e-4  # how long an aggregating thread holds the GIL while callers wait for responses


async def coordinator(
    *,
    config: Annotated[
        Path | None, Parameter(help="Settings file. `raflora config coordinator` lists the keys.")
    ] = None,
    set_: Annotated[tuple[str, ...], Parameter(name="--set", help="Override a setting: KEY=VALUE. Repeatable.")] = (),
) -> None:
    """Run the coordinator of a federation.

    The coordinator opens rounds, distributes rank slices and aggregates the updates. After a restart, it resumes where
    it stopped.
    """
    arm_as_planned(failpoints_plan())
    settings = settings_of(CoordinatorConfig, config, overrides=set_)
    keep_memory_flat()
    freeze_imports()
    sys.setswitchinterval(_SWITCH_INTERVAL_SECONDS)
    raise_limit()
    set_up_logs(settings.log_format, settings.log_level, role="coordinator", federation=settings.name)
    if config and config.is_file() and (keys := retired_keys(read_toml(config))):  # a pipe cannot be read again
        log.warning("these settings have no effect; delete them", keys=", ".join(keys))
    folder = settings.export_dir
    _check_export_dir(settings)
    is_restarted = take_restart_marker()
    asked = sent_by_sites(settings) if folder else []
    try:
        await run_coordinator(
            settings,
            on_published=partial(_export_latest, folder, asked=asked) if folder else None,
            on_best=partial(_export_best, folder, asked=asked) if folder else None,
            read_adapter=read_initial_adapter,
        )
    except (NotLeader, TooBusy, Unavailable) as error:
        if not (is_restarted or isinstance(error, NotLeader)):  # on the first start, the settings may be wrong
            raise (DatabaseAway(str(error)) if isinstance(error, Unavailable) else error) from None
        for kind in (signal.SIGTERM, signal.SIGINT):
            signal.signal(kind, signal.SIG_DFL)  # the coordinator's own handlers no longer have any effect
        log.warning("beginning anew, to wait for the first place", why=str(error))
        await asyncio.to_thread(wait_for_server, settings.store.journal)
        restart_process()


def _check_export_dir(settings: CoordinatorConfig) -> None:
    """Raise ConfigError if the exports would replace an adapter that is not this federation's."""
    if (top := settings.export_dir) is None:
        return
    journal = sqlite_file(settings.store.journal) if settings.store.journal else settings.state_dir / JOURNAL_FILE
    has_journal = journal is None or journal.exists()  # a standby may start before its database server answers
    for folder in (top, top / BEST_FOLDER, top / LATEST_FOLDER):
        record = record_in(folder)
        has_record = record.federation == settings.name if record else (folder / RECORD_FILE).exists()
        if (folder / WEIGHTS_FILE).exists() and not (has_journal and has_record):
            raise ConfigError(
                f"export_dir: {folder} holds an adapter of another origin; move it, or choose another folder"
            )


def restart_process() -> NoReturn:
    """Re-execute the same command in this process, abandoning the work of all threads."""
    sys.stdout.flush()
    os.execve(sys.executable, sys.orig_argv, environment_for_restart())  # noqa: S606 - our own command line


def _export_latest(top: Path, published: PublishedAdapter, asked: Sequence[str]) -> None:
    if published.is_result:
        _export_result(top, published, asked)
    else:
        _export(top / LATEST_FOLDER, published, asked)


def _export_best(top: Path, published: PublishedAdapter, asked: Sequence[str]) -> None:
    _export(top / BEST_FOLDER, published, asked)
    if published.is_result:
        _export_result(top, published, asked)


def _export_result(top: Path, published: PublishedAdapter, asked: Sequence[str]) -> None:
    """Put the scored adapter where PEFT and every command find it."""
    _export(top, published, asked)
    if published.is_latest and (top / LATEST_FOLDER / RECORD_FILE).exists():
        shutil.rmtree(top / LATEST_FOLDER)


def _export(folder: Path, published: PublishedAdapter, asked: Sequence[str] = ()) -> None:
    """Write an adapter as a standard PEFT folder, replacing the previous one. `raflora export --from` can read it."""
    manifest = published.manifest
    rank = published.adapter.rank
    # The sites train and evaluate with values in the wire dtype, and `raflora export` receives them. The rounding is
    # not negligible for a closed-form head, whose large weights nearly cancel.
    scaling = manifest.scaling(rank)
    dtype = manifest.adapter.wire_dtype

    def as_sliced(values: Array, role: Role) -> Array:
        return rounded_to(values / np.float32(scaling) if role is Role.LORA_B and scaling != 1 else values, dtype)

    tensors = {name: rounded_to(values, dtype) for name, values in published.adapter.tensors.items()}
    adapter = Adapter(published.adapter.modules, tensors)
    adapter = with_temperature(adapter, len(manifest.model.labels), published.temperature)
    sweep_parts(folder)  # left by an export that a crash interrupted
    origin = origin_of_published(published, asked)
    if not (folder / RECORD_FILE).exists():  # after a crash, weights without a record would count as foreign
        write_origin(folder, origin)
    write_peft_folder(
        folder,
        in_target_units(adapter, manifest.model.task, manifest.model.labels),
        scaling=scaling,
        base_model=manifest.model.base_model,
        task=manifest.model.task,
        modules_to_save=manifest.adapter.modules_to_save,
        convert=as_sliced,
    )
    write_origin(folder, origin)
