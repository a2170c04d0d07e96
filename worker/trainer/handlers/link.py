"""A trainer's ties to its agent and to the other processes of its group. It loads no torch."""

import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raflora.common.errors import RafloraError
from raflora.worker.trainer.out_of_memory import is_out_of_memory
from raflora.worker.trainer.progress import SendAnswer

if TYPE_CHECKING:
    from raflora.worker.trainer.distributed.group import Group


@dataclass
class AgentLink:
    """Where progress goes, whether the agent has canceled the request, and who else works on it."""

    say: SendAnswer
    stopping: threading.Event
    group: Group | None = None  # None for single-process training

    def together[Result](self, work: Callable[[], Result]) -> Result:
        """Run `work` so that, in a process group, a failure in one process fails it in all of them."""
        return work() if self.group is None else self.group.together(work, _reason_of)


def _reason_of(error: Exception) -> str:
    """Return the failure reason to report to the other processes of the group."""
    if is_out_of_memory(error):
        return "out_of_memory"
    return error.reason if isinstance(error, RafloraError) else "failed"
