"""Folders that other accounts on the machine cannot enter."""

import stat
from contextlib import suppress
from pathlib import Path


def make_private_folder(folder: Path) -> None:
    """Create a folder for its owner alone, or close one that every account can enter. Raises OSError.

    A folder that only a group shares stays as it is, and so does one like /tmp.
    One with the setgid bit keeps its group.
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    if (mode := folder.stat().st_mode) & 0o007 and not mode & stat.S_ISVTX:
        with suppress(PermissionError):  # a mounted volume may belong to root
            folder.chmod(mode & (0o7770 if mode & stat.S_ISGID else 0o7700))
