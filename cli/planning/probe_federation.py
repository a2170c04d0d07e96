"""The federation's training requirements, read from the coordinator or its settings file before a worker joins."""

import asyncio
from pathlib import Path

from raflora.cli.support.roles import settings_of
from raflora.common.errors import Unavailable
from raflora.common.version import software_version
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.servicers.handshake import handshake_response
from raflora.worker.agent.auth.identity import enrol_key_of
from raflora.worker.agent.enrollment import admit, handshake_by_token
from raflora.worker.agent.messages import HandshakeResult
from raflora.worker.agent.transport.client import CoordinatorClient, Credentials
from raflora.worker.agent.transport.retry import Clock, Retrier
from raflora.worker.agent.transport.wire_messages import handshake_result_of
from raflora.worker.config import WorkerConfig


def handshake_from_file(path: Path) -> HandshakeResult:
    """Build the welcome message from the operator's federation.toml. Raises ConfigError if the file is invalid."""
    # Environment overrides are meant for this worker, not for the coordinator's settings.
    return handshake_of(settings_of(CoordinatorConfig, path, environ={}))


def handshake_of(config: CoordinatorConfig) -> HandshakeResult:
    """Build the welcome message of a coordinator with these settings."""
    return handshake_result_of(handshake_response(config, config.model.base_model_digest))


async def handshake_from_coordinator(config: WorkerConfig, timeout_seconds: float) -> HandshakeResult:
    """Fetch the welcome message with a handshake. An unused join token stays unused, if the coordinator allows it.

    Raises Unavailable, or the coordinator's error if it rejects this worker.
    """
    clock = Clock()
    try:
        async with asyncio.timeout(timeout_seconds):
            if (handshake := await handshake_by_token(config, clock)) is not None:
                return handshake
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
