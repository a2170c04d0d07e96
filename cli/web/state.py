"""The latest known state of the federation, written by the follower and read by the routes."""

import secrets
import time
from collections.abc import Sequence
from dataclasses import dataclass, field

from raflora.cli.web.history import History
from raflora.v1 import status_pb2 as pb


@dataclass
class DashboardState:
    """The dashboard's shared state."""

    status: pb.FederationStatus | None = None  # None until the coordinator is first reached
    heard_at: float = field(default_factory=time.monotonic)  # when the last status arrived
    trouble: str = "The coordinator has not responded yet."  # why no updates arrive; empty while connected
    clients: Sequence[pb.ClientSummary] = ()
    history: History = field(default_factory=History)
    past: str = field(default_factory=lambda: secrets.token_hex(4))  # changes when the history is reset
    version: int = 0  # incremented on every change
    data: pb.DataReport | None = None

    def hear(self, status: pb.FederationStatus) -> None:
        """Store the latest status and clear the connection error."""
        self.status = status
        self.heard_at = time.monotonic()
        self.trouble = ""
        self.version += 1

    def lose(self, why: str) -> None:
        """Record why the connection was lost. The last status is kept."""
        self.trouble = why
        self.version += 1

    def list_clients(self, clients: Sequence[pb.ClientSummary], data: pb.DataReport | None = None) -> None:
        """Replace the list of clients and their data report."""
        self.clients = clients
        self.data = data
        self.version += 1

    def begin_anew(self) -> None:
        """Reset the history because it no longer matches the coordinator's."""
        self.history = History()
        self.past = secrets.token_hex(4)
        self.version += 1
