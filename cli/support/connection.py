"""The connection flags shared by all commands that call the coordinator."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Annotated

from cyclopts import Parameter
from cyclopts.types import PositiveFloat

from raflora.common.transport import connection
from raflora.v1 import admin_pb2_grpc


@Parameter(name="*")
@dataclass(frozen=True)
class Connection(connection.Connection):
    """Connection options as command-line flags."""

    timeout_seconds: Annotated[PositiveFloat, Parameter(name="--timeout")] = 10.0
    """Seconds to wait for a response. A rollback or a site's removal waits ten minutes by default."""

    @property
    def long_timeout_seconds(self) -> float:
        """The timeout of a call for which the coordinator reads or builds whole adapters."""
        is_default = self.timeout_seconds is Connection.timeout_seconds  # `--timeout 10` gives an equal, other object
        return 600.0 if is_default else self.timeout_seconds


@asynccontextmanager
async def admin_stub(options: Connection) -> AsyncIterator[admin_pb2_grpc.AdminServiceAsyncStub]:
    """Connect to the coordinator's AdminService."""
    async with connection.reach(options) as channel:
        yield admin_pb2_grpc.AdminServiceStub(channel)
