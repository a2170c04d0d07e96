"""Tells the state machine which sites hold a join token, so that the first round can wait for them."""

import asyncio
import time

import structlog

from raflora.common.errors import CorruptStore, TooBusy, Unavailable
from raflora.coordinator.engine import Engine
from raflora.coordinator.federation.requests import NoteInvited
from raflora.coordinator.identity.registry import Registry
from raflora.coordinator.membership.loading import PendingJoins

_CHECK_SECONDS = 1.0  # `raflora site add` writes to the registry without telling the coordinator

log = structlog.get_logger()


async def record_invited(engine: Engine, registry: Registry | None, loading: PendingJoins) -> None:
    """Record whom round 1 may still wait for: the token holders or, without a registry, the loading workers."""
    state = engine.state
    if state.rules is None or not state.rules.first_round_seconds or state.has_begun:
        return
    try:
        names = await asyncio.to_thread(_invited, registry) if registry else loading.names()
    except CorruptStore as error:  # one damaged entry must not keep the other sites from joining
        log.debug("the invited sites are unknown", why=str(error))
        return
    if (listed := tuple(sorted(names))) != (state.invited.names if state.invited else ()):
        await engine.submit(NoteInvited(listed))


async def watch_invited(engine: Engine, registry: Registry | None, loading: PendingJoins) -> None:
    """Follow the names until the first task is assigned."""
    while not engine.state.has_begun and not engine.changes.is_over:
        try:
            await record_invited(engine, registry, loading)
        except (TooBusy, Unavailable) as error:
            log.debug("the invited sites are not recorded yet", why=str(error))
        await asyncio.sleep(_CHECK_SECONDS)


def _invited(registry: Registry) -> list[str]:
    """Return every enrolled worker, and every site without one whose token is still valid."""
    names: list[str] = []
    for site in registry.sites():
        if not site.is_revoked:
            names += site.keys or [site.name] * (site.token.expires_at > time.time())
    return names
