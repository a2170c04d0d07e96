"""Failover between a leader and a standby coordinator that share a journal in PostgreSQL."""

import asyncio
import os
import signal
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sql
from coordinators import (
    START_SECONDS,
    CoordinatorProcess,
    Observer,
    clients_of,
    config_of,
    observing,
    serving,
    settings_of,
)
from faults.proxy import FaultProxy
from grpc_health.v1 import health_pb2, health_pb2_grpc
from journal_promises import entries, entry
from postgres import needs_postgres
from sqlalchemy.engine import make_url

from raflora.cli.diagnosis.checks import Verdict, worst
from raflora.cli.diagnosis.coordinator import check_coordinator
from raflora.cli.diagnosis.network import Target, check_connections
from raflora.cli.support.connection import Connection
from raflora.cli.support.errors import ExitCode
from raflora.cli.watching.health import health
from raflora.cli.watching.listings import list_clients
from raflora.common.errors import DatabaseAway, NotLeader, RafloraError, TooBusy, Unavailable
from raflora.common.settings import RESTART_VARIABLE
from raflora.common.system.failpoints import arm
from raflora.coordinator.stores.journal import SqlJournal
from raflora.coordinator.stores.leader_lock import LeaderLock
from raflora.v1 import status_pb2
from raflora.worker.agent.messages import Outcome
from raflora.worker.agent.transport.retry import Clock, Retrier

RANKS = {"ada": 2, "bob": 4, "cem": 8}
Start = Callable[..., CoordinatorProcess]
Printed = pytest.CaptureFixture[str]
pytestmark = [pytest.mark.search, needs_postgres]


@pytest.fixture
def start(tmp_path: Path, database: str) -> Iterator[Start]:
    """A function that starts a coordinator on a named machine. All machines share the settings and state folder."""
    started: list[CoordinatorProcess] = []

    def start(machine: str, **changes: object) -> CoordinatorProcess:
        (tmp_path / machine).mkdir(exist_ok=True)
        settings = settings_of(tmp_path, **{"store__journal": database, **changes})
        started.append(CoordinatorProcess(tmp_path / machine, settings))
        return started[-1]

    yield start
    for process in started:
        process.close()


@pytest.mark.search
async def test_a_standby_takes_over_from_one_that_sleeps_and_the_sleeper_from_one_that_is_killed(start: Start) -> None:
    first = start("a")
    address = first.wait_until_listening()
    second = start("b")
    waiting = second.wait_until("on standby")["address"]
    assert await health_at(waiting) == health_pb2.HealthCheckResponse.NOT_SERVING
    async with clients_of(address, RANKS) as (ada, bob, _), observing(address) as observer:
        await somebody_waits(observer)
        ada_task = await ada.fetch_task()
        bob_task = await bob.fetch_task()
        assert await ada.do(ada_task) is Outcome.ACCEPTED
        os.kill(first.pid, signal.SIGSTOP)

        assert await asyncio.to_thread(second.wait_until_listening) == waiting
        assert await health_at(waiting) == health_pb2.HealthCheckResponse.SERVING
        async with clients_of(waiting, RANKS) as (new_ada, new_bob, _), observing(waiting) as successor:
            await warning_that_nobody_waits(successor)
            assert await new_ada.submit(ada_task, ada.sent[1]) is Outcome.DUPLICATE, "acknowledged updates survive"
            os.kill(first.pid, signal.SIGCONT)
            with pytest.raises(Unavailable):
                await bob.do(bob_task)
            first_again = (await asyncio.to_thread(first.wait_until, "on standby"))["address"]
            assert await new_bob.do(bob_task) is Outcome.ACCEPTED

    second.kill()
    address = await asyncio.to_thread(first.wait_until_listening)
    assert address == first_again
    async with clients_of(address, RANKS) as clients, observing(address) as observer:
        await asyncio.gather(*(client.work() for client in clients))
        rounds = (await observer.status.ListRounds(status_pb2.ListRoundsRequest())).rounds
        assert [record.attempts for record in rounds] == [1, 1], "no round is lost"
    assert first.terminate() == 0


@pytest.mark.nightly
async def test_a_client_that_knows_both_addresses_fails_over(
    start: Start, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    first = start("a")
    address = await asyncio.to_thread(first.wait_until_listening)
    waiting = (await asyncio.to_thread(start("b").wait_until, "on standby"))["address"]
    both = f"{address},{waiting}"
    async with clients_of(both, RANKS) as clients:
        ada = clients[0]
        others = clients[1:]
        retrier = Retrier(tmp_path, Clock())
        tasks = [await client.fetch_task() for client in clients]
        assert await ada.do(tasks[0]) is Outcome.ACCEPTED
        first.kill()
        assert await retrier.run(partial(ada.submit, tasks[0], ada.sent[1])) is Outcome.DUPLICATE
        for client, task in zip(others, tasks[1:], strict=True):
            assert await retrier.run(partial(client.do, task)) is Outcome.ACCEPTED
    await health(connection=Connection(coordinator=both))
    assert capsys.readouterr().out.endswith("serving\n"), "commands fail over, too"


@asynccontextmanager
async def line_to(database: str) -> AsyncIterator[tuple[FaultProxy, str]]:
    """Yield a fault-injecting proxy to the database, and the database URL through that proxy."""
    async with FaultProxy("{0.host}:{0.port}".format(make_url(database))) as line:
        host, _, port = line.address.rpartition(":")
        yield line, make_url(database).set(host=host, port=int(port)).render_as_string(hide_password=False)


@pytest.mark.nightly
async def test_a_coordinator_that_waited_for_a_dead_leader_s_lock_does_not_warn(start: Start, database: str) -> None:
    async with line_to(database) as (line, journal):
        first = start("a", store__journal=journal)
        await asyncio.to_thread(first.wait_until_listening)
        line.hold()  # like a power loss: the database does not see the connection close
        first.kill()
        async with observing(await asyncio.to_thread(start("a").wait_until_listening)) as observer:
            await asyncio.to_thread(renewed, database, 3)
            assert not (await observer.see()).warnings


def renewed(database: str, times: int) -> None:
    """Wait until the leader lock has been renewed `times` times."""
    engine = sql.create_engine(database, isolation_level="AUTOCOMMIT")
    newest = "SELECT max(query_start) FROM pg_stat_activity WHERE query LIKE '%%FILTER (WHERE granted)%%' AND pid <> "
    with engine.connect() as connection:
        seen: set[object] = set()
        while len(seen) <= times:
            seen.add(connection.exec_driver_sql(f"{newest} pg_backend_pid()").scalar())
    engine.dispose()


@pytest.mark.nightly
async def test_a_former_leader_is_unavailable_instead_of_rejecting_requests(start: Start, database: str) -> None:
    async with line_to(database) as (line, journal):
        address = await asyncio.to_thread(start("a", store__journal=journal).wait_until_listening)
        second = start("b")
        await asyncio.to_thread(second.wait_until, "on standby")
        async with clients_of(address, RANKS) as clients:
            await clients[0].fetch_task()
            line.hold()
            line.cut()  # the leader lock is released at once, and the leader notices a few seconds later
            async with clients_of(await asyncio.to_thread(second.wait_until_listening), RANKS) as others:
                task = await others[0].fetch_task()
                with pytest.raises(Unavailable):  # rather than an error about an unknown lease
                    await clients[0].upload(task, b"x" * 100)


async def test_a_standby_with_another_state_folder_is_refused(start: Start, tmp_path: Path) -> None:
    address = await asyncio.to_thread(start("a").wait_until_listening)
    async with clients_of(address, RANKS):  # the first client initializes the federation
        second = start("b", state_dir=str(tmp_path / "another"))
        assert await asyncio.to_thread(second.wait) == ExitCode.USAGE
        assert "all coordinators of a federation need the same state_dir" in "".join(second.output)


async def health_at(address: str) -> int:
    async with observing(address) as observer:
        stub = health_pb2_grpc.HealthStub(observer.channel)
        return int((await stub.Check(health_pb2.HealthCheckRequest())).status)


@pytest.mark.nightly
async def test_a_standby_is_seen_in_the_status_and_ends_at_sigterm(start: Start, tmp_path: Path, database: str) -> None:
    address = start("a").wait_until_listening()
    second = start("b")
    waiting = second.wait_until("on standby")["address"]
    async with observing(address) as observer:
        assert (await somebody_waits(observer)).term == 1
    checks = await asyncio.to_thread(lambda: [*check_coordinator(config_of(tmp_path, store__journal=database), 0.0)])
    assert f"{socket.gethostname()} is the leader; 1 more on standby" in [check.found for check in checks]
    assert await verdict_on_the_ways_to(f"{waiting},{address}") is Verdict.OK
    for is_joining in (False, True):
        found = await verdict_on_the_ways_to(f"{waiting},127.0.0.1:1", is_joining=is_joining)
        assert found is Verdict.FAILED, "the unreachable address may be the leader's"
    assert await asyncio.to_thread(second.terminate) == 0
    async with observing(address) as observer:
        await warning_that_nobody_waits(observer)


async def test_doctor_recognizes_the_port_of_a_local_standby(start: Start, tmp_path: Path, database: str) -> None:
    start("a").wait_until_listening()
    own: dict[str, Any] = {"state_dir": str(tmp_path / "own"), "store__journal": database}
    waiting = start("b", **own, store__blobs="s3://bucket/digits").wait_until("on standby")["address"]
    checks = await asyncio.to_thread(
        lambda: [*check_coordinator(config_of(tmp_path, **own, server__listen=waiting), 0.0)]
    )
    port = next(check for check in checks if check.name == "port")
    assert (port.verdict, port.found) == (Verdict.OK, f"{waiting} is in use by the running coordinator")


async def verdict_on_the_ways_to(addresses: str, *, is_joining: bool = False) -> Verdict:
    target = Target(addresses, None, START_SECONDS, is_join_token=is_joining)
    return worst(await check_connections(target))


async def somebody_waits(observer: Observer) -> status_pb2.FederationStatus:
    async with asyncio.timeout(START_SECONDS):
        while not (status := await observer.see()).standbys:
            pass
    return status


async def warning_that_nobody_waits(observer: Observer) -> None:
    async with asyncio.timeout(START_SECONDS):
        while not any("no standby coordinator is waiting" in warning for warning in (await observer.see()).warnings):
            pass


async def test_a_former_leader_that_waits_for_the_database_exits_on_sigterm(
    start: Start, postgres: str, database: str
) -> None:
    first = start("a")
    address = await asyncio.to_thread(first.wait_until_listening)
    run(database, "UPDATE coordinator_seat SET term = term + 1")
    run(postgres, f"ALTER DATABASE {make_url(database).database} ALLOW_CONNECTIONS false")
    with pytest.raises(RafloraError):
        async with clients_of(address, {"ada": 2}):
            pass
    await asyncio.to_thread(first.wait_until, "beginning anew, to wait for the first place")
    assert await asyncio.to_thread(first.terminate) == -signal.SIGTERM


async def test_a_restarted_coordinator_waits_for_a_database_that_is_unavailable_again(
    start: Start, postgres: str, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(RESTART_VARIABLE, "1")
    run(postgres, f"ALTER DATABASE {make_url(database).database} ALLOW_CONNECTIONS false")
    first = start("a")
    await asyncio.to_thread(first.wait_until, "beginning anew, to wait for the first place")
    run(postgres, f"ALTER DATABASE {make_url(database).database} ALLOW_CONNECTIONS true")
    assert await asyncio.to_thread(first.wait_until_listening)


@pytest.mark.nightly
async def test_waiting_coordinators_report_a_database_outage(start: Start, postgres: str, database: str) -> None:
    first = start("a")
    address = await asyncio.to_thread(first.wait_until_listening)
    waiting = (await asyncio.to_thread(start("b").wait_until, "on standby"))["address"]
    async with observing(address) as observer:
        await somebody_waits(observer)
    cut_off(postgres, database)
    await asyncio.to_thread(first.wait_until, "beginning anew, to wait for the first place")
    with pytest.raises(DatabaseAway, match="the journal's database does not respond"):
        await list_clients(Connection(coordinator=f"{address},{waiting}"))
    with pytest.raises(DatabaseAway):
        async with clients_of(waiting, {"ada": 2}):
            pass


async def test_a_coordinator_that_waits_for_the_manifest_exits_on_sigterm(
    start: Start, tmp_path: Path, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(config_of(tmp_path, store__journal=database)) as address, clients_of(address, {"ada": 2}):
        pass  # the first client initializes the federation
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_REGION"):
        monkeypatch.setenv(name, "any")
    with socket.socket() as silent:  # refuses every connection
        silent.bind(("127.0.0.1", 0))
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{silent.getsockname()[1]}")
        monkeypatch.setenv("AWS_ALLOW_HTTP", "true")
        waiting = start("b", state_dir=str(tmp_path / "another"), store__blobs="s3://bucket/digits")
        await asyncio.to_thread(waiting.wait_until, "nothing can begin without the manifest")
        assert await asyncio.to_thread(waiting.terminate) == 0


@pytest.mark.parametrize("trouble", [TooBusy, Unavailable])
async def test_a_coordinator_retries_if_the_database_is_busy_or_unavailable(
    tmp_path: Path, database: str, trouble: type[RafloraError]
) -> None:
    troubles = [trouble("try again later")]

    def fail_once(step: str) -> None:
        if step == "seat.locked" and troubles:
            raise troubles.pop()

    arm(fail_once)
    try:
        async with serving(config_of(tmp_path, store__journal=database)) as address, observing(address) as observer:
            assert (await observer.see()).term == 1
    finally:
        arm(None)
    assert not troubles


async def test_a_coordinator_that_loses_the_database_during_failover_must_restart(
    tmp_path: Path, postgres: str, database: str
) -> None:
    arm(lambda step: cut_off(postgres, database) if step == "seat.taken" else None)
    try:
        with pytest.raises(NotLeader, match=r"could not continue: .* unreachable"):
            async with serving(config_of(tmp_path, store__journal=database)):
                pass
    finally:
        arm(None)


def test_a_lost_database_gives_a_clear_error_and_no_library_logs(
    postgres: str, database: str, caplog: pytest.LogCaptureFixture
) -> None:
    journal = SqlJournal(database)
    seat = LeaderLock(database, "digits", "a")
    place = seat.take(1.0)
    assert place is not None
    journal.serve_in(place.number)
    arm(lambda step: cut_off(postgres, database) if step == "journal.committing" else None)
    try:
        with pytest.raises(NotLeader, match="lost the journal's server during a commit"):
            journal.append("digits", entries(1, 1))
    finally:
        arm(None)
        journal.close()
        seat.close()
    assert not caplog.records


def cut_off(postgres: str, database: str) -> None:
    run(postgres, f"ALTER DATABASE {make_url(database).database} ALLOW_CONNECTIONS false")
    run(postgres, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname LIKE 'raflora_test_%%'")


def run(url: str, statement: str) -> None:
    engine = sql.create_engine(url, isolation_level="AUTOCOMMIT")
    with engine.connect() as connection:
        connection.exec_driver_sql(statement)
    engine.dispose()


def test_who_is_not_the_first_any_more_writes_nothing(database: str) -> None:
    journals = [SqlJournal(database) for _ in range(2)]
    seats = [LeaderLock(database, "digits", name) for name in "ab"]
    old, new = journals
    first = seats[0].take(1.0)
    assert first is not None
    old.serve_in(first.number)
    old.append("digits", entries(1, 2))
    assert seats[1].take(0.1) is None, "there is only one leader"
    seats[0].leave()
    second = seats[1].take(1.0)
    assert second is not None
    assert second.number > first.number
    with pytest.raises(NotLeader):  # even though the new leader has not written yet
        old.append("digits", [entry(3)])
    with pytest.raises(NotLeader):
        old.save_snapshot("digits", 2, "{}")
    with pytest.raises(NotLeader):
        seats[0].renew(first.number)
    new.serve_in(second.number)
    new.append("digits", [entry(3)])
    assert list(new.read("digits")) == entries(1, 3)
    for used in (*journals, *seats):
        used.close()
