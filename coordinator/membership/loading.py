"""Tracking of workers that know which model to load but have not joined yet.

Such a worker is either still loading, which takes minutes for a large model, or has failed to join. For a failure, the
coordinator's rejection or the worker's own reason is recorded.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from math import inf

import structlog

from raflora.common.errors import RafloraError
from raflora.common.text.formatting import plain, some_and_count
from raflora.coordinator.federation.state import Membership, Phase, State
from raflora.coordinator.federation.transitions.members import member

MAX_LOADING = 100  # loading clients that are remembered, and likewise failed ones
_LOADING_SECONDS = 3600.0  # after this time, a client no longer counts as loading
_FAILURE_SECONDS = 86_400.0  # how long the status reports a failed join
_SHOWN = 5
_MAX_WARNINGS = 3  # the most recent failures that get a warning
_MAX_NAME_CHARS = 100
_MAX_REASON_CHARS = 500


log = structlog.get_logger()


class PendingJoins:
    """The workers that are loading or have failed to join. Kept in memory only."""

    def __init__(self) -> None:
        self._since: dict[str, float] = {}
        self._asked: dict[str, float] = {}  # site -> when it first showed its join token
        self._failed: dict[str, tuple[float, str]] = {}  # client ID -> (time, reason) of its failed join

    def begins(self, client_id: str, now: float) -> None:
        """Record that a client was sent the description of the model to load."""
        _remember(self._since, plain(client_id, _MAX_NAME_CHARS), now)

    def asks(self, site: str, now: float) -> None:
        """Record that a site has read the federation's terms with its token. Its worker has no name yet."""
        if now - self._asked.get(site, -inf) >= _LOADING_SECONDS:
            _remember(self._asked, site, now)

    @contextmanager
    def noting(self, client_id: str, now: float) -> Iterator[None]:
        """Record the error if the coordinator rejects the client within this context."""
        try:
            yield
        except RafloraError as error:
            self._record_failure(client_id, str(error), now)
            raise

    def declines(self, state: State, client_id: str, enrol_key: str, reason: str, now: float) -> bool:
        """Record that a worker gave up, and return whether it is a member that must now leave.

        Raises Evicted or IdentityConflict if the name belongs to another worker.
        """
        known = state.clients.get(client_id)
        is_member = known is not None and known.membership is not Membership.LEFT
        if is_member:
            member(state, client_id, enrol_key)
        name = plain(client_id, _MAX_NAME_CHARS)
        if name in self._failed and not self._is_loading(name):
            return is_member  # keep the coordinator's rejection, which is more informative
        before = self._failed.get(name)
        self._record_failure(client_id, reason, now)
        if before is None or before[1] != self._failed[name][1]:
            log.warning("a site takes no part", client=name, reason=plain(reason, _MAX_REASON_CHARS))
        return is_member

    def ends(self, client_id: str) -> None:
        """Forget a client that has joined or left."""
        name = plain(client_id, _MAX_NAME_CHARS)
        self._since.pop(name, None)
        self._asked.pop(_site_of(name), None)
        for known in (name, ""):  # an earlier anonymous failure may have come from this client
            self._failed.pop(known, None)

    def beside(self, state: State, now: float, *, to_sites: bool) -> str:
        """Return a suffix for the status line that lists these workers. It is empty while a round is open.

        Failed workers are shown only to observers and operators, never to other sites.
        """
        if state.open is not None or state.phase is Phase.FINISHED:
            return ""
        here = {client.client_id for client in state.active_clients}
        loading = [name for name, at in self._since.items() if name not in here and now - at < _LOADING_SECONDS]
        failed = [name for name, (at, _) in self._failed.items() if name not in here and now - at < _FAILURE_SECONDS]
        preparing = [name for name in loading if self._is_loading(name)]
        # A worker that has not joined cannot report which of the two it is doing.
        return _listed("preparing model and data, or waiting for a shared device", preparing) + _listed(
            "not taking part", [] if to_sites else [name for name in failed if not self._is_loading(name)]
        )

    def preparing(self, state: State, now: float) -> dict[str, float]:
        """Return the sites and workers that have begun to join, each with the seconds since then, oldest first."""
        here = {client.client_id for client in state.active_clients}
        workers = {name: at for name, at in self._since.items() if name not in here and self._is_loading(name)}
        named = {*map(_site_of, self._since)}
        found = {site: at for site, at in self._asked.items() if site not in named}
        found |= {
            name: self._asked.get(_site_of(name), at) for name, at in workers.items() if now - at < _LOADING_SECONDS
        }
        recent = (name for name in found if name in workers or now - found[name] < _LOADING_SECONDS)
        return {} if state.has_finished else {name: now - found[name] for name in sorted(recent, key=found.__getitem__)}

    def names(self) -> list[str]:
        """Return the workers that are loading."""
        return [name for name in self._since if self._is_loading(name)]

    def warnings(self, now: float) -> dict[str, str]:
        """Return warnings for the most recent failed joins, with their advice. One clears when its worker joins."""
        reasons = [why for at, why in self._failed.values() if now - at < _FAILURE_SECONDS]
        advice = "Check the log at that site. `raflora doctor` there also detects most causes."
        return {f"a worker could not join: {why}": advice for why in reasons[-_MAX_WARNINGS:]}

    def _is_loading(self, name: str) -> bool:
        """Return whether the worker has started loading since its last failure, if any."""
        return name in self._since and (name not in self._failed or self._since[name] > self._failed[name][0])

    def _record_failure(self, client_id: str, why: str, now: float) -> None:
        name = plain(client_id, _MAX_NAME_CHARS)
        whose = "" if f"'{name}'" in why or not name else f"client {name!r}: "
        _remember(self._failed, name, (now, plain(f"{whose}{why}", _MAX_REASON_CHARS)))


def _site_of(client_id: str) -> str:
    return client_id.partition(".")[0]


def _remember[T](known: dict[str, T], name: str, what: T) -> None:
    known.pop(name, None)
    known[name] = what
    while len(known) > MAX_LOADING:
        del known[next(iter(known))]


def _listed(what: str, names: list[str]) -> str:
    return f"; {what}: {some_and_count(names, _SHOWN)}" if names else ""
