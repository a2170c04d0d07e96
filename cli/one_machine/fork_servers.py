"""The two nurseries of a federation on this machine: one forks coordinators and workers, the other one trainers.

They save time and nothing else: where one does not start, or ends, processes start by themselves. Their logs say why.
"""

import asyncio
import socket
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from raflora.cli.one_machine.processes import Children, ForkServers
from raflora.common.settings import environment_alone, trainers_nursery


@asynccontextmanager
async def nurseries(logs: Path, *tasks: str) -> AsyncIterator[ForkServers]:
    """Both, while they still import: who asks them waits. They end with this context, and what they forked does too.

    Trainers of `tasks` start fastest.
    """
    with tempfile.TemporaryDirectory(prefix="raflora-", ignore_cleanup_errors=True) as folder:  # for this user alone
        async with Children() as children:
            roles = await _begun(
                children, "raflora.cli.one_machine.fork_server", Path(folder, "roles"), logs / "nursery.log"
            )
            trainers = trainers_nursery() or await _begun(  # of whoever started us
                children,
                "raflora.worker.trainer.fork_server",
                Path(folder, "trainers"),
                logs / "trainer-nursery.log",
                *tasks,
            )
            yield ForkServers(roles, trainers)


async def _begun(children: Children, module: str, path: Path, log: Path, *tasks: str) -> Path | None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        try:
            listener.bind(str(path))
        except OSError:  # the folder for temporary files has too long a name for a socket
            return None
        listener.listen()
        await children.run(
            module,
            (sys.executable, "-P", "-m", module, str(listener.fileno()), *tasks),
            log,
            stdin=asyncio.subprocess.PIPE,  # its end is the nursery's, also if this process is killed
            pass_fds=(listener.fileno(),),
            # pyarrow's allocator would keep a thread, and who has one cannot be forked safely.
            env=environment_alone(JE_ARROW_MALLOC_CONF="background_thread:false"),
        )
    return path
