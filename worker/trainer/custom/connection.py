"""The script's side of the connection to its agent: it receives requests, sends answers and acknowledges a Stop.

The agent is a separate process: either the script starts it, or it is the worker that started the script. This module
imports neither torch nor grpc.
"""

import queue
import socket
import subprocess
import sys
import threading
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from raflora.common.errors import RafloraError, Unavailable, by_reason
from raflora.common.settings import take_site
from raflora.common.system.environment import current_environment
from raflora.worker.trainer_protocol import (
    MAX_LINE_BYTES,
    Answer,
    End,
    Failed,
    ProgressMade,
    Request,
    Stop,
    request_from_line,
    to_line,
)

_GOODBYE = b"!"  # sent on the lifeline socket: the script is leaving permanently
_AGENT_EXIT_SECONDS = 20.0  # how long to wait for the agent to exit; it first returns its task
_NOTEBOOK = "a notebook"


@dataclass(eq=False)
class PendingRequest:
    """A request from the agent, and whether the agent has stopped waiting for the answer."""

    request: Request
    is_over: bool = False


class Connection:
    """A connection to one agent. The caller uses it from one thread, and a background thread reads requests."""

    is_first = True  # whether this is process 0 of a multi-process script; only that process writes files

    def __init__(
        self, line: socket.socket, lifeline: socket.socket | None = None, agent: subprocess.Popen[bytes] | None = None
    ) -> None:
        self._line = line
        self._lifeline = lifeline
        self._agent = agent
        self._send_lock = threading.Lock()
        self._newest: PendingRequest | None = None
        # The current request and earlier, canceled ones.
        self._orders: queue.Queue[PendingRequest | None] = queue.Queue()
        self._end = End(Unavailable.reason, "this site's agent has exited; see its last log lines for the cause")
        threading.Thread(target=self._read, name="raflora", daemon=True).start()

    def next(self) -> PendingRequest:
        """Block until the next request arrives. Return an End if the agent has exited."""
        while (order := self.next_within(None)) is None:
            pass
        return order

    def next_within(self, seconds: float | None) -> PendingRequest | None:
        """Like `next`, but return None if no request arrives within `seconds`."""
        try:
            while (order := self._orders.get(timeout=seconds)) is not None:
                if not order.is_over:
                    return order
        except queue.Empty:
            return None
        return PendingRequest(self._end, is_over=True)

    def answer(self, order: PendingRequest, answer: Answer) -> bool:
        """Answer a request and return whether the agent was still waiting for the answer."""
        with self._send_lock:
            if order.is_over:
                return False
            order.is_over = True
            return self._send(answer)

    def tell(self, order: PendingRequest, progress: ProgressMade) -> None:
        """Report progress on a request."""
        with self._send_lock:
            if not order.is_over:
                self._send(progress)

    def is_wanted(self, order: PendingRequest) -> bool:
        """Return whether the agent is still waiting for the answer."""
        return not order.is_over

    def close(self, *, for_good: bool) -> None:
        """Disconnect and wait for the agent to return its task. With `for_good=False` the script may be restarted."""
        if self._lifeline is not None:
            with suppress(OSError):
                self._lifeline.sendall(_GOODBYE if for_good else b"")
            self._lifeline.close()
        with suppress(OSError):
            self._line.shutdown(socket.SHUT_RDWR)
        self._line.close()
        if self._agent is not None:
            with suppress(subprocess.TimeoutExpired):
                self._agent.wait(_AGENT_EXIT_SECONDS)

    def _send(self, answer: Answer) -> bool:
        try:
            self._line.sendall(to_line(answer))
        except OSError:  # the agent has exited; the reader thread handles that
            return False
        return True

    def _read(self) -> None:
        with suppress(OSError), self._line.makefile("rb") as lines:
            while line := lines.readline(MAX_LINE_BYTES + 1):
                self._dispatch(request_from_line(line))
        self._cancel_request()
        self._orders.put(None)

    def _dispatch(self, request: Request) -> None:
        if isinstance(request, Stop):
            # Answer immediately, even if the script is busy: its round is over, and the next request may arrive.
            if self._newest is not None:
                self.answer(self._newest, Failed("stopped", "the round is no longer wanted"))
        elif isinstance(request, End):
            self._cancel_request()
            self._end = request
            self._orders.put(None)
        else:
            self._newest = PendingRequest(request)
            self._orders.put(self._newest)

    def _cancel_request(self) -> None:
        with self._send_lock:
            if self._newest is not None:
                self._newest.is_over = True


def connect(settings: str) -> Connection:
    """Connect to the agent that started this script, or start a new agent with these settings."""
    if site := take_site():
        line = socket.socket(socket.AF_UNIX)
        line.connect(site)
        return Connection(line)
    line, agent_end = socket.socketpair()
    lifeline, alive = socket.socketpair()
    arguments = (str(agent_end.fileno()), str(alive.fileno()), _script(), settings)
    with agent_end, alive:
        agent = subprocess.Popen(
            [sys.executable, "-P", "-m", "raflora.agent", *arguments],
            stdin=subprocess.DEVNULL,
            env=current_environment(),
            pass_fds=(agent_end.fileno(), alive.fileno()),
            start_new_session=True,  # Ctrl-C must reach only the script, which then shuts the agent down cleanly
        )
    return Connection(line, lifeline, agent)


def error_of(ending: End) -> RafloraError:
    """Reconstruct the error that stopped the agent."""
    return by_reason(ending.reason)(ending.message)


def _script() -> str:
    """Return the name of the running script, for use in messages."""
    path = getattr(sys.modules.get("__main__"), "__file__", None)
    return str(Path(path)) if path else _NOTEBOOK
