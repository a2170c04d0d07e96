"""Worker identity and liveness, kept in three small files in the state folder.

enrol-key   created once; distinguishes two workers with the same name
lock        held while a worker runs, so that two workers never share a folder
alive       touched after every response from the coordinator
"""

import fcntl
import os
import re
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raflora.common.errors import ConfigError
from raflora.common.system.durable import sweep_parts, write_durably
from raflora.common.system.failpoints import reach
from raflora.common.system.private_folder import make_private_folder

_ENROL_KEY = "enrol-key"
_LOCK = "lock"
_ALIVE = "alive"
_KEY_FORM = re.compile(r"[0-9a-f-]{36}")


def enrol_key_of(state_dir: Path) -> str:
    """Return this state folder's enrollment key, creating it durably on first use.

    Raises ConfigError if the file does not contain a valid key.
    """
    path = state_dir / _ENROL_KEY
    if not path.exists():
        write_durably(path, f"{uuid.uuid4()}\n".encode())
        reach("key.made")
    key = path.read_text(encoding="utf-8").strip()
    if not _KEY_FORM.fullmatch(key):
        raise ConfigError(f"{path}: not an enrollment key; delete it to enroll again under another name")
    return key


@contextmanager
def lock_state_dir(state_dir: Path) -> Iterator[None]:
    """Lock the state folder. Raises ConfigError if another worker holds the lock or the folder is unusable."""
    try:
        make_private_folder(state_dir)
        reach("site.made")
        descriptor = os.open(state_dir / _LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise ConfigError(f"state_dir: {state_dir} cannot be used: {error.strerror}") from None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        raise ConfigError(
            f"state_dir: {state_dir} is in use by another worker; each needs a folder of its own"
        ) from None
    try:
        sweep_parts(state_dir)
        yield
    finally:
        os.close(descriptor)


def has_had_worker(state_dir: Path) -> bool:
    """Return whether a worker has ever locked this folder."""
    return (state_dir / _LOCK).exists()


def is_held(state_dir: Path) -> bool:
    """Return whether a worker is running in this state folder."""
    try:
        with (state_dir / _LOCK).open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except FileNotFoundError:
        return False
    return False


def touch_alive(state_dir: Path, now: float) -> None:
    """Record that the coordinator has just responded. `now` is this machine's time in seconds since the epoch."""
    path = state_dir / _ALIVE
    path.touch()
    reach("alive.touched")
    os.utime(path, (now, now))


def is_alive(state_dir: Path, max_age_seconds: float, now: float) -> bool:
    """Return whether the coordinator responded within the last `max_age_seconds`, for health checks."""
    try:
        return now - (state_dir / _ALIVE).stat().st_mtime <= max_age_seconds
    except FileNotFoundError:
        return False
