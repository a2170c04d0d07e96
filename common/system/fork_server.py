"""A nursery: a loaded process that forks others, so that what takes seconds to import is imported once for all of them.

`serve` is called when everything is imported. It serves for ever, and returns in every child. Whoever wants a child runs
common/system/fork_client.py, whose arguments, pipes, folder and environment the child has; where no nursery answers, that
starts the process as usual. For one user on one machine: the socket lies in a folder that nobody else can enter.
"""

import ctypes
import json
import os
import selectors
import signal
import socket
import sys
import traceback
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raflora.common.settings import read_at_import, replace_environment
from raflora.common.system import fork_client
from raflora.common.system.fork_client import BORN, LENGTH_BYTES, READY, STATUS_BYTES
from raflora.common.system.memory import leave_imports_alone
from raflora.common.system.processes import signal_all

ORDER_SECONDS = 60.0  # for somebody who was told to speak; only a stopped process needs long
_PR_SET_PDEATHSIG = 1
_TO_END = (signal.SIGTERM,)
_LIFELINE = 0  # standard input ends with whoever started the nursery


def through(nursery: Path | None, command: Sequence[str]) -> tuple[str, ...]:
    """The command that does the same in a child of the nursery; the same command if there is none."""
    if nursery is None:
        return tuple(command)
    # Without site-packages the interpreter is there in a hundredth of a second.
    return (sys.executable, "-I", "-S", fork_client.__file__, str(nursery), *command)


def serve(listener: socket.socket, imported_with: Mapping[str, str]) -> None:
    """Forks a child for everybody who asks; returns in each of them, with `sys.argv` as `python -m` would have it.

    `imported_with` is what `read_at_import` gave before the imports; whose environment differs in it gets no child. The
    nursery itself never comes back: it ends, and all its children with it, when its standard input does.
    """
    leave_imports_alone()  # or the children's collectors would copy what they have in common
    if not _is_fit_to_fork():
        sys.exit("a library has started threads while it was imported, which a fork would cut off")
    signal.pthread_sigmask(signal.SIG_BLOCK, _TO_END)  # until now it ends the nursery; from now on the input's end does
    _Nursery(listener, imported_with).serve()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _TO_END)


@dataclass(frozen=True)
class _Child:
    pid: int
    ended: int  # a pidfd
    line: socket.socket  # to the process that it stands for


class _Nursery:
    def __init__(self, listener: socket.socket, imported_with: Mapping[str, str]) -> None:
        self._listener = listener
        self._imported_with = imported_with
        self._children: dict[int, _Child] = {}
        self._selector = selectors.DefaultSelector()
        self._selector.register(listener, selectors.EVENT_READ)
        self._selector.register(_LIFELINE, selectors.EVENT_READ)

    def serve(self) -> None:
        while True:
            for key, _ in self._selector.select():
                if key.fileobj is self._listener:
                    if self._has_forked():
                        return
                elif key.fd == _LIFELINE:
                    if not os.read(_LIFELINE, 1):
                        self._end()
                elif key.data in self._children:
                    child = self._children[key.data]
                    if key.fd == child.ended:
                        self._bury(child)
                    else:
                        self._pass_on(child)

    def _has_forked(self) -> bool:
        """Takes an order; whether this is the child."""
        line, _ = self._listener.accept()
        line.settimeout(ORDER_SECONDS)
        pipes: list[int] = []
        try:
            line.sendall(READY)
            length, pipes, _, _ = socket.recv_fds(line, LENGTH_BYTES, 3)
            order = json.loads(_exactly(line, int.from_bytes(length, "big")))
            theirs, ours = read_at_import(order["environment"]), self._imported_with
            if theirs == ours:
                return self._fork(line, order, pipes)
            others = sorted(name for name in {*theirs, *ours} if theirs.get(name) != ours.get(name))
            print("not forked, libraries were loaded with another", *others, file=sys.stderr, flush=True)
        except (OSError, ValueError):
            pass  # it is gone, perhaps within its order
        finally:
            for pipe in pipes:
                os.close(pipe)
        line.close()
        return False

    def _fork(self, line: socket.socket, order: dict[str, Any], pipes: Sequence[int]) -> bool:
        parent = os.getpid()
        pid = os.fork()
        if pid == 0:
            try:
                self._forget()
                line.close()
                _begin(order, pipes, parent)
            except BaseException:
                traceback.print_exc()
                os._exit(1)  # or there would be two nurseries
            return True
        child = self._children[pid] = _Child(pid, os.pidfd_open(pid), line)
        self._selector.register(child.ended, selectors.EVENT_READ, pid)
        self._selector.register(line, selectors.EVENT_READ, pid)
        with suppress(OSError):  # its end is noticed as that of any other
            line.sendall(BORN)
        return False

    def _pass_on(self, child: _Child) -> None:
        """A signal that the other process got; its end ends the child."""
        try:
            kinds = child.line.recv(1)
        except OSError:
            kinds = b""
        if not kinds:
            self._selector.unregister(child.line)
        _signal(child, signal.Signals(kinds[0]) if kinds else signal.SIGKILL)

    def _bury(self, child: _Child) -> None:
        # What it left behind ends too, as after the kill that follows a trainer's death; before its number is free.
        signal_all(child.pid)
        _, status = os.waitpid(child.pid, 0)
        del self._children[child.pid]
        self._selector.unregister(child.ended)
        os.close(child.ended)
        with suppress(KeyError):
            self._selector.unregister(child.line)
        with suppress(OSError):
            child.line.sendall(os.waitstatus_to_exitcode(status).to_bytes(STATUS_BYTES, "big", signed=True))
        child.line.close()

    def _end(self) -> None:
        for child in tuple(self._children.values()):
            _signal(child, signal.SIGKILL)
            self._bury(child)
        sys.exit()

    def _forget(self) -> None:
        """In a child: what only the nursery needs."""
        self._selector.close()
        self._listener.close()
        for child in self._children.values():
            os.close(child.ended)
            child.line.close()


def _begin(order: dict[str, Any], pipes: Sequence[int], parent: int) -> None:
    """Makes the child what the order says. The order comes from common/system/fork_client.py."""
    os.setsid()
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)
    for target, pipe in enumerate(pipes):
        os.dup2(pipe, target)
    _reopen_streams()
    os.chdir(order["directory"])
    replace_environment(order["environment"])
    command = order["command"]
    sys.argv = command[command.index("-m") + 1 :]


def _reopen_streams() -> None:
    """The nursery's own know whether one can seek in its files, and this is another file."""
    encoding = sys.stdout.encoding
    sys.stdin = open(0, encoding=encoding, closefd=False)  # noqa: SIM115
    sys.stdout = open(1, "w", encoding=encoding, closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", 1, encoding, "backslashreplace", closefd=False)  # noqa: SIM115


def _signal(child: _Child, kind: signal.Signals) -> None:
    """To its whole group. Its number is its own until it is buried."""
    try:
        os.killpg(child.pid, kind)
    except ProcessLookupError:  # it has no group of its own yet, or is gone
        with suppress(ProcessLookupError):
            os.kill(child.pid, kind)


def _is_fit_to_fork() -> bool:
    """Whether this process has one thread. BLAS ends its own before a fork, so one is tried."""
    pid = os.fork()
    if pid == 0:
        os._exit(0)
    os.waitpid(pid, 0)
    return len(os.listdir("/proc/self/task")) == 1


def _exactly(line: socket.socket, length: int) -> bytes:
    parts = bytearray()
    while len(parts) < length:
        part = line.recv(length - len(parts))
        if not part:
            raise ConnectionError("it ended within its order")
        parts += part
    return bytes(parts)
