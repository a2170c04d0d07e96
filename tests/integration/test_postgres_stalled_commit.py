"""A leader that stalls before its commit does not block the next leader."""

import asyncio
from contextlib import closing

import pytest
from faults.proxy import FaultProxy
from journal_promises import entries
from postgres import needs_postgres
from sqlalchemy.engine import make_url

from raflora.common.errors import NotLeader
from raflora.common.system.failpoints import arm
from raflora.coordinator.stores.journal import SqlJournal
from raflora.coordinator.stores.leader_lock import LeaderLock

pytestmark = [pytest.mark.search, needs_postgres]


def take_over_during_an_append(leader_url: str, standby_url: str) -> None:
    with closing(SqlJournal(leader_url)) as journal, closing(LeaderLock(standby_url, "digits", "b")) as standby:
        with closing(LeaderLock(leader_url, "digits", "a")) as leader:
            journal.serve_in(leader.take(1.0).number)
        arm(lambda step: standby.take(10.0) if step == "journal.committing" else None)
        try:
            with pytest.raises(NotLeader):
                journal.append("digits", entries(1, 2))
        finally:
            arm(None)
        assert standby.first() == (2, "b", "")
        assert not list(journal.read("digits"))


async def test_the_server_ends_the_transaction_of_a_stalled_leader(database: str) -> None:
    url = make_url(database)
    bounded = url.update_query_dict({"options": "-c lock_timeout=30s"})
    async with FaultProxy(f"{url.host}:{url.port}") as proxy:
        proxy.delay(0.01)  # with latency, a driver's pipeline ends in a message that stops the server's idle timer
        delayed = url.set(port=int(proxy.address.rpartition(":")[2]))
        await asyncio.to_thread(take_over_during_an_append, str(delayed), str(bounded))
