"""Permanent removal of a site. Its data is deleted, except for its contributions to published adapters."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import structlog

from raflora.common.errors import UnknownClient
from raflora.coordinator.engine import Engine
from raflora.coordinator.federation.requests import Outcome, Withdraw
from raflora.coordinator.federation.state import Phase, State
from raflora.coordinator.identity.security import Security

log = structlog.get_logger()


@dataclass(frozen=True)
class RetainedContributions:
    """The contributions of one client that cannot be deleted."""

    client_id: str
    rounds: tuple[int, ...]  # rounds whose adapter includes an update from the client
    evaluations: tuple[int, ...]  # rounds whose mean includes an evaluation from the client
    is_in_head: bool = False  # its statistics are in the closed-form head
    is_in_bases: bool = False  # the directions of the initial adapter come from its data


@dataclass(frozen=True)
class RemovalResult:
    """The result of removing a site."""

    site: str
    clients: tuple[RetainedContributions, ...]
    had_identity: bool
    dropped_round: int  # the open round from which the site's update was dropped; 0: none


class Removal:
    """The service that removes sites from the federation permanently."""

    def __init__(self, engine: Engine, security: Security, sweep: Callable[[], Awaitable[None]]) -> None:
        self._engine = engine
        self._security = security
        self._sweep = sweep

    async def preview(self, site: str) -> RemovalResult:
        """Return what `remove` would return, without changing anything. Raises UnknownClient for an unknown site."""
        state = self._engine.state
        registry = self._security.registry
        known = await asyncio.to_thread(registry.site, site) if registry else None
        clients = tuple(name for name in sorted(state.clients) if self._security.organisation_of(name) == site)
        if not clients and known is None:
            sites = sorted({self._security.organisation_of(name) for name in state.clients})
            raise UnknownClient(f"site {site[:100]!r} never joined; known: {', '.join(sites[:5]) or 'none'}")
        return RemovalResult(
            site,
            tuple(_remains(state, name) for name in clients),
            had_identity=known is not None and not known.has_withdrawn,
            dropped_round=_number_of_open(state) if _sent(state) & set(clients) and not _is_in_masked_sum(state) else 0,
        )

    async def remove(self, site: str) -> RemovalResult:
        """Remove a site durably. Idempotent. Raises UnknownClient for an unknown site."""
        removed = await self.preview(site)
        if self._security.issuer is not None:  # revoke first, so that the site's workers cannot rejoin in between
            await asyncio.to_thread(self._security.issuer.registry.remove_site, site)
        for client in removed.clients:
            if (await self._engine.submit(Withdraw(client.client_id))).outcome is Outcome.ACCEPTED:
                log.warning("client withdrawn", client=client.client_id, rounds=len(client.rounds))
        await self._sweep()  # deletes the site's uploads and its update in the open round
        return removed


def _remains(state: State, client_id: str) -> RetainedContributions:
    inside = [r.number for r in state.history if any(c.client_id == client_id for c in r.contributions)]
    measured = [r.number for r in state.history if any(name == client_id for name, _, _ in r.evaluations)]
    coming = [_number_of_open(state)] if _is_in_masked_sum(state) and client_id in _sent(state) else []
    is_counted = state.head is not None and client_id in state.head.counted
    is_in_bases = is_counted and state.known_rules.has_data_bases
    return RetainedContributions(
        client_id, (*inside, *coming), tuple(measured), is_counted and not is_in_bases, is_in_bases
    )


def _sent(state: State) -> frozenset[str]:
    """Return the IDs of the clients that have an update in the open round."""
    return frozenset(c.client_id for c in (state.open_training.contributions if state.open_training else ()))


def _number_of_open(state: State) -> int:
    return state.open.number if state.open is not None else 0


def _is_in_masked_sum(state: State) -> bool:
    """Return whether secure aggregation has already summed the open round's updates, so none can be removed."""
    if state.open is None or not state.known_rules.masks_updates:
        return False
    return state.phase is Phase.AGGREGATING or state.open.step.is_unmasking
