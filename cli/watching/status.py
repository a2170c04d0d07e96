"""`raflora status`: show the state of the federation, once or continuously."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Annotated

import grpc.aio
from cyclopts import Parameter
from rich.console import Console
from rich.live import Live
from rich.text import Text

from raflora.cli.support.connection import Connection
from raflora.cli.support.formatting import human_seconds
from raflora.cli.support.output import Format, hint, print_json, print_screen, stdout_console
from raflora.cli.watching.evaluation_screen import best_line, evaluation_lines
from raflora.cli.watching.screens import round_line, state_line, status_screen, summary_table, warning_line
from raflora.cli.watching.summary import with_identity
from raflora.cli.watching.training_screen import change_line, verdict_line
from raflora.common.errors import Unavailable
from raflora.common.transport.connection import fetch_status, messages_of, reach
from raflora.v1 import status_pb2, status_pb2_grpc

WATCH_SILENCE_SECONDS = 30.0  # the coordinator sends a message at least every 10 seconds
FIRST_RETRY_SECONDS = 0.5
LONGEST_RETRY_SECONDS = 15.0


async def status(
    *,
    watch: Annotated[bool, Parameter(help="Follow the status until the federation finishes.")] = False,
    more: Annotated[bool, Parameter(help="Show all figures on how good the adapter is. Not with --watch.")] = False,
    format: Format = "table",
    connection: Connection = Connection(),
) -> None:
    """Show the status of a federation.

    Opens with how good the adapter is, what protects the data and what to do next. The open round, the metrics by class
    and the energy per rank partition follow. The shorter display of --watch reconnects if the coordinator restarts.
    """
    if watch:
        await watch_status(connection, _view_for(format, stdout_console()))
        return
    found = await fetch_status(connection)
    if format == "json":
        print_json(found)
    else:
        print_screen(status_screen(with_identity(found, connection.identity), shows_more=more))


class View:
    """An output for the status updates of --watch."""

    def show(self, status: status_pb2.FederationStatus) -> None:
        """Show the latest status."""

    def lost(self, sentence: str) -> None:
        """Report a lost connection. The last status remains displayed."""

    def close(self) -> None:
        """Finish the output. A view that only prints has nothing to do."""


async def watch_status(connection: Connection, view: View) -> None:
    """Show every status change until the federation is finished.

    Raises Unavailable if the first connection fails. After a successful connection, it retries indefinitely.
    """
    retry_seconds = FIRST_RETRY_SECONDS
    was_reached = False
    try:
        while True:
            try:
                async with reach(connection) as channel, aclosing(_changes(channel, connection)) as changes:
                    async for message in changes:
                        view.show(message.status)
                        retry_seconds = FIRST_RETRY_SECONDS
                        was_reached = True
                        if message.status.phase == status_pb2.PHASE_FINISHED:
                            return
                why = f"coordinator {connection.address} ended the stream"
            except Unavailable as error:
                if not was_reached:
                    raise
                why = str(error)
            view.lost(f"{why}; reconnecting in {human_seconds(retry_seconds)}")
            await asyncio.sleep(retry_seconds)
            retry_seconds = min(2 * retry_seconds, LONGEST_RETRY_SECONDS)
    finally:
        view.close()


class LiveView(View):
    """A terminal view that is redrawn after each change."""

    def __init__(self, console: Console) -> None:
        self._live = Live(console=console, auto_refresh=False)
        self._last = status_pb2.FederationStatus()
        self._live.start()

    def show(self, status: status_pb2.FederationStatus) -> None:
        """Redraw the screen."""
        self._last = status
        self._live.update(status_screen(status, is_brief=True), refresh=True)

    def lost(self, sentence: str) -> None:
        """Keep the last status on screen, with a notice that explains why it is stale."""
        self._live.update(status_screen(self._last, notice=sentence, is_brief=True), refresh=True)

    def close(self) -> None:
        """Stop updating and leave the last status on screen."""
        self._live.stop()


class LineView(View):
    """A view for logs and pipes that prints one line per significant change. Elapsed time is not a change."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._last = status_pb2.FederationStatus()

    def show(self, status: status_pb2.FederationStatus) -> None:
        """Print the latest finished round, its evaluation and the current state, if they have changed."""
        self._show_evaluation(status)
        if status.last_round.round != self._last.last_round.round or _state_key(status) != _state_key(self._last):
            if status.last_round.round != self._last.last_round.round:
                self._print(round_line(status.last_round, status.num_rounds))
            self._print(state_line(status))
            for warning in status.warnings:
                if warning not in self._last.warnings:
                    self._print(warning_line(status, warning))
        for change in status.changes:
            if change not in self._last.changes:
                self._print(change_line(change))
        has_ended = status.phase == status_pb2.PHASE_FINISHED
        if status.verdict.next_step and _verdict_key(status) != _verdict_key(self._last):
            self._print(verdict_line(status.verdict, with_next_step=not has_ended))
        if has_ended:
            self._console.print(summary_table(status))
        self._last = status

    def _show_evaluation(self, status: status_pb2.FederationStatus) -> None:
        """Print a round again, with its scores, once the evaluation that follows its publication has finished."""
        now = status.last_round
        before = self._last.last_round
        if now.round == before.round and len(now.evaluations) and not len(before.evaluations):
            for line in (round_line(now, status.num_rounds), *evaluation_lines(now, is_one_model=status.whole_adapter)):
                self._print(line)
            if status.HasField("best"):
                self._print(best_line(status))

    def lost(self, sentence: str) -> None:
        """Print the connection error, once per attempt."""
        self._print(sentence)

    def _print(self, line: Text | str) -> None:
        self._console.print(line, soft_wrap=True)
        self._console.file.flush()


class JsonView(View):
    """A view that prints each status as one line of JSON. All other output goes to standard error."""

    def show(self, status: status_pb2.FederationStatus) -> None:
        """Print the status as JSON."""
        print_json(status, indent=None)

    def lost(self, sentence: str) -> None:
        """Print the connection error to standard error."""
        hint(sentence)


def _view_for(format: Format, console: Console) -> View:
    if format == "json":
        return JsonView()
    return LiveView(console) if console.is_terminal else LineView(console)


def _changes(channel: grpc.aio.Channel, connection: Connection) -> AsyncGenerator[status_pb2.WatchStatusResponse]:
    call = status_pb2_grpc.StatusServiceStub(channel).WatchStatus(status_pb2.WatchStatusRequest())
    return messages_of(call, connection, silence_seconds=WATCH_SILENCE_SECONDS)


def _verdict_key(status: status_pb2.FederationStatus) -> tuple[str, bool]:
    return status.verdict.trend, status.phase == status_pb2.PHASE_FINISHED


def _state_key(status: status_pb2.FederationStatus) -> tuple[object, ...]:
    done = sum(a.state == status_pb2.ASSIGNMENT_STATE_DONE for a in status.assignments)
    late = [a.client_id for a in status.assignments if a.late]
    return (status.phase, status.paused, status.round, done, late, status.clients_connected, list(status.warnings))
