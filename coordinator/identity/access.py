"""Role-based access control for gRPC methods. A method that is not in the table is denied to all roles."""

from collections.abc import Mapping

from raflora.common.auth.identity import Role, Subject
from raflora.common.errors import NotAllowed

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
