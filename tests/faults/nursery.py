"""A fork server that starts processes in milliseconds: it imports everything once and forks a child per request.

    python -m faults.nursery

Requests arrive as JSON lines on standard input, and events are written as JSON lines to standard output. A child's exit
is reported with its status (negative for a signal). The server makes no decisions. When its input closes, it kills all
children and exits. gRPC is imported but not used before the fork, so a child initializes it as a new process would.
"""

import gc
import json
import os
import selectors
import signal
import sys
import traceback
from importlib import import_module
from pathlib import Path
from typing import Any

from faults.roles import ROLES, Order

from raflora.common.system.processes import open_pidfd

_IMPORTED_LATE = ("sqlalchemy.dialects.sqlite", "cryptography.hazmat.backends.openssl")  # otherwise by every child


def main() -> None:
    """Serve requests until the input closes."""
    for module in _IMPORTED_LATE:
        import_module(module)
    nursery = _Nursery()
    gc.freeze()  # so that a child's garbage collector does not copy shared pages
    os.set_blocking(0, False)
    waiting = b""
    while True:
        nursery.reap()
        if not nursery.wait():
            continue
        try:
            got = os.read(0, 1 << 16)
        except BlockingIOError:
            continue
        if not got:
            nursery.kill_all()
            return
        *lines, waiting = (waiting + got).split(b"\n")
        for line in lines:
            nursery.obey(json.loads(line))


class _Nursery:
    def __init__(self) -> None:
        self._children: dict[int, tuple[str, int]] = {}  # by pidfd: key and pid
        self._selector = selectors.DefaultSelector()
        self._selector.register(0, selectors.EVENT_READ)

    def wait(self) -> bool:
        """Wait until a child exits or a request arrives. Return whether there may be a request to read."""
        return any(key.fd == 0 for key, _ in self._selector.select())

    def obey(self, order: dict[str, Any]) -> None:
        if "signal" in order:
            for key, pid in self._children.values():  # a pid is not reused before it is reaped
                if key == order["key"]:
                    os.kill(pid, order["signal"])
            return
        pid = os.fork()
        if pid == 0:
            self._forget()
            _live(Order(**order))
        fd = open_pidfd(pid)
        self._children[fd] = (order["key"], pid)
        self._selector.register(fd, selectors.EVENT_READ)

    def reap(self) -> None:
        for fd, (key, pid) in list(self._children.items()):
            found, status = os.waitpid(pid, os.WNOHANG)
            if found:
                self._selector.unregister(fd)
                os.close(fd)
                del self._children[fd]
                _say({"what": "ended", "key": key, "status": os.waitstatus_to_exitcode(status)})

    def kill_all(self) -> None:
        for _, pid in self._children.values():
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)

    def _forget(self) -> None:
        self._selector.close()
        for fd in self._children:
            os.close(fd)


def _live(order: Order) -> None:
    """Run the requested role in the child, then exit."""
    told = os.dup(1)
    log = os.open(Path(order.folder) / f"{order.key}.log", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    null = os.open(os.devnull, os.O_RDONLY)
    for source, target in ((null, 0), (log, 1), (log, 2)):
        os.dup2(source, target)
    status = 1
    try:
        ROLES[order.role](order, lambda what: _tell(told, order.key, what))
        status = 0
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)


def _tell(descriptor: int, key: str, what: str) -> None:
    os.write(descriptor, json.dumps({"what": what, "key": key}).encode() + b"\n")


def _say(what: dict[str, Any]) -> None:
    os.write(1, json.dumps(what).encode() + b"\n")


if __name__ == "__main__":
    main()
