"""`raflora.status`: the current state of a federation, as Python values."""

import asyncio
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from os import PathLike
from pathlib import Path

from raflora.common.transport.connection import Connection, fetch_status

_PHASES = {  # keyed by the values of the protobuf enum Phase
    1: "waiting for the first worker",
    2: "waiting for clients",
    3: "training",
    4: "aggregating",
    5: "evaluating",
    6: "finished",
}


@dataclass(frozen=True)
class Status:
    """A snapshot of a federation, as returned by `raflora.status`. The `raflora status` command shows more detail.

    Attributes:
        federation: The federation's name.
        phase: One of `"waiting for the first worker"`, `"waiting for clients"`, `"training"`, `"aggregating"`,
            `"evaluating"` and `"finished"`, or `"unknown"` for a phase that this version does not know.
        round: The number of the open round, or of the next round if none is open. Rounds count from 1.
        num_rounds: The total number of rounds.
        clients: The number of connected clients.
        explanation: One sentence on what the federation is waiting for.
        metrics: The evaluation metrics of the last round on the clients' own data, averaged over the clients and
            weighted by their number of examples. Empty if that round has no evaluation.

    Examples:
        `address` is the `HOST:PORT` of a coordinator whose federation has finished:

        >>> status = raflora.status(address)
        >>> print(f"{status.phase}: round {status.round} of {status.num_rounds}, accuracy {status.accuracy:.0%}")
        finished: round 2 of 2, accuracy 75%
    """

    federation: str
    phase: str
    round: int
    num_rounds: int
    clients: int
    explanation: str
    metrics: Mapping[str, float]

    @property
    def accuracy(self) -> float | None:
        """The accuracy in `metrics`, from 0 to 1, or `None` if it was not measured."""
        return self.metrics.get("accuracy")


def status(
    address: str | None = None, *, identity: str | PathLike[str] | None = None, timeout_seconds: float = 10.0
) -> Status:
    """Query a coordinator for the status of its federation.

    The call blocks until the coordinator answers. It also works inside a running event loop, such as a notebook's.

    Args:
        address: The coordinator's `HOST:PORT`, or a comma-separated list of a leader and its standbys. Defaults to
            the environment variable `RAFLORA_COORDINATOR`, then to the address stored in the identity, then to
            `127.0.0.1:7070`.
        identity: An identity folder created by `raflora init` or `raflora access add`, for a federation that uses
            certificates. Defaults to the environment variable `RAFLORA_IDENTITY`.
        timeout_seconds: How long to wait for an answer.

    Returns:
        The federation's current status.

    Raises:
        ConfigError: If the address has no port, or the identity folder is not valid.
        Unavailable: If the coordinator cannot be reached.
        NotAllowed: If the identity's role may not read the status.
        RafloraError: If the coordinator rejects the request for another reason.

    Examples:
        `address` is the `HOST:PORT` of a coordinator, such as `"127.0.0.1:7070"`:

        >>> raflora.status(address).phase
        'finished'
    """
    connection = Connection(address, None if identity is None else Path(identity), timeout_seconds=timeout_seconds)
    with ThreadPoolExecutor(1) as thread:  # a separate thread, because a notebook already runs an event loop
        found = thread.submit(lambda: asyncio.run(fetch_status(connection))).result()
    return Status(
        federation=found.federation,
        phase=_PHASES.get(found.phase, "unknown"),
        round=found.round,
        num_rounds=found.num_rounds,
        clients=found.clients_connected,
        explanation=found.explanation,
        metrics=dict(
            (found.restored_round if found.HasField("restored_round") else found.last_round).federated_metrics
        ),
    )
