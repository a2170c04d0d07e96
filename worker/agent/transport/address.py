"""The TLS settings for connecting to a federation's coordinators."""

from raflora.common.errors import ConfigError
from raflora.common.transport.channel import Tls, is_loopback
from raflora.worker.config import CoordinatorAddress


def tls_of(where: CoordinatorAddress) -> Tls | None:
    """Return the TLS settings, or None for no TLS. Raises ConfigError if a remote address has neither choice set."""
    if where.tls is not None:
        return Tls(where.tls.ca_file, where.tls.certificate_file, where.tls.key_file)
    if where.insecure or is_loopback(where.address):
        return None
    raise ConfigError(
        f"coordinator.address: {where.address} is not on this machine, so a join token (coordinator.join_token_file; "
        "the operator has it) or a [coordinator.tls] section is needed; insecure = true connects without TLS"
    )
