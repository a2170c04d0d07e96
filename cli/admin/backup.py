"""`raflora backup` and `raflora restore`: copy a federation's state to and from a folder.

Both commands work directly on the coordinator's files, database and object store, without calling the coordinator.
A backup can be taken while the coordinator is running.
"""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from rich.console import Console
from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TimeRemainingColumn

from raflora.cli.support.formatting import plain
from raflora.cli.support.output import Format, hint
from raflora.cli.support.roles import existing_folder
from raflora.common.errors import ConfigError
from raflora.common.settings import load_settings
from raflora.common.text.formatting import human_bytes
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.server_config import StoreConfig
from raflora.coordinator.stores.backup import JOURNAL_FILE, Backup, BackupSource, back_up
from raflora.coordinator.stores.backup import restore as restore_backup
from raflora.coordinator.stores.database import sqlite_file
from raflora.coordinator.stores.object_store.bucket import Bucket
from raflora.coordinator.stores.object_store.owner import OWNER_FILE, owner_of


def backup(
    state_or_config: Path,
    destination: Path,
    /,
    *,
    without_authority: Annotated[
        bool, Parameter(help="Omit the certificate authority folder, whose key can issue any certificate.")
    ] = False,
    set_: Annotated[tuple[str, ...], Parameter(name="--set", help="Override a setting: KEY=VALUE. Repeatable.")] = (),
    format: Annotated[Format, Parameter(help="Output format.")] = "table",
) -> None:
    """Back up a federation's state to a new folder.

    DESTINATION must not exist. The coordinator can keep running during the backup. STATE_OR_CONFIG is the coordinator's
    state folder or settings file. With the settings file, the certificate authority folder ([server.identity]) is
    included. Protect the backup like the original: it contains the operator's secrets.
    """
    source = _source_of(state_or_config, set_, with_authority=not without_authority)
    with _bar("copying", format) as on_progress:
        made = back_up(source, destination, on_progress)
    _print_result(made, format, f"{plain(str(destination))}: {_summary(made)}")


def restore(
    backup_folder: Path,
    state_dir: Path,
    /,
    *,
    authority: Annotated[
        Path | None, Parameter(help="Also restore the certificate authority to this folder (server.identity.folder).")
    ] = None,
    config: Annotated[
        Path | None,
        Parameter(help="Settings file. If it names a PostgreSQL database, the journal is restored there."),
    ] = None,
    format: Annotated[Format, Parameter(help="Output format.")] = "table",
) -> None:
    """Restore a state folder from a backup.

    Verifies every file of the backup, then creates STATE_DIR. Existing state is never overwritten. Afterwards, start
    the coordinator as usual. Workers resume automatically and are asked again for anything they sent after the backup.
    """
    with _bar("checking", format) as on_progress:
        store = load_settings(CoordinatorConfig, config).store if config is not None else StoreConfig()
        server = store.journal if store.journal and sqlite_file(store.journal) is None else ""
        restored = restore_backup(backup_folder, state_dir, authority, on_progress, journal=server)
    _print_result(restored, format, f"{plain(str(state_dir))}: restored, {_summary(restored)}")
    if store.blobs:
        hint(
            f"if the backed-up coordinator also uses {plain(store.blobs)}, set store.blobs to another prefix, or, if "
            f"it is permanently gone, remove {plain(store.blobs)}/{OWNER_FILE}: two coordinators cannot share a prefix"
        )
    if authority is not None:
        hint(
            "the certificate authority is restored to the time of the backup: repeat all later revocations (`raflora "
            f"site revoke NAME --folder {plain(str(authority))}`) and additions"
        )


def _source_of(path: Path, overrides: tuple[str, ...], *, with_authority: bool) -> BackupSource:
    if path.is_dir():
        if overrides:
            raise ConfigError(f"--set changes settings, but {path} is a folder; pass the settings file instead")
        if not (path / OWNER_FILE).is_file():
            raise ConfigError(f"{path}: not a coordinator's state folder ({OWNER_FILE} is missing)")
        owner = owner_of(path)
        if owner.journal:
            raise ConfigError(f"{path}: its journal is elsewhere ({owner.journal}); pass the settings file instead")
        return BackupSource(owner.federation, path, path / JOURNAL_FILE)
    settings = load_settings(CoordinatorConfig, path, overrides=overrides)
    state_dir = existing_folder("state_dir", settings.state_dir, path)
    journal = settings.store.journal
    bucket = Bucket(settings.store.blobs, logs=False) if settings.store.blobs else None
    if bucket is not None:
        bucket.connect()
    authority = settings.server.identity.folder if settings.server.identity is not None and with_authority else None
    return BackupSource(
        settings.name,
        state_dir,
        (sqlite_file(journal) or journal) if journal else state_dir / JOURNAL_FILE,
        settings.store.keep_rounds,
        None if authority is None else existing_folder("server.identity.folder", authority, path),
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


def _summary(backup: Backup) -> str:
    return (
        f"federation {plain(backup.federation)} after round {backup.round}, {backup.sequence} journal entries, "
        f"{len(backup.files)} files, {human_bytes(backup.size_bytes)}"
    )


def _print_result(backup: Backup, format: Format, sentence: str) -> None:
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
