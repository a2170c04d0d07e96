"""A fork server for the trainers of all tests. It is loaded when the first trainer is requested.

Trainers then start in milliseconds instead of ten seconds. A test of the startup itself uses `starts_by_itself`.
"""

import os
import select
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raflora.common.settings import TRAINERS_VARIABLE, environment_without_launcher, trainer_fork_server
from raflora.common.system.fork_server import via_fork_server

COMMAND = (sys.executable, "-P", "-m", "raflora.worker.trainer.fork_server")


def with_torch(module: str, *arguments: object) -> tuple[str, ...]:
    """The command `python -m MODULE ARGUMENTS` in a process of its own that has torch, transformers and PEFT loaded."""
    return via_fork_server(trainer_fork_server(), (sys.executable, "-P", "-m", module, *map(str, arguments)))


@contextmanager
def forking_trainers() -> Iterator[None]:
    """Within this context, every trainer that the tests or their subprocesses start comes from the fork server."""
    folder = Path(tempfile.mkdtemp(prefix="raflora-"))
    environment = environment_without_launcher(JE_ARROW_MALLOC_CONF="background_thread:false")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(folder / "trainers"))
        listener.listen()
        end, over = os.pipe()
        waiting = threading.Thread(target=_load_when_asked, args=(listener, end, environment), daemon=True)
        waiting.start()
        os.environ[TRAINERS_VARIABLE] = str(folder / "trainers")
        try:
            yield
        finally:
            del os.environ[TRAINERS_VARIABLE]
            os.close(over)
            waiting.join()
            os.close(end)
            shutil.rmtree(folder)


def _load_when_asked(listener: socket.socket, end: int, environment: dict[str, str]) -> None:
    asked, _, _ = select.select([listener, end], [], [])
    if end in asked:
        return
    number = listener.fileno()
    command = (*COMMAND, str(number), "causal-lm")
    with subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=(number,), env=environment, start_new_session=True):
        listener.close()  # only the server may hold it, so that callers do not wait for a server that has exited
        select.select([end], [], [])  # leaving the block closes the server's input, which makes it exit
