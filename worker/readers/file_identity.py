"""Files by identity: a symbolic link, a hard link and their target are one file. All functions may raise OSError."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path

from raflora.common.system.digests import digest_of_file


def identity_of(file: Path) -> object:
    """Return what all paths of a file share. Some network file systems number no files."""
    stat = file.stat()
    return (stat.st_dev, stat.st_ino) if stat.st_ino else file.resolve()


def same_files(files: Sequence[Path], others: Iterable[Path]) -> list[Path]:
    """Return the files that are among the others."""
    known = {identity_of(other) for other in others if other.exists()}
    return [file for file in files if known and identity_of(file) in known]


def copies_of(files: Sequence[Path], others: Iterable[Path]) -> list[Path]:
    """Return the files that have the bytes of one of the others."""
    by_size = defaultdict[int, list[Path]](list)
    for other in filter(Path.is_file, others):
        by_size[other.stat().st_size].append(other)
    suspects = [file for file in files if by_size and file.stat().st_size in by_size]
    known = {digest_of_file(other) for size in {file.stat().st_size for file in suspects} for other in by_size[size]}
    return [file for file in suspects if digest_of_file(file) in known]


def repeated_files(files: Sequence[Path]) -> list[Path]:
    """Return the paths that lead to the same file as an earlier one."""
    first: dict[object, Path] = {}
    return [file for file in files if first.setdefault(identity_of(file), file) != file]
