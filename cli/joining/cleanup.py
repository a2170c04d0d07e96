"""Deletion of a temporary copy of the records, even if the command that made it is killed.

A process outside the terminal's session runs this file as a script, so it imports only the standard library.
"""

import fcntl
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path


@contextmanager
def deleted_afterwards(folder: Path, *, lock: Path, environment: Mapping[str, str]) -> Iterator[None]:
    """Delete the folder when the context or this process ends. A trainer holds `lock` while it writes there."""
    command = [sys.executable, "-I", "-S", __file__, str(folder), str(lock)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, env=environment, start_new_session=True) as watcher:
        try:
            yield
        finally:
            shutil.rmtree(folder, ignore_errors=True)
            watcher.kill()


def _delete_after_parent(folder: Path, lock: Path) -> None:
    sys.stdin.buffer.read()
    with ExitStack() as held:
        with suppress(OSError):
            fcntl.flock(held.enter_context(lock.open("r+b")), fcntl.LOCK_EX)  # the trainer exits with its parent
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    _delete_after_parent(*map(Path, sys.argv[1:]))
