"""The fork server's client: a proxy process that stands in for a forked child and lives exactly as long.

    python -I -S common/system/fork_client.py SOCKET COMMAND...

The caller sees the proxy's process id and pipes. The proxy forwards signals to the child and exits with the child's
status. If either process dies, so does the other. If no fork server at SOCKET accepts the request, the proxy execs
COMMAND. It imports only a few standard library modules, so it starts in a few hundredths of a second.
"""

import json
import os
import resource
import select
import signal
import socket
import sys

READY = b"!"  # sent by the fork server when its imports are done and it accepts the request
FORKED = b"+"  # sent by the fork server once the child exists
LENGTH_BYTES = 4  # size of the request's length prefix, which is sent together with the three pipes
STATUS_BYTES = 2  # size of the exit status, which is negative for a signal
_PASSED_ON = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)


def main() -> None:
    """Run the command through the fork server, or exec it if that fails."""
    socket_path, *command = sys.argv[1:]
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    if not _request_fork(connection, socket_path, command):
        os.execv(command[0], command)  # noqa: S606 # our own command line
    # The C handler sends each signal's number. A Python handler would miss one that arrives just before a wait.
    connection.setblocking(False)
    signal.set_wakeup_fd(connection.fileno())
    for kind in _PASSED_ON:
        signal.signal(kind, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _PASSED_ON)
    for pipe in (0, 1, 2):
        os.close(pipe)  # the pipes now belong to the child, and their readers must see EOF when it exits
    _end_as(_status_from(connection))


def _request_fork(connection: socket.socket, socket_path: str, command: list[str]) -> bool:
    """Request a child and return whether it was forked.

    Waits for the fork server to finish its imports. Signals that arrive after that are meant for the child.
    """
    try:
        request = {"command": command, "directory": os.getcwd(), "environment": dict(os.environ)}
        content = json.dumps(request).encode()
        connection.connect(socket_path)
        if connection.recv(1) != READY:
            return False
        signal.pthread_sigmask(signal.SIG_BLOCK, _PASSED_ON)
        socket.send_fds(connection, [len(content).to_bytes(LENGTH_BYTES, "big")], (0, 1, 2))
        connection.sendall(content)
        if connection.recv(1) == FORKED:
            return True
    except OSError:  # the fork server has exited or never existed, or the working directory was deleted
        pass
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _PASSED_ON)
    return False


def _status_from(connection: socket.socket) -> int:
    """Wait for the child's exit status. A lost connection means SIGKILL: an exiting server kills its children."""
    try:
        select.select([connection], [], [])
        reply = connection.recv(STATUS_BYTES)
    except OSError:
        reply = b""
    return int.from_bytes(reply, "big", signed=True) if reply else -signal.SIGKILL


def _end_as(status: int) -> None:
    if status < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # the child has already written any core dump
        if -status != signal.SIGKILL:
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    os._exit(status)


if __name__ == "__main__":
    main()
