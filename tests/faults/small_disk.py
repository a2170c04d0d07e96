"""A real file system of a few megabytes that a test can fill completely."""

import os
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

MUST_RUN = bool(os.environ.get("RAFLORA_TEST_MUST_MOUNT"))  # set in CI, where mounting is allowed


@asynccontextmanager
async def small_disk(folder: Path, mebibytes: int) -> AsyncIterator[Path]:
    """A file system of this size. Skips the test where nothing may be mounted."""
    folder.mkdir()  # noqa: ASYNC240
    mount = ["mount", "-t", "tmpfs", "-o", f"size={mebibytes}m", "raflora-test", str(folder)]
    mounted = subprocess.run(mount, check=False, capture_output=True)  # noqa: ASYNC221
    if mounted.returncode != 0:
        why = f"no file system can be mounted here: {mounted.stderr.decode().strip()}"
        if MUST_RUN:
            pytest.fail(why)  # a silent skip would leave a row of the fault matrix untested
        pytest.skip(why)
    try:
        yield folder
    finally:
        subprocess.run(["umount", folder], check=True)  # noqa: ASYNC221


def fill(folder: Path) -> Path:
    """Fill the file system to the last byte and return the filler file."""
    filler = folder / "filler"
    with suppress(OSError), filler.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(4096))
    with suppress(OSError), filler.open("ab", buffering=0) as file:
        while True:
            file.write(b"x")
    return filler
