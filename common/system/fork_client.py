"""Stands for a process that a nursery forks: has its parent, number and pipes, and lives exactly as long.

    python -I -S common/system/fork_client.py SOCKET COMMAND...

Signals go on to the child, its exit status comes back, and the death of either is the death of the other. Where no
nursery at SOCKET takes the order, this process becomes COMMAND. It is here in a few hundredths of a second, for it
imports only the standard library, and little of that.
"""

import json
import os
import resource
import signal
import socket
import sys
from contextlib import suppress

READY = b"!"  # said by the nursery, when all is imported: the order may come
BORN = b"+"  # and then: the child is there
LENGTH_BYTES = 4  # of the order's length, with which the three pipes travel
STATUS_BYTES = 2  # of the exit status, which is negative for a signal
_PASSED_ON = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)


def main() -> None:
    """Becomes the command, in one way or the other."""
    nursery, *command = sys.argv[1:]
    line = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    if not _is_born(line, nursery, command):
        os.execv(command[0], command)  # noqa: S606 # our own command line
    for kind in _PASSED_ON:
        signal.signal(kind, lambda number, _: _tell(line, number))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _PASSED_ON)
    for pipe in (0, 1, 2):
        os.close(pipe)  # they are the child's; whoever reads them shall notice its end
    _end_as(_status_from(line))


def _is_born(line: socket.socket, nursery: str, command: list[str]) -> bool:
    """Whether a nursery forked the child. Waits for its imports; a signal that comes after them is the child's."""
    try:
        order = {"command": command, "directory": os.getcwd(), "environment": dict(os.environ)}
        content = json.dumps(order).encode()
        line.connect(nursery)
        if line.recv(1) != READY:
            return False
        signal.pthread_sigmask(signal.SIG_BLOCK, _PASSED_ON)
        socket.send_fds(line, [len(content).to_bytes(LENGTH_BYTES, "big")], (0, 1, 2))
        line.sendall(content)
        if line.recv(1) == BORN:
            return True
    except OSError:  # it has ended, or never was, or this folder is gone
        pass
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _PASSED_ON)
    return False


def _tell(line: socket.socket, number: int) -> None:
    with suppress(OSError):  # the child has just ended
        line.send(bytes([number]))


def _status_from(line: socket.socket) -> int:
    """How the child ended. A nursery that ends kills its children."""
    try:
        said = line.recv(STATUS_BYTES)
    except OSError:
        said = b""
    return int.from_bytes(said, "big", signed=True) if said else -signal.SIGKILL


def _end_as(status: int) -> None:
    if status < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # the child has left its own
        if -status != signal.SIGKILL:
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    os._exit(status)


if __name__ == "__main__":
    main()
