"""Removal of revoked clients from the federation, even if they never call again.

The registry is checked about once per second, and once more before a closed round is aggregated.
"""

import asyncio
from collections.abc import Iterable

import structlog

from raflora.common.errors import RafloraError, TooBusy, Unavailable
from raflora.coordinator.engine import Engine
from raflora.coordinator.federation.requests import Outcome, Revoke
from raflora.coordinator.federation.state import REVOKED, Membership, State
from raflora.coordinator.identity.gate import Gate

_CHECK_SECONDS = 1.0

log = structlog.get_logger()


async def watch_revocations(engine: Engine, gate: Gate | None) -> None:
    """Apply revocations until canceled. A temporary failure is retried at the next check."""
    while gate is not None:
        await asyncio.sleep(_CHECK_SECONDS)
        try:
            await apply_revocations(engine, gate)
        except (TooBusy, Unavailable) as error:
            log.warning("revocations wait", why=str(error))


async def apply_revocations(engine: Engine, gate: Gate | None) -> None:
    """Durably remove all revoked clients, so that the open round contains none of their updates.

    Without a gate, no client is ever revoked. Raises TooBusy or Unavailable if the removal cannot be recorded now.
    """
    if gate is None:
        return
    present = tuple(_present(engine.state))
    # In a thread, because it checks one file per client.
    for client_id in await asyncio.to_thread(lambda: [name for name in present if _is_revoked(gate, name)]):
        transition = await engine.submit(Revoke(client_id, REVOKED))
        if transition.outcome is Outcome.ACCEPTED:
            log.warning("client revoked", client=client_id, why="its update is not part of the open round any more")


def _present(state: State) -> Iterable[str]:
    """Yield the active and lost clients, and those that have left but still have an assignment in the open round."""
    parts = {a.client_id for a in state.open.assignments} if state.open is not None else set()
    for client_id, client in state.clients.items():
        if client.membership in (Membership.ACTIVE, Membership.LOST) or client_id in parts:
            yield client_id


def _is_revoked(gate: Gate, client_id: str) -> bool:
    try:
        return not gate.knows(client_id)
    except RafloraError:
        return False  # an unreadable file denies access, but is not a revocation by the operator
