"""The coordinator's TLS server certificates, which are rotated without a restart."""

import threading
from collections.abc import Callable, Sequence

import structlog

from raflora.common.auth.certificates import Certificate, check_pair, new_key, private_key, read_certificate
from raflora.common.auth.identity import Role, Subject
from raflora.common.errors import ConfigError, NotAuthenticated
from raflora.common.transport.channel import Pem, Tls
from raflora.coordinator.identity.authority import Authority

log = structlog.get_logger()
CertificateSource = Callable[[], Pem]
_COORDINATOR = Subject(Role.COORDINATOR, "coordinator", "coordinator")


class IssuedCertificates:
    """A server certificate that the coordinator issues itself and renews when a third of its validity remains.

    The key is never written to disk and changes with each certificate. gRPC's threads call this object for every new
    connection.
    """

    def __init__(self, authority: Authority, names: Sequence[str], seconds: float) -> None:
        """Issue the first certificate. Raises ConfigError for an invalid host name."""
        self._authority = authority
        self._names = tuple(names)
        self._seconds = seconds
        self._lock = threading.Lock()
        self._pem, self._certificate = self._issue()

    def __call__(self) -> Pem:
        """Return the current certificate, renewing it first if it is due."""
        with self._lock:
            if self._certificate.is_due(self._authority.now()):
                self._pem, self._certificate = self._issue()
                log.info("server certificate renewed")
            return self._pem

    def _issue(self) -> tuple[Pem, Certificate]:
        key = new_key()
        public = private_key(key).public_key()
        certificate = self._authority.issue(_COORDINATOR, public, self._seconds, self._names)
        return Pem(self._authority.certificate, certificate, key), read_certificate(certificate)


class WatchedCertificates:
    """The files of `[server.tls]`, reloaded when they change. While they are invalid, the last valid ones are used."""

    def __init__(self, tls: Tls) -> None:
        """Read the files. Raises ConfigError if they cannot be used."""
        self._tls = tls
        self._lock = threading.Lock()
        self._mark = tls.stamps
        self._pem = _checked(tls)

    def __call__(self) -> Pem:
        """Return the current certificate, reloading the files first if they have changed."""
        with self._lock:
            if (mark := self._tls.stamps) != self._mark:
                self._mark = mark
                try:
                    self._pem = _checked(self._tls)
                    log.info("server certificate replaced", file=str(self._tls.certificate_file))
                except ConfigError as error:
                    log.error("new certificate files are not used", why=str(error))
            return self._pem


def _checked(tls: Tls) -> Pem:
    pem = tls.read()
    if pem.certificate is None or pem.key is None:
        raise ConfigError("server.tls: the coordinator needs certificate_file and key_file")
    try:
        check_pair(pem.certificate, pem.key)
    except NotAuthenticated as error:
        raise ConfigError(f"server.tls: {tls.certificate_file} and {tls.key_file}: {error}") from None
    return pem
