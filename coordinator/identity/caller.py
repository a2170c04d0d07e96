"""The authenticated caller of the current gRPC call, for code behind the interceptor. Without TLS there is none."""

from contextvars import ContextVar
from dataclasses import dataclass

from raflora.common.auth.certificates import Certificate
from raflora.common.auth.identity import Role
from raflora.common.errors import NotAllowed


@dataclass(frozen=True)
class Caller:
    """A caller that is authorized to make the current call."""

    certificate: Certificate
    is_registered: bool  # the registry binds the caller's name to this key only


_present: ContextVar[Caller | None] = ContextVar("caller", default=None)
_shown: ContextVar[str] = ContextVar("shown_subject", default="")


def current_caller() -> Caller | None:
    """Return the caller of the call that this task serves, or None if certificates are not in use."""
    return _present.get()


def set_current_caller(caller: Caller) -> None:
    """Set the caller for the rest of the current call."""
    _present.set(caller)


def presented_subject() -> str:
    """Return the subject of the current call's certificate, even if it was rejected, or "" if there is none."""
    return _shown.get()


def set_presented_subject(subject: str) -> None:
    """Set the presented subject for the rest of the current call."""
    _shown.set(subject)


def own_client_id(asked: str) -> str:
    """Return the call's client ID, from the certificate if possible. Raises NotAllowed if the request names another."""
    caller = _present.get()
    if caller is not None and caller.certificate.subject.role is Role.JOIN and asked:
        raise NotAllowed(f"{caller.certificate.subject} may not act as client {asked[:100]!r}")
    if caller is None or caller.certificate.subject.role is not Role.WORKER:
        return asked
    subject = caller.certificate.subject
    if asked not in ("", subject.name):
        raise NotAllowed(f"{subject} may not act as client {asked[:100]!r}")
    return subject.name


def own_enrol_key(asked: str) -> str:
    """Return the call's enrollment key: the certificate's key if the caller is registered, otherwise the request's.

    This lets a worker that lost its folder rejoin under its name with a new join token, while no other caller can.
    """
    caller = _present.get()
    return f"certificate:{caller.certificate.key_digest}" if caller is not None and caller.is_registered else asked
