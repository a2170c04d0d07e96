"""Backup and restore of a federation's state. A backup can be taken while the coordinator is running.

    BACKUP/journal.sqlite, journal.sqlite-head-NAME   a point-in-time copy of the journal
    BACKUP/blobs/ab/abcd...                           every adapter and update that this copy refers to
    BACKUP/authority/...                              the certificate authority (CA) folder, unless omitted
    BACKUP/backup.json                                a digest of every file; written last to mark the backup complete

Uploads that have not been submitted are not copied, because they were never acknowledged. An existing state folder is
never modified, and every file's digest is verified before the file is used.
"""

import hashlib
import json
import os
import shutil
import sqlite3
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from urllib.parse import quote
from uuid import uuid4

from raflora.common.errors import ConfigError, CorruptStore, TooBusy, Unavailable, UnknownBlob
from raflora.common.system.digests import digest_of_file
from raflora.common.system.durable import named_failures, sync, sync_folder, write_durably
from raflora.common.system.failpoints import reach
from raflora.coordinator.federation.events import LeasesSkipped
from raflora.coordinator.federation.state import State
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.coordinator.stores.database import public_name
from raflora.coordinator.stores.entry import Entry
from raflora.coordinator.stores.event_codec import entry_of
from raflora.coordinator.stores.journal import SqlJournal, head_file
from raflora.coordinator.stores.leader_lock import folder_of
from raflora.coordinator.stores.object_store.bucket import Bucket
from raflora.coordinator.stores.object_store.cached import fetch
from raflora.coordinator.stores.object_store.owner import Owner, claim_state_folder
from raflora.coordinator.stores.replay import Replayed, replay

MANIFEST_FILE = "backup.json"
JOURNAL_FILE = "journal.sqlite"
FORMAT = 1
_AT_ONCE = 1_000  # journal entries per batch
ATTEMPTS = 10  # the running coordinator may sweep a blob before it is copied; each retry copies a newer journal
LOCK_SECONDS = 10.0  # how long to wait for a journal that another process has locked
SKIPPED_LEASES = 1 << 32  # more leases than any federation grants between a backup and its restore

Progress = Callable[[int, int], None]  # bytes done, total bytes


@dataclass(frozen=True)
class BackupSource:
    """The locations of a federation's state."""

    federation: str
    state_dir: Path
    journal: Path | str  # the SQLite file, or the URL of a database server
    keep_rounds: int = 1  # adapters of this many recent rounds are included if they still exist
    authority: Path | None = None
    bucket: Bucket | None = None  # provides the blobs that the state folder lacks


@dataclass(frozen=True)
class Backup:
    """The contents of a backup folder."""

    folder: Path
    federation: str
    round: int  # the latest published round
    sequence: int  # sequence number of the latest journal entry
    files: Mapping[str, tuple[str, int]]  # relative path -> (SHA-256, size in bytes)

    @property
    def has_authority(self) -> bool:
        """Whether the backup includes the CA folder."""
        return any(name.startswith("authority/") for name in self.files)

    @property
    def size_bytes(self) -> int:
        """The total size of all files."""
        return sum(size for _, size in self.files.values())


class _Swept(Exception):
    """A blob was deleted before it could be copied."""


def back_up(source: BackupSource, destination: Path, on_progress: Progress = lambda _, __: None) -> Backup:
    """Take a point-in-time backup without blocking a running coordinator.

    Raises ConfigError if the destination exists or there is no state, CorruptStore if the state is damaged, and TooBusy
    if the destination disk is full or the coordinator deleted needed blobs during every attempt.
    """
    if isinstance(source.journal, Path) and not source.journal.is_file():
        raise ConfigError(f"{source.journal}: there is no journal here, so there is nothing to back up")
    if destination.exists():
        raise ConfigError(f"{destination}: already exists; choose a new folder")
    destination.parent.mkdir(parents=True, exist_ok=True)
    destination.mkdir(mode=0o700)
    try:
        for _ in range(ATTEMPTS):
            try:
                return _copy_state(source, destination, on_progress)
            except _Swept:
                _remove_all_but_blobs(destination)
        hint = "" if source.bucket else "; if store.blobs is set, pass the settings file"
        raise TooBusy(f"{destination}: rounds finished faster than they could be copied; try again{hint}")
    except BaseException:
        shutil.rmtree(destination, ignore_errors=True)  # a partial backup must not be mistaken for a complete one
        raise


def read_backup(folder: Path, on_progress: Progress = lambda _, __: None) -> Backup:
    """Verify every file and return the backup. Raises ConfigError if there is none, CorruptStore if it is damaged."""
    backup = _manifest_of(folder)
    done = 0
    for name, (digest, size_bytes) in backup.files.items():
        file = folder / name
        if not file.is_file() or file.stat().st_size != size_bytes or digest_of_file(file) != digest:
            raise CorruptStore(f"{file}: missing or changed since the backup; use another backup")
        done += size_bytes
        on_progress(done, backup.size_bytes)
    return backup


def restore(
    folder: Path,
    state_dir: Path,
    authority: Path | None = None,
    on_progress: Progress = lambda _, __: None,
    *,
    journal: str = "",
) -> Backup:
    """Create a state folder, and optionally the CA folder, from a backup. Existing data is never overwritten.

    Lease tokens that may have been granted after the backup are skipped, so that a stale lease is never mistaken for a
    current one. The journal is restored into the state folder, or to the database server named by `journal`.
    Raises ConfigError if a target is not empty, and CorruptStore if the backup is incomplete or damaged.
    """
    backup = read_backup(folder, on_progress)
    if authority is not None and not backup.has_authority:
        raise ConfigError(f"{folder}: this backup does not include the certificate authority")
    if authority is not None and _is_restored(backup, authority):
        authority = None  # restored by an earlier attempt that was interrupted before the state, which comes last
    for target in (state_dir, *([authority] if authority else [])):
        if target.exists() and (not target.is_dir() or any(target.iterdir())):
            raise ConfigError(f"{target}: exists and is not empty; a restore never overwrites anything")
    begun = [made := _sibling(state_dir)]
    try:
        _copy_files(backup, "", made, skip="authority/")
        (made / "uploads").mkdir(mode=0o700)
        _skip_leases(backup.federation, made)
        if journal:
            copy_to_server(made / JOURNAL_FILE, backup.federation, journal)
            for file in made.glob(f"{JOURNAL_FILE}*"):
                file.unlink()
        owner = Owner(backup.federation, public_name(journal) if journal else "")
        claim_state_folder(made, owner, FileBlobs(made / "blobs"))
        if authority is not None:
            begun.append(kept := _sibling(authority))
            _copy_files(backup, "authority/", kept)
            _put_in_place(kept, authority)
        _put_in_place(made, state_dir)
    except BaseException:
        for half_made in begun:  # includes any copy of the CA key; a retry recognizes a CA that is already in place
            shutil.rmtree(half_made, ignore_errors=True)
        raise
    return backup


def copy_file(journal: Path, copy: Path, wait_seconds: float) -> None:
    """Copy a consistent snapshot of an SQLite database to a new file. Raises TooBusy, Unavailable or CorruptStore."""
    os.close(os.open(copy, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
    source = f"file:{quote(str(journal.absolute()))}?mode=ro"
    try:
        with (
            closing(sqlite3.connect(source, uri=True, timeout=wait_seconds)) as live,
            closing(sqlite3.connect(copy)) as target,
        ):
            live.backup(target)
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode & 0xFF == sqlite3.SQLITE_FULL:
            raise TooBusy(f"{copy}: the disk is full") from None
        if error.sqlite_errorcode & 0xFF in {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED}:
            raise Unavailable(f"{journal}: another process has locked it for {wait_seconds:g} s") from None
        raise CorruptStore(f"{journal}: {error}") from None
    except sqlite3.DatabaseError as error:
        raise CorruptStore(f"{journal}: {error}") from None


def copy_from_server(url: str, federation: str, copy: Path) -> None:
    """Copy one federation's entries from a server to a new SQLite file. Raises ConfigError or CorruptStore."""
    with closing(SqlJournal(url)) as source, closing(SqlJournal(f"sqlite:///{copy}")) as target:
        snapshot = source.latest_snapshot(federation)
        waiting: list[Entry] = []
        for entry in source.read(federation):
            waiting.append(entry)
            if len(waiting) == _AT_ONCE:
                target.append(federation, waiting)
                waiting.clear()
        target.append(federation, waiting)
        if snapshot is not None:
            target.save_snapshot(federation, *snapshot)


def copy_to_server(journal: Path, federation: str, url: str) -> None:
    """Copy one federation's entries atomically from an SQLite file to a server. An identical copy is left as it is.

    Raises ConfigError if the database holds a different journal of this federation.
    """
    with closing(SqlJournal(f"sqlite:///{journal}")) as source, closing(SqlJournal(url)) as target:
        entries = list(source.read(federation))
        there = list(target.read(federation))
        if there == entries:
            return
        if there:
            raise ConfigError(f"the database already holds a journal of {federation}; a restore never overwrites it")
        target.append(federation, entries)
        if (snapshot := source.latest_snapshot(federation)) is not None:
            target.save_snapshot(federation, *snapshot)


# ---------------------------------------------------------------- backing up


def _copy_state(source: BackupSource, destination: Path, on_progress: Progress) -> Backup:
    state, sequence = _copy_journal(source, destination)
    folder = folder_of(source.journal, source.federation) if isinstance(source.journal, str) else ""
    blobs = FileBlobs(source.state_dir / folder / "blobs")
    required = sorted(state.required_blobs)
    wanted = [*required, *_older_adapters(state, source.keep_rounds, blobs)]
    total = sum(_size_of(blobs, digest, required if source.bucket is None else []) for digest in wanted)
    done = 0
    for digest in wanted:
        target = destination / "blobs" / digest[:2] / digest
        if not target.exists():  # an earlier attempt may have copied it
            _copy_blob(digest, blobs, source.bucket, target)
        if digest_of_file(target) != digest:
            raise CorruptStore(f"blob {digest}: its bytes changed on disk, so it cannot be backed up")
        done += target.stat().st_size
        on_progress(done, total)
    for copied in list((destination / "blobs").glob("*/*")):
        if copied.name not in wanted:  # needed only by an earlier attempt
            copied.unlink()
    if source.authority is not None:
        for file in _files_below(source.authority):
            _copy(source.authority / file, destination / "authority" / file)
    files = {str(file): _described(destination / file) for file in _files_below(destination)}
    _sync_folders(destination)
    backup = Backup(destination, source.federation, state.round, sequence, files)
    reach("backup.finishing")
    write_durably(destination / MANIFEST_FILE, _manifest(backup), mode=0o600)
    sync_folder(destination.parent)
    return backup


def _copy_journal(source: BackupSource, destination: Path) -> tuple[State, int]:
    """Copy the journal, verify every entry, and return the copy's state and last sequence number."""
    copy = destination / JOURNAL_FILE
    where = source.journal
    if isinstance(where, str):
        with named_failures(copy):
            copy_from_server(where, source.federation, copy)
        where = public_name(where)
    else:
        head = head_file(where, source.federation)
        if head.is_file():  # copy the head first: it must never be ahead of the journal
            _copy(head, head_file(copy, source.federation))
        with named_failures(copy):
            copy_file(where, copy, LOCK_SECONDS)
    with closing(SqlJournal(f"sqlite:///{copy}")) as journal:
        state, sequence, _ = _verified_replay(journal, source.federation)
    if not state.manifest_digest:
        raise ConfigError(f"{where}: federation {source.federation!r} is not initialized; nothing to back up")
    _sync_file(copy)
    return state, sequence


def _verified_replay(journal: SqlJournal, federation: str) -> Replayed:
    for _ in journal.read(federation):
        pass  # verify every entry: a replay from a snapshot would skip the older ones
    return replay(federation, journal)


def _older_adapters(state: State, keep_rounds: int, blobs: FileBlobs) -> list[str]:
    here = blobs.digests()
    older = {record.adapter_digest for record in state.history[-keep_rounds:]}
    return sorted((older & here) - state.required_blobs)


def _remove_all_but_blobs(destination: Path) -> None:
    """Clear the destination for another attempt. Blobs are immutable, so those already copied are kept."""
    for path in destination.iterdir():
        if path.name == "authority":
            shutil.rmtree(path)
        elif path.name != "blobs":
            path.unlink()


def _size_of(blobs: FileBlobs, digest: str, required: list[str]) -> int:
    try:
        return blobs.open(digest).stat().st_size
    except UnknownBlob, FileNotFoundError:
        if digest in required:
            raise _Swept from None
        return 0


def _copy_blob(digest: str, blobs: FileBlobs, bucket: Bucket | None, target: Path) -> None:
    try:
        if bucket is None or blobs.is_here(digest):
            _copy(blobs.open(digest), target)
        else:
            target.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            fetch(bucket, digest, target)
    except UnknownBlob:
        raise _Swept from None


def _copy(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    with named_failures(target):
        try:
            opened = source.open("rb")
        except FileNotFoundError:
            raise _Swept from None
        descriptor = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        with opened as reader, os.fdopen(descriptor, "wb") as writer:
            shutil.copyfileobj(reader, writer, 1 << 20)
            writer.flush()
            sync(writer.fileno(), target)
    reach("backup.copied")


def _files_below(folder: Path) -> Iterator[PurePosixPath]:
    for file in sorted(folder.rglob("*")):
        if file.is_file() and not file.is_symlink():
            yield PurePosixPath(file.relative_to(folder).as_posix())


def _described(file: Path) -> tuple[str, int]:
    return digest_of_file(file), file.stat().st_size


def _sync_file(file: Path) -> None:
    with file.open("rb") as opened:
        sync(opened.fileno(), file)


def _sync_folders(root: Path) -> None:
    for folder, _, _ in os.walk(root, topdown=False):
        sync_folder(Path(folder))


# ---------------------------------------------------------------- the manifest


def _manifest(backup: Backup) -> bytes:
    fields = {
        "format": FORMAT,
        "federation": backup.federation,
        "round": backup.round,
        "sequence": backup.sequence,
        "files": {name: list(described) for name, described in sorted(backup.files.items())},
    }
    return json.dumps({**fields, "checksum": _checksum(fields)}, indent=1).encode()


def _manifest_of(folder: Path) -> Backup:
    file = folder / MANIFEST_FILE
    if not file.is_file():
        raise ConfigError(f"{folder}: not a complete backup ({MANIFEST_FILE}, which is written last, is missing)")
    try:
        fields = json.loads(file.read_bytes())
        checksum = fields.pop("checksum")
        if fields["format"] != FORMAT:
            raise ConfigError(f"{file}: format {fields['format']}, but this raflora reads {FORMAT}")
        files = {str(name): (str(digest), int(size)) for name, (digest, size) in fields["files"].items()}
        backup = Backup(folder, str(fields["federation"]), int(fields["round"]), int(fields["sequence"]), files)
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise CorruptStore(f"{file}: corrupt: {error!r}; use another backup") from None
    if checksum != _checksum(fields) or any(not _is_inside(name) for name in files):
        raise CorruptStore(f"{file}: corrupt (checksum mismatch); use another backup")
    return backup


def _is_inside(name: str) -> bool:
    path = PurePosixPath(name)
    return not path.is_absolute() and ".." not in path.parts


def _checksum(fields: Mapping[str, object]) -> str:
    return hashlib.sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()


# ---------------------------------------------------------------- restoring


def _sibling(target: Path) -> Path:
    """Create a temporary folder on the target's file system, so that it can be renamed into place."""
    target.parent.mkdir(parents=True, exist_ok=True)
    made = target.absolute().with_name(f"{target.name}.restoring-{os.getpid()}")
    made.mkdir(mode=0o700)
    return made


def _is_restored(backup: Backup, authority: Path) -> bool:
    """Return whether the folder contains exactly the backup's CA files."""
    held = {f"authority/{file}": _described(authority / file) for file in _files_below(authority)}
    return held == {name: described for name, described in backup.files.items() if name.startswith("authority/")}


def _copy_files(backup: Backup, below: str, target: Path, skip: str = "\0") -> None:
    for name in backup.files:
        if name.startswith(below) and not name.startswith(skip):
            _copy(backup.folder / name, target / name.removeprefix(below))


def _skip_leases(federation: str, state_dir: Path) -> None:
    """Verify the restored journal and its blobs, then append a LeasesSkipped event. Raises CorruptStore."""
    journal = SqlJournal(f"sqlite:///{state_dir / JOURNAL_FILE}")
    try:
        state, sequence, at = _verified_replay(journal, federation)
        blobs = FileBlobs(state_dir / "blobs")
        for digest in state.required_blobs:
            blobs.verify(digest)
        skipped = LeasesSkipped(state.last_lease_token + SKIPPED_LEASES, uuid4().hex)
        journal.append(federation, [entry_of(skipped, sequence + 1, at)])
    except UnknownBlob as error:
        raise CorruptStore(f"the backup lacks a blob that its journal needs: {error}") from None
    finally:
        journal.close()


def _put_in_place(made: Path, target: Path) -> None:
    _sync_folders(made)
    with named_failures(target):
        os.replace(made, target)  # the target is missing or an empty folder
    reach("backup.restored")
    sync_folder(target.absolute().parent)
