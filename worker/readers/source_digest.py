"""The digest of a data source's bytes."""

import hashlib
from collections.abc import Sequence
from pathlib import Path

from raflora.worker.readers.folders import files_under, is_pattern
from raflora.worker.readers.names import split_sheet

DIGEST_LENGTH = 16


def content_digest(source: str | None) -> str:
    """Return the digest of a file, a folder or a pattern's files, or "" for anything else."""
    if not source:
        return ""
    path, sheet = split_sheet(Path(source).expanduser())
    total = hashlib.sha256(sheet.encode())
    try:
        path, files = _files_of(path)
        for each in files:
            total.update(bytes(each.relative_to(path)))  # in a folder of images, the path holds the label
            with each.open("rb") as file:
                total.update(hashlib.file_digest(file, "sha256").digest())
    except OSError:  # a Hub dataset, or a file whose absence the trainer reports
        return ""
    return total.hexdigest()[:DIGEST_LENGTH]


def files_stamp(source: str) -> str:
    """Return a text that changes whenever `content_digest` may, without reading the files."""
    try:
        _, files = _files_of(split_sheet(Path(source).expanduser())[0])
        stamps = [(each, (stat := each.stat()).st_size, stat.st_mtime_ns, stat.st_ctime_ns) for each in files]
    except OSError:
        return ""
    return hashlib.sha256(ascii([source, stamps]).encode()).hexdigest()[:DIGEST_LENGTH]


def _files_of(path: Path) -> tuple[Path, Sequence[Path]]:
    if is_pattern(path):
        return files_under(path)
    return path, sorted(filter(Path.is_file, path.rglob("*"))) if path.is_dir() else [path]
