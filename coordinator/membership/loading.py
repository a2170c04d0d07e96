"""Who was told what to load and has not joined: it is on its way, for a large model takes minutes, or it will not come.

Why not is what the coordinator refused it for, or what the worker said when it gave up.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TypeVar

import structlog

from raflora.common.errors import RafloraError
from raflora.common.text.formatting import plain
from raflora.coordinator.federation.members import member
from raflora.coordinator.federation.state import Membership, Phase, State

MAX_LOADING = 100  # clients that are remembered, of each kind
_LOADING_SECONDS = 3600.0  # after which nobody is thought to load any more
_AWAY_SECONDS = 86_400.0  # so long the status tells why somebody stays away
_SHOWN = 5
_WARNED_OF = 3  # the newest
_MAX_NAME_CHARS = 100
_MAX_REASON_CHARS = 500

T = TypeVar("T")

log = structlog.get_logger()


class Loading:
    """Volatile, as what it is about."""

    def __init__(self) -> None:
        self._since: dict[str, float] = {}
        self._away: dict[str, tuple[float, str]] = {}  # since when, and why

    def begins(self, client_id: str, now: float) -> None:
        """It was told what to load."""
        _remember(self._since, plain(client_id, _MAX_NAME_CHARS), now)

    @contextmanager
    def noting(self, client_id: str, now: float) -> Iterator[None]:
        """Remembers the error for which the coordinator refuses this client."""
        try:
            yield
        except RafloraError as error:
            self._stays_away(client_id, str(error), now)
            raise

    def declines(self, state: State, client_id: str, enrol_key: str, reason: str, now: float) -> bool:
        """The worker itself gives up; whether it is a member, and has to leave.

        Raises Evicted or IdentityConflict if somebody else has this name.
        """
        known = state.clients.get(client_id)
        is_member = known is not None and known.membership is not Membership.LEFT
        if is_member:
            member(state, client_id, enrol_key)
        name = plain(client_id, _MAX_NAME_CHARS)
        if name in self._away and not self._is_loading(name):
            return is_member  # what the coordinator refused it for says more
        before = self._away.get(name)
        self._stays_away(client_id, reason, now)
        if before is None or before[1] != self._away[name][1]:
            log.warning("a site takes no part", client=name, reason=plain(reason, _MAX_REASON_CHARS))
        return is_member

    def ends(self, client_id: str) -> None:
        """It has joined, or said good-bye."""
        name = plain(client_id, _MAX_NAME_CHARS)
        self._since.pop(name, None)
        for known in (name, ""):  # who did not say its name may be who is here now
            self._away.pop(known, None)

    def beside(self, state: State, now: float, *, to_sites: bool) -> str:
        """What to say of them beside what the federation waits for; nothing while a round is open, or for nobody.

        Who stays away is told to people, never to other sites.
        """
        if state.open is not None or state.phase is Phase.FINISHED:
            return ""
        here = {client.client_id for client in state.active_clients}
        loading = [name for name, at in self._since.items() if name not in here and now - at < _LOADING_SECONDS]
        away = [name for name, (at, _) in self._away.items() if name not in here and now - at < _AWAY_SECONDS]
        preparing = [name for name in loading if self._is_loading(name)]
        # Who has not joined cannot say which of the two it is.
        return _listed("preparing model and data, or waiting for a shared device", preparing) + _listed(
            "not taking part", [] if to_sites else [name for name in away if not self._is_loading(name)]
        )

    def warnings(self, now: float) -> list[str]:
        """Why the newest of them stay away; each until it has joined."""
        whys = [f"a worker could not join: {why}" for at, why in self._away.values() if now - at < _AWAY_SECONDS]
        return whys[-_WARNED_OF:]

    def _is_loading(self, name: str) -> bool:
        """Whether it has asked again since it was refused or gave up."""
        return name in self._since and (name not in self._away or self._since[name] > self._away[name][0])

    def _stays_away(self, client_id: str, why: str, now: float) -> None:
        name = plain(client_id, _MAX_NAME_CHARS)
        whose = "" if f"'{name}'" in why or not name else f"client {name!r}: "
        _remember(self._away, name, (now, plain(f"{whose}{why}", _MAX_REASON_CHARS)))


def _remember(known: dict[str, T], name: str, what: T) -> None:
    known.pop(name, None)
    known[name] = what
    while len(known) > MAX_LOADING:
        del known[next(iter(known))]


def _listed(what: str, names: list[str]) -> str:
    more = f" and {len(names) - _SHOWN} more" if len(names) > _SHOWN else ""
    return f"; {what}: {', '.join(names[:_SHOWN])}{more}" if names else ""
