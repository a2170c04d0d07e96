"""Detection of file changes from metadata, without reading the file."""

from pathlib import Path

FileStamp = tuple[int, int, int]
NO_FILE: FileStamp = (0, 0, 0)


def file_stamp_of(path: Path | None) -> FileStamp:
    """Return a stamp that changes when the file is rewritten, or NO_FILE if `stat` fails."""
    try:
        found = path.stat() if path else None
    except OSError:
        return NO_FILE
    # A file that replaces another one differs at least in its inode.
    return (found.st_mtime_ns, found.st_size, found.st_ino) if found else NO_FILE
