"""The agent process of a script that calls `raflora.join`. The script starts the agent, and both exit together.

    python -P -m raflora.agent CONNECTION LIFELINE SCRIPT SETTINGS

CONNECTION and LIFELINE are inherited socket descriptors. Like the agent of `raflora worker`, this process talks to the
coordinator and passes tasks to the script. This keeps gRPC out of the script, and a crashed script loses only one task.
"""

import asyncio
import json
import socket
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

from raflora.common.errors import ConfigError, RafloraError
from raflora.common.settings import failpoints_plan, load_settings, quiet_grpc_core
from raflora.common.system.failpoints import arm_as_planned
from raflora.common.system.memory import keep_memory_flat
from raflora.worker.agent.auth.identity import lock_state_dir
from raflora.worker.agent.run import set_up_logs_of, work
from raflora.worker.agent.supervision.custom_script import JoinedScript
from raflora.worker.agent.supervision.process import RunningTrainer
from raflora.worker.agent.supervision.supervisor import send_end
from raflora.worker.config import WorkerConfig
from raflora.worker.trainer_protocol import MAX_LINE_BYTES, End

GIVE_BACK_SECONDS = 10.0  # time allowed for returning a task after the script has exited
_LEAVING = "leaving"  # marker file in the state folder: the lock holder is about to release the lock
_POLL_SECONDS = 0.1


def main() -> int:
    """Run the agent until the federation finishes or the script exits."""
    connection, lifeline, script, settings = sys.argv[1:]
    quiet_grpc_core()
    keep_memory_flat()
    arm_as_planned(failpoints_plan())
    with suppress(KeyboardInterrupt):
        return asyncio.run(_serve(int(connection), int(lifeline), script, settings))
    return 1


async def _serve(connection: int, lifeline: int, script: str, settings: str) -> int:
    """Run the agent and return its exit status. Errors are sent to the script, which raises them."""
    reader, writer = await _open(connection)
    alive, _ = await _open(lifeline)
    running = RunningTrainer(writer, reader, process=None)
    try:
        config = _load_config(Path(settings), script)
        if config.evaluator:
            raise ConfigError(f"{settings}: evaluator = true requires `raflora worker`; a custom script always trains")
        await _work(config, running, alive)
    except RafloraError as error:
        await send_end(running, End(error.reason, str(error)))
        return 1
    except OSError as error:
        where = f"{error.filename}: " if error.filename else ""
        await send_end(running, End("storage_failed", f"{where}{error.strerror or error}"))
        return 1
    return 0


def _load_config(path: Path, script: str) -> WorkerConfig:
    """Load the worker settings. Raises ConfigError, with a specific message if the file is a coordinator's."""
    override = f"trainer.script={json.dumps(script)}"
    try:
        return load_settings(WorkerConfig, path, overrides=(override,))
    except ConfigError:
        from raflora.cli.support.roles import settings_of  # noqa: PLC0415 - imports the coordinator's settings, which is slow

        return settings_of(WorkerConfig, path, overrides=(override,))


async def _work(config: WorkerConfig, running: RunningTrainer, alive: asyncio.StreamReader) -> None:
    """Process tasks until the federation finishes, or until GIVE_BACK_SECONDS after the script exits."""
    set_up_logs_of(config)
    leaving = asyncio.create_task(alive.read())
    marker = config.state_dir / _LEAVING
    with ExitStack() as held:
        await _lock_state_dir(config.state_dir, held)
        working = asyncio.create_task(
            work(config, trainer_of=lambda known: JoinedScript(known.policy.max_task_seconds, running, leaving))
        )
        try:
            await asyncio.wait({working, leaving}, return_when=asyncio.FIRST_COMPLETED)
            if not working.done():
                marker.touch()
                await asyncio.wait({working}, timeout=GIVE_BACK_SECONDS)
            if working.done():
                working.result()
        finally:
            leaving.cancel()
            working.cancel()
            await asyncio.gather(working, leaving, return_exceptions=True)
            marker.unlink(missing_ok=True)


async def _lock_state_dir(state_dir: Path, held: ExitStack) -> None:
    """Lock the state folder, waiting if the previous agent is about to release it. Raises ConfigError."""
    deadline = asyncio.get_running_loop().time() + 2 * GIVE_BACK_SECONDS
    while True:
        try:
            held.enter_context(lock_state_dir(state_dir))
        except ConfigError:
            is_late = asyncio.get_running_loop().time() > deadline
            if is_late or not (state_dir / _LEAVING).exists():
                raise
            await asyncio.sleep(_POLL_SECONDS)
        else:
            return


async def _open(descriptor: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    return await asyncio.open_connection(sock=socket.socket(fileno=descriptor), limit=MAX_LINE_BYTES)


if __name__ == "__main__":
    sys.exit(main())
