"""`raflora backup` and `raflora restore`: a federation's state as a folder, made beside a running coordinator.

Neither asks the coordinator: they work on its files, its database and its object store.
"""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from rich.console import Console
from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TimeRemainingColumn

from raflora.cli.admin.authority import hint
from raflora.cli.support.formatting import plain
from raflora.cli.support.output import Format
from raflora.cli.support.roles import folder_there
from raflora.common.errors import ConfigError
from raflora.common.settings import load_settings
from raflora.common.text.formatting import human_bytes
from raflora.coordinator.config import CoordinatorConfig, StoreConfig
from raflora.coordinator.stores.backup import JOURNAL_FILE, Backup, Source, back_up
from raflora.coordinator.stores.backup import restore as restore_backup
from raflora.coordinator.stores.bucket import Bucket
from raflora.coordinator.stores.database import sqlite_file
from raflora.coordinator.stores.owner import OWNER_FILE, owner_of


def backup(
    state_or_config: Path,
    destination: Path,
    /,
    *,
    without_authority: Annotated[
        bool, Parameter(help="Leave the folder of [server.identity] out; its key can issue every certificate.")
    ] = False,
    set_: Annotated[tuple[str, ...], Parameter(name="--set", help="KEY=VALUE overrides one key; repeatable.")] = (),
    format: Annotated[Format, Parameter(help="table or json.")] = "table",
) -> None:
    """Copies a federation's state into DESTINATION, which must not exist; the coordinator may go on meanwhile.

    STATE_OR_CONFIG is the coordinator's state folder or its settings file. With the settings file the authority's
    folder comes along. Keep the copy as safe as the original: it holds what only the operator may know.
    """
    source = _source_of(state_or_config, set_, with_authority=not without_authority)
    with _bar("copying", format) as on_progress:
        made = back_up(source, destination, on_progress)
    _tell(made, format, f"{plain(str(destination))}: {_sentence(made)}")


def restore(
    backup_folder: Path,
    state_dir: Path,
    /,
    *,
    authority: Annotated[
        Path | None, Parameter(help="Also restore the authority's folder, to here (see server.identity.folder).")
    ] = None,
    config: Annotated[
        Path | None,
        Parameter(help="The settings file: the journal goes into the PostgreSQL that it names."),
    ] = None,
    format: Annotated[Format, Parameter(help="table or json.")] = "table",
) -> None:
    """Makes the state folder STATE_DIR from a backup, after checking every byte of it; never over an existing one.

    Then start the coordinator on it as ever. Workers go on by themselves: what they sent after the backup was made,
    they are asked for again.
    """
    with _bar("checking", format) as on_progress:
        store = load_settings(CoordinatorConfig, config).store if config is not None else StoreConfig()
        server = store.journal if store.journal and sqlite_file(store.journal) is None else ""
        restored = restore_backup(backup_folder, state_dir, authority, on_progress, journal=server)
    _tell(restored, format, f"{plain(str(state_dir))}: restored, {_sentence(restored)}")
    if store.blobs:
        hint(
            f"if {plain(store.blobs)} is the prefix of the coordinator that was backed up, give store.blobs another, "
            f"or remove {plain(store.blobs)}/{OWNER_FILE} if that one is gone for good: the two cannot share it"
        )
    if authority is not None:
        hint(
            "the authority is as it was then: revoke again what was revoked after the backup (`raflora site revoke "
            f"NAME --folder {plain(str(authority))}`), and add again what was added"
        )


def _source_of(path: Path, overrides: tuple[str, ...], *, with_authority: bool) -> Source:
    if path.is_dir():
        if overrides:
            raise ConfigError(f"--set changes settings, but {path} is a folder; name the settings file instead")
        if not (path / OWNER_FILE).is_file():
            raise ConfigError(f"{path}: no coordinator's state folder ({OWNER_FILE} is not there)")
        owner = owner_of(path)
        if owner.journal:
            raise ConfigError(f"{path}: its journal is elsewhere ({owner.journal}); name the settings file instead")
        return Source(owner.federation, path, path / JOURNAL_FILE)
    settings = load_settings(CoordinatorConfig, path, overrides=overrides)
    state_dir = folder_there("state_dir", settings.state_dir, path)
    journal = settings.store.journal
    bucket = Bucket(settings.store.blobs, logs=False) if settings.store.blobs else None
    if bucket is not None:
        bucket.connect()
    authority = settings.server.identity.folder if settings.server.identity is not None and with_authority else None
    return Source(
        settings.name,
        state_dir,
        (sqlite_file(journal) or journal) if journal else state_dir / JOURNAL_FILE,
        settings.store.keep_rounds,
        None if authority is None else folder_there("server.identity.folder", authority, path),
        bucket,
    )


@contextmanager
def _bar(what: str, format: Format) -> Iterator[Callable[[int, int], None]]:
    console = Console(stderr=True)
    columns = (TextColumn(what), BarColumn(), DownloadColumn(), TimeRemainingColumn())
    with Progress(
        *columns, console=console, transient=True, disable=format == "json" or not console.is_terminal
    ) as bar:
        task = bar.add_task(what, total=None)
        yield lambda done, total: bar.update(task, completed=done, total=total)


def _sentence(backup: Backup) -> str:
    return (
        f"federation {plain(backup.federation)} after round {backup.round}, {backup.sequence} journal entries, "
        f"{len(backup.files)} files, {human_bytes(backup.size_bytes)}"
    )


def _tell(backup: Backup, format: Format, sentence: str) -> None:
    if format == "table":
        print(sentence)
        return
    fields = {
        "folder": str(backup.folder),
        "federation": backup.federation,
        "round": backup.round,
        "sequence": backup.sequence,
        "files": len(backup.files),
        "size_bytes": backup.size_bytes,
        "has_authority": backup.has_authority,
    }
    print(json.dumps(fields, indent=2))
