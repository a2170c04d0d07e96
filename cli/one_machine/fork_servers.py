"""The two fork servers of a local federation: one for coordinators and workers, and one for trainers.

They only reduce startup time. If a fork server fails to start or exits, processes start normally, and the fork server's
log gives the reason.
"""

import asyncio
import socket
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from raflora.cli.one_machine.processes import Children, ForkServers
from raflora.common.settings import environment_without_launcher, trainer_fork_server


@asynccontextmanager
async def start_fork_servers(logs: Path, *tasks: str) -> AsyncIterator[ForkServers]:
    """Start both fork servers and yield their sockets immediately. Clients wait until the imports have finished.

    The servers and their forked processes stop when the context exits. Trainers for `tasks` start fastest.
    """
    with tempfile.TemporaryDirectory(prefix="raflora-", ignore_cleanup_errors=True) as folder:  # private to this user
        async with Children() as children:
            roles = await _start_server(
                children, "raflora.cli.one_machine.fork_server", Path(folder, "roles"), logs / "nursery.log"
            )
            trainers = (
                trainer_fork_server()
                or await _start_server(  # reuse the parent process's server if there is one
                    children,
                    "raflora.worker.trainer.fork_server",
                    Path(folder, "trainers"),
                    logs / "trainer-nursery.log",
                    *tasks,
                )
            )
            yield ForkServers(roles, trainers)


async def _start_server(children: Children, module: str, path: Path, log: Path, *tasks: str) -> Path | None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        try:
            listener.bind(str(path))
        except OSError:  # the temporary folder's path is too long for a Unix socket
            return None
        listener.listen()
        await children.run(
            module,
            (sys.executable, "-P", "-m", module, str(listener.fileno()), *tasks),
            log,
            stdin=asyncio.subprocess.PIPE,  # the server exits when this pipe closes, even if this process is killed
            pass_fds=(listener.fileno(),),
            # pyarrow's allocator would start a background thread, which makes forking unsafe.
            env=environment_without_launcher(JE_ARROW_MALLOC_CONF="background_thread:false"),
        )
    return path
