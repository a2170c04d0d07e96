"""Earlier releases as programs: their files from the repository's history, run by the Python of today."""

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from coordinators import to_toml

from raflora.common.settings import TRAINERS_VARIABLE

ROOT = Path(__file__).resolve().parents[1]
OLDEST = "8111cbf4"  # the commit of migrate.OLDEST_WORKER, the only earlier release that tests run
_VERB_SECONDS = 120.0


@dataclass(frozen=True)
class Release:
    """Where its files are, and how it is called there."""

    source: Path
    module: str

    def command(self, *arguments: str) -> list[str]:
        """What runs `raflora ARGUMENTS` of this release."""
        program = f"import sys; from {self.module} import main; sys.exit(main({list(arguments)!r}))"
        return [sys.executable, "-P", "-c", program]

    @property
    def environment(self) -> dict[str, str]:
        """In which its own files are found before today's. Only today's trainers come from the fork server."""
        if self.source == ROOT:
            return dict(os.environ)
        others = {name: text for name, text in os.environ.items() if name != TRAINERS_VARIABLE}
        return {**others, "PYTHONPATH": f"{self.source}:{ROOT / 'tests/startup'}"}

    def run(self, *arguments: str) -> str:
        """What a verb that ends by itself printed; it must succeed."""
        command = self.command(*arguments)
        done = subprocess.run(
            command, env=self.environment, capture_output=True, text=True, timeout=_VERB_SECONDS, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


TODAY = Release(ROOT, "raflora.cli.main")


def release_of(revision: str, folder: Path, version: str) -> Release:
    """The release of that commit. It tells this version."""
    packed = subprocess.run(["git", "archive", revision], cwd=ROOT, capture_output=True, check=False)
    if packed.returncode:
        pytest.skip(f"{revision} is not in this clone")
    folder.mkdir()
    subprocess.run(["tar", "x"], cwd=folder, input=packed.stdout, check=True)
    about = folder / f"raflora-{version}.dist-info"  # or it would find today's
    about.mkdir()
    (about / "METADATA").write_text(f"Metadata-Version: 2.1\nName: raflora\nVersion: {version}\n")
    return Release(folder, "raflora.cli.main" if (folder / "raflora/cli").exists() else "cli.main")


class Program:
    """A coordinator or worker that runs, with its log as it comes."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self._news = asyncio.Condition()
        self.log: list[dict[str, Any]] = []
        self.words: list[str] = []  # what is no log line
        self._reading = asyncio.create_task(self._read())

    async def says(self, event: str) -> dict[str, Any]:
        """The first line of its log about this, as soon as it stands there."""
        async with asyncio.timeout(_VERB_SECONDS), self._news:
            while True:
                for line in self.log:
                    if line.get("event") == event:
                        return line
                assert not self._reading.done(), f"it ended without {event!r}: {self.log[-5:]} {self.words}"
                await self._news.wait()

    async def stop(self) -> int:
        """Its exit status after SIGTERM."""
        if self._process.returncode is None:
            self._process.terminate()
        return await self.ends()

    async def ends(self) -> int:
        """Its exit status."""
        await self._reading
        return await self._process.wait()

    async def _read(self) -> None:
        assert self._process.stdout is not None
        async for line in self._process.stdout:
            async with self._news:
                if line.startswith(b"{"):
                    self.log.append(json.loads(line))
                else:
                    self.words.append(line.decode())
                self._news.notify_all()
        async with self._news:
            self._news.notify_all()


@asynccontextmanager
async def running(release: Release, verb: str, file: Path, settings: Mapping[str, Any]) -> AsyncIterator[Program]:
    """`raflora coordinator` or `raflora worker` of a release with these settings; ended at the end."""
    await asyncio.to_thread(file.write_text, to_toml({**settings, "log_format": "json"}))
    process = await asyncio.create_subprocess_exec(
        *release.command(verb, "--config", str(file)),
        cwd=file.parent,
        env=release.environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        limit=1 << 20,
    )
    program = Program(process)
    try:
        yield program
    finally:
        await program.stop()
