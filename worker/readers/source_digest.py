"""The digest of a data source's bytes."""

import hashlib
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
        if is_pattern(path):
            path, files = files_under(path)
        else:
            files = sorted(filter(Path.is_file, path.rglob("*"))) if path.is_dir() else [path]
        for each in files:
            total.update(bytes(each.relative_to(path)))  # in a folder of images, the path holds the label
            with each.open("rb") as file:
                total.update(hashlib.file_digest(file, "sha256").digest())
    except OSError:  # a Hub dataset, or a file whose absence the trainer reports
        return ""
    return total.hexdigest()[:DIGEST_LENGTH]
