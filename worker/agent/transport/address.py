"""The addresses of a federation's coordinators, and the TLS settings for connecting to them."""

from collections import deque

from raflora.common.errors import ConfigError
from raflora.common.transport.channel import FAILOVER_KEEPALIVE, Keepalive, Tls, addresses_of, is_loopback
from raflora.worker.config import CoordinatorAddress


class Addresses:
    """The HOST:PORT of each coordinator. One is used until it becomes unreachable, then the next."""

    def __init__(self, text: str) -> None:
        self._all = deque(addresses_of(text))
        self.keepalive = FAILOVER_KEEPALIVE if self.has_others else Keepalive()

    @property
    def current(self) -> str:
        """The address in use."""
        return self._all[0]

    @property
    def has_others(self) -> bool:
        """Whether there is another coordinator to fail over to."""
        return len(self._all) > 1

    def go_on(self) -> None:
        """Switch to the next address."""
        self._all.rotate(-1)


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
