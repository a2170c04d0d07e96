"""`raflora health`: a container health check. Exits with 0 if the coordinator or worker is healthy, otherwise 1."""

import time
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from cyclopts.types import PositiveFloat
from grpc_health.v1 import health_pb2, health_pb2_grpc

from raflora.cli.support.connection import Connection
from raflora.cli.support.errors import Failed, error_message
from raflora.common.errors import ConfigError, RafloraError
from raflora.common.transport.connection import reach
from raflora.worker.agent.auth.identity import is_alive


async def health(
    *,
    worker: Annotated[
        Path | None, Parameter(help="Check the worker with this state_dir, without contacting the coordinator.")
    ] = None,
    max_age: Annotated[
        PositiveFloat, Parameter(help="With --worker: the maximum seconds since the coordinator's last response.")
    ] = 120.0,
    connection: Connection = Connection(),
) -> None:
    """Check the health of a coordinator or worker.

    Queries the coordinator's grpc.health.v1 service. The exit code is 1 if it is unhealthy or unreachable.
    """
    if worker is not None:
        if not is_alive(worker, max_age, time.time()):
            raise Failed(f"worker {worker.absolute()}: no response from the coordinator in the last {max_age:g} s")
        print("alive")
        return
    try:
        async with reach(connection) as channel:
            stub = health_pb2_grpc.HealthStub(channel)
            request = health_pb2.HealthCheckRequest()
            answer = await stub.Check(request, timeout=connection.timeout_seconds)
    except ConfigError:
        raise
    except RafloraError as error:
        # A health check must exit with 0 or 1, because container engines reserve the other codes.
        raise Failed(error_message(error)) from None
    if answer.status != health_pb2.HealthCheckResponse.SERVING:
        word = health_pb2.HealthCheckResponse.ServingStatus.Name(answer.status)
        raise Failed(f"coordinator {connection.address} reports {word}")
    print("serving")
