"""`raflora.status`: how a federation stands, as values."""

import asyncio
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from os import PathLike
from pathlib import Path

from raflora.common.transport.connection import Connection, fetch_status

_PHASES = {  # as the wire numbers them
    1: "waiting for the first worker",
    2: "waiting for clients",
    3: "training",
    4: "aggregating",
    5: "evaluating",
    6: "finished",
}


@dataclass(frozen=True)
class Status:
    """A federation at one moment; `raflora status` shows more."""

    federation: str
    phase: str
    """"training", "finished", ..."""
    round: int
    """The open one, or the next."""
    num_rounds: int
    clients: int
    """That are connected."""
    explanation: str
    """What is waited for, in a sentence."""
    metrics: Mapping[str, float]
    """Of the last evaluation, over the clients' own data."""

    @property
    def accuracy(self) -> float | None:
        """Of the last evaluation; None if it measured none."""
        return self.metrics.get("accuracy")


def status(
    address: str | None = None, *, identity: "str | PathLike[str] | None" = None, timeout_seconds: float = 10.0
) -> Status:
    """Asks a coordinator how its federation stands; in a notebook, too.

    >>> raflora.status("127.0.0.1:7070").phase
    'finished'

    `identity` is a folder of `raflora init` or `raflora access add`; without an address it says where to ask. Raises
    what `raflora status` would end with (raflora.errors).
    """
    connection = Connection(address, None if identity is None else Path(identity), timeout_seconds=timeout_seconds)
    with ThreadPoolExecutor(1) as thread:  # of its own, for a notebook's event loop runs already
        found = thread.submit(lambda: asyncio.run(fetch_status(connection))).result()
    return Status(
        federation=found.federation,
        phase=_PHASES.get(found.phase, "unknown"),
        round=found.round,
        num_rounds=found.num_rounds,
        clients=found.clients_connected,
        explanation=found.explanation,
        metrics=dict(found.last_round.federated_metrics),
    )
