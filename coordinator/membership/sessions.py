"""Worker sessions, which keep two processes with one identity (a copied state folder) from taking each other's tasks.

A worker generates a session ID when it starts. If a client has two sessions, the one that appeared later continues and
the older one must stop. A restarted worker never reuses its old session, so a restart raises no alarm. Sessions are
kept in memory: after a coordinator restart all sessions are new, and the same rule applies.
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field

import structlog

from raflora.common.errors import IdentityConflict
from raflora.coordinator.log_throttle import LogThrottle

REMEMBERED_SESSIONS = 8  # superseded sessions per client; an even older one would be treated as new
ALARM_SECONDS = 3600.0  # how long, on the federation's clock, the status reports the last conflict
_LONGEST_SESSION = 64

log = structlog.get_logger()


@dataclass
class _ClientSessions:
    newest: str
    lease_token: int = 0  # the last lease issued to the newest session
    older: deque[str] = field(default_factory=lambda: deque(maxlen=REMEMBERED_SESSIONS))
    conflict_at: float | None = None


class Sessions:
    """The newest session of every client that has called since this process started."""

    def __init__(self) -> None:
        self._by_client: dict[str, _ClientSessions] = {}
        self._throttle = LogThrottle()

    def hear(self, client_id: str, session: str, now: float) -> None:
        """Record a call from a member's session. Raises IdentityConflict if the client has a newer session.

        Calls without a session ID are not checked.
        """
        if not session:
            return
        session = session[:_LONGEST_SESSION]
        known = self._by_client.setdefault(client_id, _ClientSessions(session))
        if session in known.older:
            known.conflict_at = now
            if (unsaid := self._throttle.unsaid(client_id, now)) >= 0:
                why = _conflict_warning(client_id)
                log.warning("two workers speak as one client", client=client_id, why=why, unsaid=unsaid)
            raise conflict_of(client_id)
        if session != known.newest:
            known.older.append(known.newest)
            known.newest = session
            known.lease_token = 0

    def lease_of(self, client_id: str, session: str) -> int:
        """Return the last lease issued to this session, or 0 if it has none or the session ID is empty."""
        known = self._by_client.get(client_id)
        is_newest = known is not None and bool(session) and known.newest == session[:_LONGEST_SESSION]
        return known.lease_token if known is not None and is_newest else 0

    def note_lease(self, client_id: str, session: str, lease_token: int) -> None:
        """Record the lease issued to a session. It is forgotten as soon as a newer session calls."""
        known = self._by_client.get(client_id)
        if known is not None and known.newest == session[:_LONGEST_SESSION]:
            known.lease_token = lease_token

    def is_newest(self, client_id: str, session: str) -> bool:
        """Return whether this session may still be given tasks."""
        known = self._by_client.get(client_id)
        return not session or known is None or known.newest == session[:_LONGEST_SESSION]

    def alarms(self, now: float) -> Iterator[str]:
        """Yield a warning for each recent session conflict, sorted by client ID."""
        for client_id, known in sorted(self._by_client.items()):
            if known.conflict_at is not None and now - known.conflict_at <= ALARM_SECONDS:
                yield _conflict_warning(client_id)


def conflict_of(client_id: str) -> IdentityConflict:
    """Return the error for the older of two workers that share an identity."""
    return IdentityConflict(
        f"client {client_id!r}: a newer worker uses the same name and enrollment key, so this one must stop; "
        "was its state_dir copied? Give every worker its own state_dir and name"
    )


def _conflict_warning(client_id: str) -> str:
    return (
        f"two workers act as {client_id!r} with the same key (a copied state_dir?); the newer one continues and the "
        "older one was asked to stop: give each its own state_dir and name"
    )
