"""The fork servers of all tests: one with torch for trainers, and one without. Each loads when it is first asked.

A trainer then starts in milliseconds instead of ten seconds, and a coordinator instead of two. A test of a trainer's
startup uses `starts_by_itself`.
"""

import os
import select
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

import torch_free_fork_server

from raflora.common.settings import TRAINERS_VARIABLE, environment_without_launcher, trainer_fork_server
from raflora.common.system.fork_server import via_fork_server

# Named on import, so that commands can be constants. Where it does not exist, they start without a fork server.
_FOLDER = Path(tempfile.gettempdir(), f"raflora-{uuid4().hex[:8]}")


def with_torch(module: str, *arguments: object) -> tuple[str, ...]:
    """The command `python -m MODULE ARGUMENTS` in a process of its own that has torch, transformers and PEFT loaded."""
    return via_fork_server(trainer_fork_server(), (sys.executable, "-P", "-m", module, *map(str, arguments)))


def without_torch(module: str, *arguments: object) -> tuple[str, ...]:
    """The command `python -m MODULE ARGUMENTS` in a process of its own that has the coordinator's modules loaded."""
    return via_fork_server(_FOLDER / "others", (sys.executable, "-P", "-m", module, *map(str, arguments)))


@contextmanager
def forking_trainers() -> Iterator[None]:
    """Within this context, every trainer that the tests or their subprocesses start comes from a fork server."""
    _FOLDER.mkdir(mode=0o700)
    try:
        with (
            _serving(_FOLDER / "trainers", (str(Path(__file__).with_name("torch_fork_server.py")),), "causal-lm"),
            _serving(_FOLDER / "others", (torch_free_fork_server.__file__,)),
        ):
            os.environ[TRAINERS_VARIABLE] = str(_FOLDER / "trainers")
            yield
    finally:
        os.environ.pop(TRAINERS_VARIABLE, None)
        shutil.rmtree(_FOLDER)


@contextmanager
def _serving(path: Path, program: Sequence[str], *arguments: str) -> Iterator[None]:
    """Listen at `path`, and run `python PROGRAM FD ARGUMENTS` from the first request on."""
    environment = environment_without_launcher(JE_ARROW_MALLOC_CONF="background_thread:false")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.listen()
        command = (sys.executable, "-P", *program, str(listener.fileno()), *arguments)
        end, over = os.pipe()
        waiting = threading.Thread(target=_load_when_asked, args=(listener, end, command, environment), daemon=True)
        waiting.start()
        try:
            yield
        finally:
            os.close(over)
            waiting.join()
            os.close(end)


def _load_when_asked(listener: socket.socket, end: int, command: Sequence[str], environment: dict[str, str]) -> None:
    asked, _, _ = select.select([listener, end], [], [])
    if end in asked:
        return
    number = listener.fileno()
    with subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=(number,), env=environment, start_new_session=True):
        listener.close()  # only the server may hold it, so that callers do not wait for a server that has exited
        select.select([end], [], [])  # leaving the block closes the server's input, which makes it exit
