"""The folder beside a written file that holds the original values, and the site's secret. This module loads no torch.

    clean.jsonl.private/originals    JSON Lines: a header, and then the identifiers of each record of clean.jsonl
    clean.jsonl.private/review.html  the page, which shows some of them
    clean.jsonl.private/predictions  prediction_cache.py; it holds no text
    clean.jsonl.private/kept         the values of --keep and the organization's, one per line as `key_of` gives them
    clean.jsonl.private/opt-outs     the digest of the list of opt-outs that was last applied

No name has a table's ending, so none is ever read as training data.
"""

import json
import secrets
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from pydantic import TypeAdapter

from raflora.common.errors import ConfigError
from raflora.common.system.durable import durable_file, write_durably
from raflora.worker.config import DataConfig
from raflora.worker.data.site.opt_outs import listed_among
from raflora.worker.deidentification.findings import Detector, Kind
from raflora.worker.readers.folders import files_under, is_pattern
from raflora.worker.readers.rows import DataError
from raflora.worker.readers.source_digest import content_digest

ORIGINALS_FILE = "originals"
PAGE_FILE = "review.html"
SITE_PAGE_FILE = "identifiers.html"  # the page of the worker's own replacement, in its state folder
PREDICTIONS_FILE = "predictions"
SECRET_FILE = "raflora-deidentify.secret"  # noqa: S105
_KEPT_FILE = "kept"
_APPLIED_FILE = "opt-outs"
_ENDING = ".private"
_FORMAT = "raflora originals 1"
_SECRET_BYTES = 32


@dataclass(frozen=True)
class Original:
    """One replaced identifier."""

    kind: Kind
    detector: Detector
    place: tuple[str | int, ...]  # the column, and then keys and indices
    original: str
    replacement: str


@dataclass(frozen=True)
class RecordOriginals:
    """The identifiers of one written record."""

    line: int  # in the written file, from 1
    person: str | None  # the ID, as `written_id` gives it
    identifiers: tuple[Original, ...]
    withheld: tuple[tuple[str, str], ...] | None = None  # as in Row; None: all replacements

    def encoded(self) -> bytes:
        """Return the line of the file."""
        return json.dumps(asdict(self)).encode() + b"\n"


_RECORD = TypeAdapter(RecordOriginals)


def private_folder_of(out: Path) -> Path:
    """Return the folder that belongs to a written file."""
    return out.with_name(out.name + _ENDING)


def private_folders_in(source: str) -> list[Path]:
    """Return the folders of the file, or of the files in the folder or pattern, that `data.train` names."""
    path = Path(source).expanduser().absolute()
    with suppress(OSError):
        if path.is_dir():
            return [each for each in path.rglob(f"*{_ENDING}") if texts_in_folder(each)]
        files = files_under(path)[1] if is_pattern(path) else {path, path.resolve()}
        return [each for each in map(private_folder_of, files) if each.is_dir()]
    return []


def texts_in_folder(folder: Path) -> list[Path]:
    """Return the files that hold original values, including those of an interrupted run."""
    return sorted(file for name in (ORIGINALS_FILE, PAGE_FILE) for file in folder.glob(f"{name}*"))


def header_line(group_column: str | None) -> bytes:
    """Return the first line of the originals."""
    return json.dumps({"format": _FORMAT, "group_column": group_column}).encode() + b"\n"


def read_originals(folder: Path) -> Iterator[RecordOriginals]:
    """Yield an entry for each written record. Raises DataError if the file is missing or damaged."""
    path = folder / ORIGINALS_FILE
    try:
        with path.open("rb") as file:
            if json.loads(file.readline())["format"] != _FORMAT:
                raise DataError(f"{path}: was written by a later release; upgrade raFLoRA")
            yield from (_RECORD.validate_python(json.loads(line)) for line in file)
    except OSError, ValueError, LookupError, TypeError:
        raise DataError(f"{path}: is missing or damaged; run `raflora deidentify` again") from None


def write_kept(folder: Path, keys: Sequence[str]) -> None:
    """Store the keys of the values that the site has asked to keep, if there are any."""
    if keys:
        write_durably(folder / _KEPT_FILE, "\n".join(keys).encode(), 0o600)
    else:
        (folder / _KEPT_FILE).unlink(missing_ok=True)


def read_kept(folder: Path) -> list[str]:
    """Return what `write_kept` has stored."""
    with suppress(OSError, ValueError):
        return (folder / _KEPT_FILE).read_bytes().decode().splitlines()
    return []


def forget_opt_outs(folder: Path, data: DataConfig) -> list[Path]:
    """Remove the listed persons' values, and return the files that must be deleted besides. Raises OSError.

    If it is unclear whose values are whose, these are all files with texts.
    """
    originals = folder / ORIGINALS_FILE
    applied = folder / _APPLIED_FILE
    digest = content_digest(str(data.opt_out)).encode()
    if not originals.exists():
        return texts_in_folder(folder)
    is_same_list = applied.exists() and applied.read_bytes() == digest
    if is_same_list and applied.stat().st_mtime_ns > originals.stat().st_mtime_ns:
        return []
    try:
        gone = listed_among(list(dict.fromkeys(one.person for one in read_originals(folder))), data)
        with originals.open("rb") as file:
            has_same_ids = data.group_column is not None and file.readline() == header_line(data.group_column)
    except DataError:
        return texts_in_folder(folder)
    if not has_same_ids:
        return texts_in_folder(folder)
    is_changed = any(one.identifiers and one.person in gone for one in read_originals(folder))
    if is_changed:
        with durable_file(originals, 0o600) as rewritten:
            rewritten.write(header_line(data.group_column))
            for one in read_originals(folder):
                rewritten.write((replace(one, identifiers=(), withheld=None) if one.person in gone else one).encoded())
    with suppress(OSError):  # it only saves time
        applied.write_bytes(digest)
    return [file for file in texts_in_folder(folder) if gone and file != originals]


def read_secret(path: Path) -> bytes:
    """Return the secret in a file. Raises ConfigError if it holds anything else."""
    with suppress(ValueError):
        if len(secret := bytes.fromhex(path.read_text())) == _SECRET_BYTES:
            return secret
    raise ConfigError(f"{path}: is no secret for replacing identifiers, which has 64 hexadecimal digits; restore it")


def create_secret(path: Path) -> None:
    """Write a new secret that only its owner can read."""
    write_durably(path, f"{secrets.token_hex(_SECRET_BYTES)}\n".encode(), 0o600)
