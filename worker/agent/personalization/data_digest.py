"""Digests of a site's data files, which decide whether stored personalization results still apply."""

import shutil
from dataclasses import dataclass
from pathlib import Path

from raflora.common.system.durable import write_durably
from raflora.common.system.file_stamp import FileStamp, file_stamp_of
from raflora.worker.config import DataConfig
from raflora.worker.readers.names import split_sheet
from raflora.worker.readers.source_digest import DIGEST_LENGTH, content_digest

_FILE = "trained-on"  # in the work folder: the digest of the data on which its adapters were trained


@dataclass(frozen=True)
class DataDigests:
    """The digests of the training and the test data. Each is "" unless that data is a local file or folder."""

    train: str = ""
    test: str = ""


def digests_of(data: DataConfig) -> DataDigests:
    """Read the data files and return their digests."""
    opt_outs = content_digest(str(data.opt_out or ""))
    train = content_digest(data.train)
    test = content_digest(data.test)
    # A Hub dataset has no digest, but its opt-outs do.
    return DataDigests(train.ljust(DIGEST_LENGTH, "-") + opt_outs if opt_outs else train, test and test + opt_outs)


def opt_out_stamp(data: DataConfig) -> FileStamp:
    """Return a stamp that changes with the list of opt-outs."""
    return file_stamp_of(data.opt_out and split_sheet(data.opt_out.expanduser())[0])


def has_other_opt_outs(earlier: str, later: str) -> bool:
    """Return whether two digests, of which the later one is known, were taken with different lists of opt-outs."""
    return bool(later) and earlier[DIGEST_LENGTH:] != later[DIGEST_LENGTH:]


def differs(one: str, other: str) -> bool:
    """Return whether both digests are known and unequal."""
    return bool(one and other) and one != other


def discard_stale_runs(work: Path, train_digest: str) -> None:
    """Delete the adapters in the work folder if they were trained on other data, and record this data."""
    marker = work / _FILE
    stored = marker.read_text(encoding="ascii", errors="replace") if marker.is_file() else ""
    if differs(stored, train_digest):
        for folder in filter(Path.is_dir, list(work.iterdir())):
            shutil.rmtree(folder)
    if train_digest not in ("", stored):
        write_durably(marker, train_digest.encode())
