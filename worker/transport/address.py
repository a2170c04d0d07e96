"""Where a federation's coordinators are, and how to speak to them."""

from collections import deque

from raflora.common.errors import ConfigError
from raflora.common.transport.channel import IMPATIENT, Keepalive, Tls, addresses_of, is_loopback
from raflora.worker.config import CoordinatorAddress


class Addresses:
    """HOST:PORT of each coordinator; one is asked until it is away, then the next."""

    def __init__(self, text: str) -> None:
        self._all = deque(addresses_of(text))
        self.keepalive = IMPATIENT if self.has_others else Keepalive()

    @property
    def current(self) -> str:
        """Of the one that is asked now."""
        return self._all[0]

    @property
    def has_others(self) -> bool:
        """Whether there is another one to go to."""
        return len(self._all) > 1

    def go_on(self) -> None:
        """Takes the next one."""
        self._all.rotate(-1)


def tls_of(where: CoordinatorAddress) -> Tls | None:
    """How to speak to this address; None: in the clear. Raises ConfigError if the site has not decided."""
    if where.tls is not None:
        return Tls(where.tls.ca_file, where.tls.certificate_file, where.tls.key_file)
    if where.insecure or is_loopback(where.address):
        return None
    raise ConfigError(
        f"coordinator.address: {where.address} is not on this machine, so a join token (coordinator.join_token_file; "
        "the operator has it) or a [coordinator.tls] section is needed; insecure = true speaks in the clear"
    )
