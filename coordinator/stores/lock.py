"""An exclusive lock on a state folder, which the kernel releases when the coordinator's process exits.

The lock works across machines if the file system supports that, as NFS 4 does. It does not elect the leader (see
`leader_lock.py`). It only shows whether a coordinator may still be writing to the folder (see `term_folders.py`).
"""

import fcntl
import os
from pathlib import Path
from typing import Self

from raflora.common.errors import StateInUse
from raflora.common.system.failpoints import reach
from raflora.common.system.private_folder import make_private_folder

LOCK_FILE = "coordinator.lock"


class StateLock:
    """A held lock. Keep it until the last write is done, then call `release` or exit the process."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def release(self) -> None:
        """Release the lock. Calling this again has no effect."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


def lock_state_folder(folder: Path) -> StateLock:
    """Create the folder if needed and lock it. Raises StateInUse immediately if another coordinator holds the lock.

    Start helper processes with spawn: a forked child would inherit the lock and could outlive its parent.
    """
    make_private_folder(folder)  # the journal holds enrollment keys
    reach("folder.made")
    descriptor = os.open(folder / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        holder = os.pread(descriptor, 32, 0).decode(errors="replace").strip() or "unknown"
        os.close(descriptor)
        raise StateInUse(
            f"{folder}: another coordinator (process {holder}) holds this state folder; "
            f"stop it, or give this one a state_dir of its own"
        ) from None
    reach("lock.taken")
    os.ftruncate(descriptor, 0)
    os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
    reach("lock.written")
    return StateLock(descriptor)
