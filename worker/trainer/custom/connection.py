"""A script's end of the line to its agent: orders come in, answers go out, and a Stop is answered at once.

The agent is a process of its own: the script starts it, or a worker that started the script is it. Nothing here imports
torch or grpc.
"""

import queue
import socket
import subprocess
import sys
import threading
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from raflora.common.errors import RafloraError, Unavailable, by_reason
from raflora.common.settings import take_site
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

_GOODBYE = b"!"  # on the lifeline: the script leaves for good
_AGENT_ENDS_SECONDS = 20.0  # it gives a task back first
_NOTEBOOK = "a notebook"


@dataclass(eq=False)
class Order:
    """What the agent asked, and whether it still waits for the answer."""

    request: Request
    is_over: bool = False


class Orders(Protocol):
    """Where a site's orders come from, and where their answers go."""

    is_first: bool  # of the processes that train together; it alone writes files

    def next(self) -> Order:
        """The next order, whenever it comes; an End if nobody is there any more."""

    def answer(self, order: Order, answer: Answer) -> bool:
        """Whether somebody still waited for it."""

    def tell(self, order: Order, progress: ProgressMade) -> None:
        """How far the work on an order is."""

    def is_wanted(self, order: Order) -> bool:
        """Whether somebody still waits for the answer."""

    def close(self, *, for_good: bool) -> None:
        """Leaves."""


class Connection:
    """One agent, spoken to from one thread; another one reads."""

    is_first = True

    def __init__(
        self, line: socket.socket, lifeline: socket.socket | None = None, agent: "subprocess.Popen[bytes] | None" = None
    ) -> None:
        self._line = line
        self._lifeline = lifeline
        self._agent = agent
        self._speaking = threading.Lock()
        self._newest: Order | None = None
        self._orders: queue.Queue[Order | None] = queue.Queue()  # one, and those that were dropped before
        self._said_end = End(Unavailable.reason, "the agent of this site has ended; its last lines say why")
        threading.Thread(target=self._read, name="raflora", daemon=True).start()

    def next(self) -> Order:
        """The next order, whenever it comes; an End if nobody is there any more."""
        while (order := self.next_within(None)) is None:
            pass
        return order

    def next_within(self, seconds: float | None) -> Order | None:
        """The same, or None if nothing comes for so long."""
        try:
            while (order := self._orders.get(timeout=seconds)) is not None:
                if not order.is_over:
                    return order
        except queue.Empty:
            return None
        return Order(self._said_end, is_over=True)

    def answer(self, order: Order, answer: Answer) -> bool:
        """Whether the agent still waited for it."""
        with self._speaking:
            if order.is_over:
                return False
            order.is_over = True
            return self._say(answer)

    def tell(self, order: Order, progress: ProgressMade) -> None:
        """How far the work on an order is."""
        with self._speaking:
            if not order.is_over:
                self._say(progress)

    def is_wanted(self, order: Order) -> bool:
        """Whether the agent still waits for the answer."""
        return not order.is_over

    def close(self, *, for_good: bool) -> None:
        """Leaves; returns when the agent has given back what it had. Not for good: this script may be started again."""
        if self._lifeline is not None:
            with suppress(OSError):
                self._lifeline.sendall(_GOODBYE if for_good else b"")
            self._lifeline.close()
        with suppress(OSError):
            self._line.shutdown(socket.SHUT_RDWR)
        self._line.close()
        if self._agent is not None:
            with suppress(subprocess.TimeoutExpired):
                self._agent.wait(_AGENT_ENDS_SECONDS)

    def _say(self, answer: Answer) -> bool:
        try:
            self._line.sendall(to_line(answer))
        except OSError:  # it is gone, as the reading thread notices
            return False
        return True

    def _read(self) -> None:
        with suppress(OSError), self._line.makefile("rb") as lines:
            while line := lines.readline(MAX_LINE_BYTES + 1):
                self._take(request_from_line(line))
        self._nobody_waits()
        self._orders.put(None)

    def _take(self, request: Request) -> None:
        if isinstance(request, Stop):
            # At once, whatever the script does just now: its round is over, and the next order may come.
            if self._newest is not None:
                self.answer(self._newest, Failed("stopped", "the round is no longer wanted"))
        elif isinstance(request, End):
            self._nobody_waits()
            self._said_end = request
            self._orders.put(None)
        else:
            self._newest = Order(request)
            self._orders.put(self._newest)

    def _nobody_waits(self) -> None:
        with self._speaking:
            if self._newest is not None:
                self._newest.is_over = True


def connect(settings: str) -> Connection:
    """The agent that started this script, or one that is started here with these settings."""
    if site := take_site():
        line = socket.socket(socket.AF_UNIX)
        line.connect(site)
        return Connection(line)
    line, of_agent = socket.socketpair()
    lifeline, alive = socket.socketpair()
    told = (str(of_agent.fileno()), str(alive.fileno()), _script(), settings)
    with of_agent, alive:
        agent = subprocess.Popen(
            [sys.executable, "-P", "-m", "raflora.agent", *told],
            stdin=subprocess.DEVNULL,
            pass_fds=(of_agent.fileno(), alive.fileno()),
            start_new_session=True,  # Ctrl-C is the script's, which then leaves in order
        )
    return Connection(line, lifeline, agent)


def error_of(ending: End) -> RafloraError:
    """What ended the agent, as the error that it was."""
    kind = by_reason(ending.reason)
    return kind(ending.message)


def _script() -> str:
    """What runs here, for messages."""
    path = getattr(sys.modules.get("__main__"), "__file__", None)
    return str(Path(path)) if path else _NOTEBOOK
