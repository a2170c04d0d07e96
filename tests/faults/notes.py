"""A durable JSON Lines record of what the coordinator has acknowledged to one worker.

The worker's own code does not use it. The harness compares the notes with the journal.
"""

import json
import os
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Literal


@dataclass(frozen=True)
class Note:
    """One answer from the coordinator, or one violation."""

    kind: Literal["task", "committed", "receipt", "breach"]
    client: str
    task: str = ""  # train or evaluate
    round: int = 0
    attempt: int = 0
    lease: int = 0
    digest: str = ""
    number: int = 0  # examples for "receipt", bytes for "committed"
    sentence: str = ""  # the description of a violation

    @property
    def which(self) -> tuple[str, int, int]:
        """The task that it is about."""
        return self.task, self.round, self.attempt


class Notebook:
    """The notes of one worker."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self.notes = list(read_notes(file))

    def write(self, note: Note) -> None:
        """Append a note and sync it to disk."""
        self.notes.append(note)
        descriptor = os.open(self._file, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            os.write(descriptor, json.dumps(asdict(note)).encode() + b"\n")
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def read_notes(file: Path) -> Iterator[Note]:
    """Yield a file's notes in order, or none if it is missing. An incomplete last line is ignored."""
    if file.exists():
        for line in file.read_bytes().split(b"\n")[:-1]:
            yield Note(**json.loads(line))
