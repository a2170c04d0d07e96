"""The copies of a site's texts in its state folder and beside its data, which must not outlast a person's opt-out."""

import json
import shutil
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import structlog

from raflora.common.errors import ConfigError
from raflora.common.system.durable import write_durably
from raflora.common.system.file_stamp import FileStamp, file_stamp_of
from raflora.worker.config import DataConfig
from raflora.worker.deidentification.private_folder import (
    SITE_PAGE_FILE,
    forget_opt_outs,
    private_folders_in,
    texts_in_folder,
)
from raflora.worker.readers.reading import file_of
from raflora.worker.site_state.split_rule import PENDING_FOLDER, PREPARED_FOLDER
from raflora.worker.trainer_protocol import FACTS_FILE, REPLAY_FILE

PAGE_FILE = "comparison.html"
MEASUREMENTS_FILE = "leakage.json"  # deleted as soon as it is read
EXPOSED_FILE = "exposed-records.json"  # quotes the passages that a leakage test has found
RECITATION_FILE = "recitation.json"  # deleted as soon as it is read
RECITED_FILE = "recited-identifiers.json"  # with the questions and the answers
_PRIVATE_FOLDERS_FILE = "private-folders.json"  # those of `raflora deidentify` beside any data that this site has had
_REPORTS = (PAGE_FILE, MEASUREMENTS_FILE, EXPOSED_FILE, RECITATION_FILE, RECITED_FILE, SITE_PAGE_FILE, FACTS_FILE)
_COPIES = (PREPARED_FOLDER, PENDING_FOLDER, *_REPORTS, REPLAY_FILE)

log = structlog.get_logger()


def opt_out_stamp(data: DataConfig) -> FileStamp:
    """Return a stamp that changes with the list of opt-outs."""
    return file_stamp_of(_opt_out_file(data))


def delete_texts(state_dir: Path, data: DataConfig | None = None) -> list[Path]:
    """Delete all copies, and return those that existed. Raises ConfigError if one stays."""
    return [*_deleted(_copies_in(state_dir)), *delete_originals(_private_folders(state_dir, data))]


def delete_originals(folders: Iterable[Path]) -> list[Path]:
    """Delete the texts in private folders of `raflora deidentify`, and return them. Raises ConfigError if one stays."""
    return _deleted(file for folder in folders for file in texts_in_folder(folder))


def delete_texts_before_opt_outs(state_dir: Path, data: DataConfig) -> None:
    """Delete the copies that are older than the list of opt-outs, and the listed persons' original identifiers.

    Raises ConfigError if one stays.
    """
    folders = _private_folders(state_dir, data)
    listed = _opt_out_file(data)
    if listed is None or not listed.exists():  # loading the data reports a missing list
        return
    changed_at = listed.stat().st_ctime_ns  # a list that was copied into place can have an earlier mtime
    if deleted := _deleted(path for path in _copies_in(state_dir) if _written_at(path) < changed_at):
        log.info("the opt-outs have changed, so copies of the texts were deleted", names=[p.name for p in deleted])
    for folder in folders:
        try:
            deleted = _deleted(forget_opt_outs(folder, data))
        except OSError as error:
            raise ConfigError(f"{folder}: the opt-outs cannot be removed from it: {error.strerror or error}") from None
        if deleted:
            log.info("files that may show a person who opted out were deleted", names=list(map(str, deleted)))


@contextmanager
def deleting_outdated_reports(state_dir: Path, data: DataConfig) -> Iterator[None]:
    """Delete the reports after a block in which the list of opt-outs has changed. Raises ConfigError if one stays.

    Such a report is newer than the list, so `delete_texts_before_opt_outs` would keep it.
    """
    stamp = opt_out_stamp(data)
    try:
        yield
    finally:
        if opt_out_stamp(data) != stamp:
            delete_outdated_reports(state_dir)


def delete_outdated_reports(state_dir: Path) -> None:
    """Delete the reports that quote texts, because of a new opt-out, and say so. Raises ConfigError if one stays."""
    if deleted := _deleted(_copies_in(state_dir, _REPORTS)):
        log.warning(
            "the list of opt-outs changed while reports were written, so they were deleted; to test the adapter with "
            "the new list, run `raflora audit`",
            names=[path.name for path in deleted],
        )


def _opt_out_file(data: DataConfig) -> Path | None:
    return file_of(data.opt_out.expanduser()) if data.opt_out else None


def _private_folders(state_dir: Path, data: DataConfig | None) -> list[Path]:
    """Return the folders beside the data and beside earlier data, and note them for a caller without settings."""
    path = state_dir / _PRIVATE_FOLDERS_FILE
    noted = set[Path]()
    with suppress(FileNotFoundError):
        try:
            noted = set(map(Path, json.loads(path.read_bytes())))
        except ValueError, TypeError:
            raise ConfigError(f"{path} is damaged; delete it, and the .private folders of earlier data") from None
    sources = filter(None, (data.train, data.test)) if data else ()
    folders = noted.union(*map(private_folders_in, sources))
    if folders != noted:
        write_durably(path, json.dumps(sorted(map(str, folders))).encode(), 0o600)
    return sorted(folders)


def _copies_in(state_dir: Path, names: Iterable[str] = _COPIES) -> list[Path]:
    return [path for name in names if (path := state_dir / name).exists()]


def _written_at(path: Path) -> int:
    """Return the time of a folder's oldest file, since its stamp is rewritten later."""
    return min(each.stat().st_mtime_ns for each in (path, *path.glob("*")))


def _deleted(paths: Iterable[Path]) -> list[Path]:
    deleted = list(paths)
    for path in deleted:
        try:
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        except OSError as error:
            raise ConfigError(f"{path} holds texts, but cannot be deleted: {error.strerror or error}") from None
    return deleted
