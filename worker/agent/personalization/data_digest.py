"""Digests of a site's data files, which decide whether stored personalization results still apply."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from raflora.common.settings_paths import is_present
from raflora.common.system.durable import write_durably
from raflora.worker.config import DataConfig
from raflora.worker.readers.source_digest import DIGEST_LENGTH, content_digest, files_stamp

_FILE = "trained-on"  # in the work folder: the digest of the data on which its adapters were trained
_AGAIN_FILE = "again"  # beside it: the settings of an unfinished `raflora personalize --again`
_SETTINGS_FILE = "trained-with"  # beside it: the data settings with which they were trained
_CHANGED_FILE = "changed-after-round"  # beside it: the last round before `--again` found other data
OPT_OUTS = "the list of opt-outs"
# The digests stand for the files, and the other keys only choose test records, change words or save time.
_NOT_COMPARED = {
    *("train", "opt_out", "opt_out_may_match_nobody", "test", "test_split", "holdout"),
    *("groups_are_persons", "batch_by_length", "questions"),
}


@dataclass(frozen=True)
class DataDigests:
    """The digests of the training and the test data. Each is "" unless that data is a local file or folder."""

    train: str = ""
    test: str = ""
    train_stamp: str = field(default="", compare=False)  # as in `files_stamp`


def digests_of(data: DataConfig, *, known: DataDigests | None = None) -> DataDigests:
    """Read the data files and return their digests. Training files that are as in `known` are not read."""
    opt_outs = content_digest(str(data.opt_out or ""))
    stamp = files_stamp(str(Path(data.train).expanduser().absolute())) if data.train else ""
    train = _of_records(known.train) if known and stamp and known.train_stamp == stamp else content_digest(data.train)
    test = content_digest(data.test)
    # A Hub dataset has no digest, but its opt-outs do.
    return DataDigests(
        train.ljust(DIGEST_LENGTH, "-") + opt_outs if opt_outs else train, test and test + opt_outs, stamp
    )


def changed_data(earlier: DataDigests, later: DataDigests) -> list[str]:
    """Return in words which of the files that are trained on are known to differ."""
    changes = {
        "the training data": differs(_of_records(earlier.train), _of_records(later.train)),
        OPT_OUTS: has_other_opt_outs(earlier.train, later.train),
    }
    return [name for name, has_changed in changes.items() if has_changed]


def changed_settings(earlier: DataConfig, later: DataConfig) -> list[str]:
    """Return the keys with other values, among those that decide what is trained."""
    keys = [key for key, value in earlier if key not in _NOT_COMPARED and value != getattr(later, key)]
    if later.holdout_share < earlier.holdout_share and not earlier.test:  # a larger one never applies to a site's model
        keys.append("holdout")
    is_moved = Path(earlier.train).is_absolute() and Path(earlier.train).name == Path(later.train).name
    if earlier.train != later.train and not is_moved and not is_present(later.train):  # another Hub dataset
        keys.append("train")
    return [f"data.{key}" for key in keys]


def has_other_opt_outs(earlier: str, later: str) -> bool:
    """Return whether two digests, of which the later one is known, were taken with different lists of opt-outs."""
    return bool(later) and earlier[DIGEST_LENGTH:] != later[DIGEST_LENGTH:]


def differs(one: str, other: str) -> bool:
    """Return whether both digests are known and unequal."""
    return bool(one and other) and one != other


def discard_stale_runs(work: Path, train_digest: str, data: DataConfig | None = None) -> None:
    """Delete the adapters in the work folder if they were trained on other data or settings, and record these."""
    marker = work / _FILE
    stored = marker.read_text(encoding="ascii", errors="replace") if marker.is_file() else ""
    earlier = None
    with suppress(OSError, ValueError):
        earlier = DataConfig.model_validate_json((work / _SETTINGS_FILE).read_bytes())
    if differs(stored, train_digest) or (earlier and data and changed_settings(earlier, data)):
        _discard_runs(work)
    if data and earlier != data:
        write_durably(work / _SETTINGS_FILE, data.model_dump_json().encode())
    if train_digest not in ("", stored):
        write_durably(marker, train_digest.encode())


@contextmanager
def fresh_runs(work: Path, data: DataConfig) -> Iterator[None]:
    """Delete the adapters in the work folder, unless they are those of an interrupted block with these settings."""
    marker = work / _AGAIN_FILE
    settings = data.model_dump_json().encode()
    if not marker.is_file() or marker.read_bytes() != settings:
        _discard_runs(work)
        write_durably(marker, settings)
    yield
    marker.unlink()


def note_changed_data(work: Path, last_round: int) -> None:
    """Record that the rounds up to this one have trained on other data than the site has now."""
    write_durably(work / _CHANGED_FILE, str(last_round).encode())


def has_changed_after(work: Path, last_round: int) -> bool:
    """Return whether `note_changed_data` applies, because no later round has trained on the new data."""
    marker = work / _CHANGED_FILE
    return marker.is_file() and marker.read_bytes() == str(last_round).encode()


def _discard_runs(work: Path) -> None:
    for folder in filter(Path.is_dir, list(work.iterdir())):
        shutil.rmtree(folder)


def _of_records(digest: str) -> str:
    """Return a digest without that of the opt-outs."""
    return digest[:DIGEST_LENGTH].strip("-")
