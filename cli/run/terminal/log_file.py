"""The log file of a worker that runs in a terminal. It is bounded in size, and never holds a record's text."""

import logging
import os
from io import TextIOWrapper
from logging.handlers import RotatingFileHandler
from pathlib import Path

import structlog

from raflora.cli.run.terminal.progress import Event, is_problem

FILE_NAME = "worker.log"
MAX_BYTES = 4 << 20  # of the file, and of the one before it
_OWN_WORDS = frozenset({"event", "level", "timestamp", "client", "federation", "role", "reason", "task", "how"})


class LogFile(RotatingFileHandler):
    """The file in the state folder, with the lines of the text log."""

    def __init__(self, state_dir: Path, max_bytes: int = MAX_BYTES) -> None:
        super().__init__(state_dir / FILE_NAME, maxBytes=max_bytes, backupCount=1, encoding="utf-8", delay=True)
        self._renderer = structlog.dev.ConsoleRenderer(colors=False)
        self.failure = ""  # why a line could not be written

    def write(self, event: Event) -> None:
        """Append an event. The texts in a warning's fields can quote a record, so only its numbers are kept."""
        kept = {
            key: value
            for key, value in event.items()
            if not is_problem(event) or key in _OWN_WORDS or isinstance(value, int | float)
        }
        self.handle(logging.makeLogRecord({"msg": self._renderer(None, "", kept)}))

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: ARG002 (logging's interface)
        """Remember the failure, in place of a traceback for every line."""
        self.failure = f"{self.baseFilename} cannot be written"

    def _open(self) -> TextIOWrapper:
        descriptor = os.open(self.baseFilename, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        return open(descriptor, "a", encoding="utf-8", errors="replace")
