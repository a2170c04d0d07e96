"""Custom scripts in several processes (torchrun, accelerate launch): process 0 relays the agent's requests to all.

Requests are broadcast as protocol lines with torch's collectives; nothing is pickled.
"""

from typing import Any

import torch
from torch import distributed

from raflora.common.errors import InvalidRequest
from raflora.common.settings import number_of_processes
from raflora.worker.trainer.custom.connection import Connection, PendingRequest, connect
from raflora.worker.trainer.distributed.group import Group
from raflora.worker.trainer_protocol import Answer, End, ProgressMade, request_from_line, to_line

_ALIVE_SECONDS = 30.0  # longest interval between broadcasts of process 0, so that the others do not time out


def open_channel(settings: str) -> Connection | GroupChannel:
    """Connect to this site's agent from any process. Raises InvalidRequest if the process group is not initialized."""
    if distributed.is_available() and distributed.is_initialized() and distributed.get_world_size() > 1:
        return GroupChannel(connect(settings) if distributed.get_rank() == 0 else None)
    if (processes := number_of_processes()) > 1:
        raise InvalidRequest(
            f"this is one of {processes} processes, but their process group is not initialized; join after "
            "Accelerator(), TrainingArguments(...) or torch.distributed.init_process_group()"
        )
    return connect(settings)


class GroupChannel:
    """A `Connection` for a process group. Every process must make the same calls in the same order."""

    def __init__(self, first: Connection | None) -> None:
        self._first = first  # the connection to the agent in process 0; None in the other processes
        self.is_first = first is not None
        on_gpu = distributed.get_backend() == "nccl"
        self._device = torch.device("cuda", torch.cuda.current_device()) if on_gpu else torch.device("cpu")

    def next(self) -> PendingRequest:
        """Block until process 0 broadcasts the next request."""
        while True:
            order = None if self._first is None else self._first.next_within(_ALIVE_SECONDS)
            line = self._broadcast(b"" if order is None else to_line(order.request))
            if line:
                request = request_from_line(line)
                return order or PendingRequest(request, is_over=isinstance(request, End))

    def answer(self, order: PendingRequest, answer: Answer) -> bool:
        """Send the answer of process 0. The answers of the other processes are discarded."""
        if self._first is not None:
            return self._first.answer(order, answer)
        order.is_over = True
        return True

    def tell(self, order: PendingRequest, progress: ProgressMade) -> None:
        """Report the progress of process 0."""
        if self._first is not None:
            self._first.tell(order, progress)

    def is_wanted(self, _: PendingRequest) -> bool:
        """Return True: if one process left a round early, the others would wait for it forever."""
        return True

    def close(self, *, for_good: bool) -> None:
        """Close the connection of process 0."""
        if self._first is not None:
            self._first.close(for_good=for_good)

    def _broadcast(self, line: bytes) -> bytes:
        """Broadcast the line of process 0 and return it in every process."""
        length = torch.tensor([len(line)], dtype=torch.int64, device=self._device)
        distributed.broadcast(length, src=0)
        content = torch.zeros(int(length), dtype=torch.uint8)
        if line:
            content = torch.frombuffer(bytearray(line), dtype=torch.uint8)
        content = content.to(self._device)
        if len(content):
            distributed.broadcast(content, src=0)
        return bytes(content.cpu().numpy().tobytes())


class AcceleratorGroup(Group):
    """The processes of a user's Trainer, whose backend may have no collectives on the CPU."""

    def __init__(self, accelerator: Any) -> None:
        super().__init__(accelerator.process_index, accelerator.num_processes, accelerator.local_process_index)
        self._accelerator = accelerator

    def agree(self, amount: int = 0) -> int:
        """Wait for all processes and return the sum of their amounts."""
        if self.size == 1:
            return amount
        return int(self._accelerator.reduce(torch.tensor(amount, device=self._accelerator.device)))
