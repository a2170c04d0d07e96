"""Admission of calls: turns a certificate that TLS has accepted into an authorized caller, or raises a typed error.

Access is by role. A method that is not in the table is denied to all roles.

Every call is checked against the registry of keys, so revocation needs no revocation list.
"""

from collections.abc import Callable, Mapping
from functools import lru_cache

from raflora.common.auth.certificates import Certificate, read_certificate
from raflora.common.auth.identity import Role, Subject
from raflora.common.errors import BadJoinToken, NotAllowed, NotAuthenticated
from raflora.coordinator.identity.caller import Caller, set_presented_subject
from raflora.coordinator.identity.registry import Registry, organisation_of

_EVERYBODY = frozenset({Role.WORKER, Role.OBSERVER, Role.OPERATOR, Role.JOIN})
_MONITORING_ROLES = frozenset({Role.OBSERVER, Role.OPERATOR})
# Keyed by service, or by a single method of a service.
ROLES: Mapping[str, frozenset[Role]] = {
    "raflora.v1.FederationService": frozenset({Role.WORKER}),
    # A site reads what the federation asks of it before it consents and uses its token.
    "raflora.v1.FederationService/Handshake": frozenset({Role.WORKER, Role.JOIN}),
    "raflora.v1.StatusService": _MONITORING_ROLES,
    "raflora.v1.AdminService": frozenset({Role.OPERATOR}),
    "raflora.v1.IdentityService/Enrol": frozenset({Role.JOIN}),
    "raflora.v1.IdentityService/Renew": frozenset({Role.WORKER}) | _MONITORING_ROLES,
    "grpc.health.v1.Health": _EVERYBODY,
    "grpc.reflection.v1alpha.ServerReflection": _MONITORING_ROLES,
}
_MAX_REMEMBERED = 4096
_read = lru_cache(_MAX_REMEMBERED)(read_certificate)


class Gate:
    """The admission check for calls. With an external CA there is no registry, and only the certificate is checked."""

    def __init__(self, registry: Registry | None, now: Callable[[], float]) -> None:
        self._registry = registry
        self._now = now
        self._organisations: dict[str, str] = {}  # client ID -> organization, for clients that have called

    def admit(self, pem: bytes, method: str) -> Caller:
        """Return the authorized caller.

        Raises NotAuthenticated, NotAllowed, Revoked or BadJoinToken, each naming the subject.
        """
        certificate = _read(pem)
        set_presented_subject(str(certificate.subject))
        self.check(certificate)
        authorise(certificate.subject, method)
        if certificate.subject.role is Role.JOIN and method.endswith("/Handshake"):
            site = self._registry and self._registry.site(certificate.subject.organisation)
            if not site or site.token.is_used_up:
                raise NotAllowed(f"{certificate.subject} may not call Handshake: only an unused join token may")
        if self._registry is None and certificate.subject.role is Role.WORKER:
            self._remember(certificate)
        return Caller(certificate, self._registry is not None)

    def check(self, certificate: Certificate) -> None:
        """Check that a certificate is still valid. TLS checks the dates only on connect, and never the registry."""
        now = self._now()
        subject = certificate.subject
        if now >= certificate.not_after:
            refusal = BadJoinToken if subject.role is Role.JOIN else NotAuthenticated
            raise refusal(f"{subject}: the certificate has expired; renew it, or ask the operator for a join token")
        if now < certificate.not_before:
            raise NotAuthenticated(f"{subject}: the certificate is not valid yet; check the system clock")
        if self._registry is not None:
            self._registry.check(certificate)

    def knows(self, client_id: str) -> bool:
        """Return whether the client's identity has not been revoked. Raises CorruptStore or TooBusy."""
        return self._registry is None or self._registry.knows(client_id)

    def organisation_of(self, client_id: str) -> str:
        """Return the client's organization for quotas, or the client ID if the organization is unknown."""
        if self._registry is not None:
            return organisation_of(client_id)
        return self._organisations.get(client_id, client_id)

    def _remember(self, certificate: Certificate) -> None:
        while len(self._organisations) >= _MAX_REMEMBERED and certificate.subject.name not in self._organisations:
            del self._organisations[next(iter(self._organisations))]
        self._organisations[certificate.subject.name] = certificate.subject.organisation


def roles_of(method: str) -> frozenset[Role]:
    """Return the roles that may call a method, given by its gRPC name: /package.Service/Method."""
    name = method.removeprefix("/")
    return ROLES.get(name) or ROLES.get(name.partition("/")[0], frozenset())


def authorise(subject: Subject, method: str) -> None:
    """Raise NotAllowed unless the subject's role may call this method."""
    allowed = roles_of(method)
    if subject.role not in allowed:
        wanted = " or ".join(sorted(allowed)) or "no role"
        raise NotAllowed(f"{subject} may not call {method.rpartition('/')[2]}: it is allowed for {wanted}")
