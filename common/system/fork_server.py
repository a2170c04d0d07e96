"""A fork server: a process that performs slow imports once and then forks children on request.

Call `serve` after all imports. It runs forever in the server and returns in each child. To get a child, run
common/system/fork_client.py. The child inherits that client's arguments, pipes, working directory and environment. If
no fork server responds, the client starts the process normally. The server is meant for one user on one machine: its
socket is in a folder that no other user can access.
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
from raflora.common.system.fork_client import FORKED, LENGTH_BYTES, READY, STATUS_BYTES
from raflora.common.system.memory import freeze_imports
from raflora.common.system.processes import open_pidfd, signal_all

REQUEST_SECONDS = 60.0  # timeout for a client to send its request after READY; only a suspended process takes long
_PR_SET_PDEATHSIG = 1
_TO_END = (signal.SIGTERM,)
_LIFELINE = 0  # standard input reaches EOF when the process that started the fork server exits


def via_fork_server(nursery: Path | None, command: Sequence[str]) -> tuple[str, ...]:
    """Wrap a command so that it runs in a child of the fork server, or return it unchanged if there is no server."""
    if nursery is None:
        return tuple(command)
    # Without site-packages, the interpreter starts in a hundredth of a second.
    return (sys.executable, "-I", "-S", fork_client.__file__, str(nursery), *command)


def serve(listener: socket.socket, imported_with: Mapping[str, str]) -> None:
    """Fork a child for each request, and return in each child with `sys.argv` set as `python -m` would set it.

    `imported_with` is the result of `read_at_import` before the imports. A client whose environment differs in these
    variables gets no child. The server itself never returns: it exits with all its children when standard input closes.
    """
    freeze_imports()  # otherwise garbage collection in the children would copy the shared pages
    if not _is_fit_to_fork():
        sys.exit("a library started threads on import, and they would not survive a fork")
    signal.pthread_sigmask(signal.SIG_BLOCK, _TO_END)  # from here on, EOF on standard input stops the server
    _ForkServer(listener, imported_with).serve()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _TO_END)


@dataclass(frozen=True)
class _Child:
    pid: int
    ended: int  # a pidfd
    connection: socket.socket  # the connection to the child's proxy process


class _ForkServer:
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
                    if self._handle_request():
                        return
                elif key.fd == _LIFELINE:
                    if not os.read(_LIFELINE, 1):
                        self._shut_down()
                elif key.data in self._children:
                    child = self._children[key.data]
                    if key.fd == child.ended:
                        self._reap(child)
                    else:
                        self._forward_signal(child)

    def _handle_request(self) -> bool:
        """Handle one request, and return True in the child and False in the server."""
        connection, _ = self._listener.accept()
        connection.settimeout(REQUEST_SECONDS)
        pipes: list[int] = []
        try:
            connection.sendall(READY)
            length, pipes, _, _ = socket.recv_fds(connection, LENGTH_BYTES, 3)
            request = json.loads(_exactly(connection, int.from_bytes(length, "big")))
            theirs = read_at_import(request["environment"])
            ours = self._imported_with
            if theirs == ours:
                return self._fork(connection, request, pipes)
            others = sorted(name for name in {*theirs, *ours} if theirs.get(name) != ours.get(name))
            print("not forked: libraries were loaded with a different", *others, file=sys.stderr, flush=True)
        except OSError, ValueError:
            pass  # the client has exited, possibly in the middle of its request
        finally:
            for pipe in pipes:
                os.close(pipe)
        connection.close()
        return False

    def _fork(self, connection: socket.socket, request: dict[str, Any], pipes: Sequence[int]) -> bool:
        parent = os.getpid()
        pid = os.fork()
        if pid == 0:
            try:
                self._close_inherited()
                connection.close()
                _begin(request, pipes, parent)
            except BaseException:
                traceback.print_exc()
                os._exit(1)  # otherwise the child would continue as a second fork server
            return True
        child = self._children[pid] = _Child(pid, open_pidfd(pid), connection)
        self._selector.register(child.ended, selectors.EVENT_READ, pid)
        self._selector.register(connection, selectors.EVENT_READ, pid)
        with suppress(OSError):  # the selector detects a dead client later
            connection.sendall(FORKED)
        return False

    def _forward_signal(self, child: _Child) -> None:
        """Forward a signal from the proxy process to the child, or kill the child if the proxy has exited."""
        try:
            kinds = child.connection.recv(1)
        except OSError:
            kinds = b""
        if not kinds:
            self._selector.unregister(child.connection)
        _signal(child, signal.Signals(kinds[0]) if kinds else signal.SIGKILL)

    def _reap(self, child: _Child) -> None:
        # Kill the child's descendants too, as after a trainer's death. This must happen before waitpid frees its pid.
        signal_all(child.pid)
        _, status = os.waitpid(child.pid, 0)
        del self._children[child.pid]
        self._selector.unregister(child.ended)
        os.close(child.ended)
        with suppress(KeyError):
            self._selector.unregister(child.connection)
        with suppress(OSError):
            child.connection.sendall(os.waitstatus_to_exitcode(status).to_bytes(STATUS_BYTES, "big", signed=True))
        child.connection.close()

    def _shut_down(self) -> None:
        for child in tuple(self._children.values()):
            _signal(child, signal.SIGKILL)
            self._reap(child)
        sys.exit()

    def _close_inherited(self) -> None:
        """Close the server's own descriptors in a new child."""
        self._selector.close()
        self._listener.close()
        for child in self._children.values():
            os.close(child.ended)
            child.connection.close()


def _begin(request: dict[str, Any], pipes: Sequence[int], parent: int) -> None:
    """Set up a new child according to the request from common/system/fork_client.py."""
    os.setsid()
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)
    for target, pipe in enumerate(pipes):
        os.dup2(pipe, target)
    _reopen_streams()
    os.chdir(request["directory"])
    replace_environment(request["environment"])
    command = request["command"]
    sys.argv = command[command.index("-m") + 1 :]


def _reopen_streams() -> None:
    """Recreate the standard streams, because the inherited objects cache whether the server's files are seekable."""
    encoding = sys.stdout.encoding
    sys.stdin = open(0, encoding=encoding, closefd=False)  # noqa: SIM115
    sys.stdout = open(1, "w", encoding=encoding, closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", 1, encoding, "backslashreplace", closefd=False)  # noqa: SIM115


def _signal(child: _Child, kind: signal.Signals) -> None:
    """Send a signal to the child's process group. Its pid cannot be reused until the child is reaped."""
    try:
        os.killpg(child.pid, kind)
    except ProcessLookupError:  # the child has no process group of its own yet, or has exited
        with suppress(ProcessLookupError):
            os.kill(child.pid, kind)


def _is_fit_to_fork() -> bool:
    """Return whether this process is single-threaded. Forks once first, because BLAS stops its threads on a fork."""
    pid = os.fork()
    if pid == 0:
        os._exit(0)
    os.waitpid(pid, 0)
    return len(os.listdir("/proc/self/task")) == 1


def _exactly(connection: socket.socket, length: int) -> bytes:
    parts = bytearray()
    while len(parts) < length:
        part = connection.recv(length - len(parts))
        if not part:
            raise ConnectionError("the client disconnected in the middle of its request")
        parts += part
    return bytes(parts)
