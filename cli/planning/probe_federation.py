"""The federation's training requirements, read from the coordinator or its settings file before a worker joins."""

import asyncio
from pathlib import Path

from raflora.cli.support.roles import settings_of
from raflora.common.errors import Unavailable
from raflora.common.version import software_version
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.servicers.handshake import handshake_response
from raflora.worker.auth.enrollment import admit, welcome_by_token
from raflora.worker.auth.identity import enrol_key_of
from raflora.worker.config import WorkerConfig
from raflora.worker.messages import HandshakeResult
from raflora.worker.transport.client import CoordinatorClient, Credentials
from raflora.worker.transport.retry import Clock, Retrier
from raflora.worker.transport.wire_messages import handshake_result_of


def welcome_from_file(path: Path) -> HandshakeResult:
    """Build the welcome message from the operator's federation.toml. Raises ConfigError if the file is invalid."""
    # Environment overrides are meant for this worker, not for the coordinator's settings.
    config = settings_of(CoordinatorConfig, path, environ={})
    return handshake_result_of(handshake_response(config, config.model.base_model_digest))


async def welcome_from_coordinator(config: WorkerConfig, timeout_seconds: float) -> HandshakeResult:
    """Fetch the welcome message with a handshake. An unused join token stays unused, if the coordinator allows it.

    Raises Unavailable, or the coordinator's error if it rejects this worker.
    """
    clock = Clock()
    try:
        async with asyncio.timeout(timeout_seconds):
            if (welcome := await welcome_by_token(config, clock)) is not None:
                return welcome
            admission = await admit(config, Retrier(config.state_dir, clock), clock)
            credentials = Credentials(admission.client_id, enrol_key_of(config.state_dir), software_version())
            client = CoordinatorClient(admission.where, credentials)
            try:
                return await client.handshake(is_joining=False)
            finally:
                await client.close()
    except TimeoutError:
        why = f"coordinator {config.coordinator.address} cannot be reached: no answer within {timeout_seconds:g} s"
    except Unavailable as error:
        why = str(error)
    raise Unavailable(f"{why}. You can use the operator's settings file instead: --federation federation.toml")
