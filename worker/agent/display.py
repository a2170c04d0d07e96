"""What a worker tells a person at a terminal besides its log events. The command line provides the display."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Protocol

from raflora.worker.agent.messages import Task
from raflora.worker.trainer_protocol import ProgressMade


class Display(Protocol):
    """A view of one worker. While there is one, the trainer logs JSON lines to it."""

    def begin_task(self, task: Task) -> None:
        """Show that a task of the federation has begun."""

    def advance(self, report: ProgressMade) -> None:
        """Show the trainer's progress."""

    def take_output(self, text: str) -> None:
        """Take the next piece of the trainer's standard error, which may end within a line."""

    def conclude(self, table: Sequence[str], sentences: Sequence[str]) -> None:
        """Show the table of the site's models, which may be empty, and these sentences below it."""


_current: ContextVar[Display | None] = ContextVar("display", default=None)


def current_display() -> Display | None:
    """Return the worker's display, or None if it only logs."""
    return _current.get()


@contextmanager
def displaying(display: Display) -> Iterator[None]:
    """Give this display to the worker that runs within the context."""
    token = _current.set(display)
    try:
        yield
    finally:
        _current.reset(token)
