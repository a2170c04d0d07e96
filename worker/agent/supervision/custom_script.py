"""The agent's side of federations in which every site runs a custom training script (model.task = "custom").

The script replaces the built-in trainer process and receives the same requests, under the same lease and site policy.
This module holds what differs. The script's side is in worker/trainer/custom. This module never imports torch.
"""

import asyncio
from collections.abc import Coroutine
from typing import Any

from raflora.common.errors import ConfigError, RafloraError
from raflora.common.system.background import in_background
from raflora.worker.agent.supervision.process import RunningTrainer
from raflora.worker.agent.supervision.supervisor import TrainerProcess, send_end
from raflora.worker.config import CUSTOM, WorkerConfig
from raflora.worker.trainer_protocol import End, Request


class ScriptLeft(RafloraError):
    """The script that called `raflora.join` has exited or left the federation."""

    reason = "script_left"

    def __init__(self, *, for_good: bool) -> None:
        super().__init__("the script has left")
        self.for_good = for_good  # the script left explicitly; otherwise it may be restarted


class JoinedScript(TrainerProcess):
    """A script that called `raflora.join`. The script started this agent, so the agent never starts or stops it."""

    def __init__(self, max_task_seconds: float, running: RunningTrainer, leaving: asyncio.Task[bytes]) -> None:
        """Wrap the script. `leaving` completes when the script is gone; a non-empty result means it left for good."""
        super().__init__(max_task_seconds)
        self._joined = running
        self._leaving = leaving

    async def while_there[Answer](self, waiting: Coroutine[Any, Any, Answer]) -> Answer:
        """Await `waiting`. Raises ScriptLeft if the script exits first."""
        async with in_background(waiting) as work:
            await asyncio.wait((work, self._leaving), return_when=asyncio.FIRST_COMPLETED)
            if self._leaving.done():
                raise ScriptLeft(for_good=bool(self._leaving.result()))
            return work.result()

    async def conclude(self, ending: End) -> None:
        """Notify the script that no more requests will follow, without waiting for it to exit."""
        await send_end(self._joined, ending)

    async def _begin(self) -> RunningTrainer:
        if self._leaving.done():
            raise ScriptLeft(for_good=bool(self._leaving.result()))
        return self._joined

    async def _give_up(self, running: RunningTrainer, request: Request) -> None:
        await self._interrupt(running, request)


def check_script(config: WorkerConfig, task: str) -> None:
    """Raise ConfigError unless the site has a custom training script exactly when the federation requires one."""
    if task == CUSTOM and not config.trainer.script:
        raise ConfigError(
            'the federation\'s task is "custom": every site needs a custom training script, but none is set; call '
            'raflora.join or raflora.federate, or set [trainer] script = "train.py" (`raflora docs python`)'
        )
    if task != CUSTOM and config.trainer.script:
        raise ConfigError(
            f'the federation\'s task is "{task}", which uses the built-in trainer: run `raflora worker` with [model] '
            'and [data] and no script; a custom training script needs model.task = "custom" in federation.toml'
        )
