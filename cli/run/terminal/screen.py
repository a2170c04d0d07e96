"""A worker's display in a terminal: one progress line, the warnings above it, the result at the end, and a log file.

The log file is bounded in size, and never holds a record's text.
"""

import json
import logging
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from io import TextIOWrapper
from logging.handlers import RotatingFileHandler
from pathlib import Path

import structlog
from rich.console import Console, RenderableType
from rich.constrain import Constrain
from rich.progress import BarColumn, Progress, SpinnerColumn, TextColumn, TimeRemainingColumn
from rich.table import Column
from rich.text import Text

from raflora.cli.run.terminal import progress
from raflora.cli.run.terminal.progress import Event, ProgressLine, is_problem
from raflora.cli.support.formatting import plain, plain_lines
from raflora.cli.support.output import stderr_console
from raflora.cli.watching.evaluation_screen import value_of
from raflora.common.telemetry.metric_names import LOSS, SCORES
from raflora.worker.agent.display import displaying
from raflora.worker.agent.messages import Task
from raflora.worker.agent.personalization.gain import aligned, score_title
from raflora.worker.config import WorkerConfig
from raflora.worker.trainer_protocol import ProgressMade

_BAR_WIDTH = 12
_STEPS_WIDTH = 11
_TIME_WIDTH = 8
_REFRESHES_PER_SECOND = 4
_MAX_LINE_CHARACTERS = 1 << 20  # of the trainer's output; a longer line is shown in pieces
LOG_FILE = "worker.log"
MAX_LOG_BYTES = 4 << 20  # of the file, and of the one before it
_OWN_WORDS = frozenset({"event", "level", "timestamp", "client", "federation", "role", "reason", "task", "how"})


class LogFile(RotatingFileHandler):
    """The file in the state folder, with the lines of the text log."""

    def __init__(self, state_dir: Path, max_bytes: int = MAX_LOG_BYTES) -> None:
        super().__init__(state_dir / LOG_FILE, maxBytes=max_bytes, backupCount=1, encoding="utf-8", delay=True)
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


def wants_screen(config: WorkerConfig) -> bool:
    """Return whether a person watches this worker and has not asked for a log. A custom script has its own output."""
    is_default = config.log_format == "text" and config.log_level == "info" and not config.trainer.script
    return is_default and sys.stderr.isatty() and not stderr_console().is_dumb_terminal and _is_in_foreground()


@contextmanager
def worker_screen(config: WorkerConfig) -> Iterator[None]:
    """Show the worker that runs within the context, and send its log to its state folder, which must be locked."""
    root = logging.getLogger()
    before = root.handlers
    with closing(WorkerScreen(stderr_console(), LogFile(config.state_dir))) as screen, displaying(screen):
        screen.say(f"log         {config.state_dir / LOG_FILE}")
        root.handlers = [screen]
        try:
            with screen.bar:
                yield
        finally:
            root.handlers = before


class _Bar(Progress):
    """A progress line that leaves room for the echo of Ctrl-C. A line that wraps would stay on the screen."""

    def get_renderables(self) -> Iterator[RenderableType]:
        yield Constrain(self.make_tasks_table(self.tasks), stderr_console().width - len("^C "))


class WorkerScreen(logging.Handler):
    """The `Display` for a terminal, and the handler of the worker's log events."""

    def __init__(self, console: Console, file: LogFile) -> None:
        super().__init__()
        self._console = console
        self._file = file
        self._line = ProgressLine()
        self._rest = ""  # of the trainer's output, after its last line break
        self._evaluations: list[Event] = []  # the first and the latest
        title = Column(no_wrap=True, overflow="ellipsis", ratio=1)
        self.bar = _Bar(
            SpinnerColumn(),
            TextColumn("{task.description}", markup=False, table_column=title),
            BarColumn(_BAR_WIDTH),
            TextColumn("{task.fields[steps]}", table_column=Column(width=_STEPS_WIDTH, no_wrap=True)),
            TimeRemainingColumn(compact=True, table_column=Column(width=_TIME_WIDTH, no_wrap=True)),
            console=console,
            transient=True,
            expand=True,
            redirect_stdout=False,
            refresh_per_second=_REFRESHES_PER_SECOND,
        )
        self._task = self.bar.add_task(self._line.title, total=None, steps="")

    def emit(self, record: logging.LogRecord) -> None:
        """Take a log record of this process, from structlog or from a library."""
        try:
            self._take(_event_of(record))
        except Exception:  # like every handler, so that a closed terminal does not fail the code that logs
            self.handleError(record)

    def begin_task(self, task: Task) -> None:
        """Show that a task of the federation has begun."""
        self._show(progress.after_task(task))

    def advance(self, report: ProgressMade) -> None:
        """Show the trainer's progress."""
        self._show(progress.after_report(self._line, report))

    def take_output(self, text: str) -> None:
        """Take the trainer's log events. Its other output, such as a traceback, can quote records and is only shown."""
        *lines, self._rest = (self._rest + text).split("\n")
        if len(self._rest) > _MAX_LINE_CHARACTERS:
            lines.append(self._rest)
            self._rest = ""
        for line in filter(str.strip, lines):
            if (event := _event_in(line)) is None:
                self.say(line)
            else:
                self.handle(logging.makeLogRecord({"msg": event}))

    def conclude(self, table: Sequence[str], sentences: Sequence[str]) -> None:
        """Print the table, or else the site's evaluations, and these sentences below it."""
        table = table or evaluations_table(self._evaluations)
        self.say("\n".join(["", *table, *([""] if table else []), *sentences]))

    def say(self, text: str, style: str = "") -> None:
        """Print text above the progress line."""
        self._console.print(Text(plain_lines(text), style))

    def close(self) -> None:
        """Close the log file."""
        self._file.close()
        super().close()

    def _take(self, event: Event) -> None:
        had_failed = bool(self._file.failure)
        self._file.write(event)
        if self._file.failure and not had_failed:
            self.say(f"! {self._file.failure}", "yellow")
        if event["event"] == "evaluated":
            self._evaluations[1:] = [event]
        self._show(progress.after_event(self._line, event))
        if message := progress.message_of(event):
            self.say(message, "yellow" if progress.is_problem(event) else "")

    def _show(self, line: ProgressLine) -> None:
        before = self._line
        self._line = line
        steps = f"{line.step}/{line.steps}" if line.steps else ""
        if (line.title, line.steps) == (before.title, before.steps) and line.step >= before.step:
            self.bar.update(self._task, completed=line.step, steps=steps)
        else:  # rich can neither forget a task's total nor its speed
            self.bar.remove_task(self._task)
            self._task = self.bar.add_task(
                plain(line.title), total=line.steps or None, completed=line.step, steps=steps
            )


def evaluations_table(evaluations: Sequence[Event]) -> list[str]:
    """Return the site's own evaluations of the global adapter, unless they have no score and no loss."""
    names = [name for name in (*SCORES, LOSS) if any(name in each for each in evaluations)]
    if not names:
        return []
    titles = ("loss" if name == LOSS else score_title(name) for name in names)
    rows = [(f"after round {each['round']}", *(value_of(each, name) for name in names)) for each in evaluations]
    return aligned([("Global adapter on your test records", *titles), *rows])


def _is_in_foreground() -> bool:
    """Workers that a shell runs with `&` would overwrite each other's line."""
    try:
        return os.tcgetpgrp(sys.stderr.fileno()) == os.getpgrp()
    except OSError:  # it is not the controlling terminal, so no shell's jobs share it
        return True


def _event_of(record: logging.LogRecord) -> Event:
    if isinstance(record.msg, dict):
        return structlog.processors.format_exc_info(None, "", dict(record.msg))
    time = datetime.fromtimestamp(record.created, UTC).isoformat().replace("+00:00", "Z")
    event = {"event": record.getMessage(), "level": record.levelname.lower(), "timestamp": time}
    return structlog.processors.format_exc_info(None, "", {**event, "exc_info": record.exc_info})


def _event_in(line: str) -> Event | None:
    try:
        found = json.loads(line)
    except ValueError:
        return None
    return found if isinstance(found, dict) and {"event", "level"} <= found.keys() else None
