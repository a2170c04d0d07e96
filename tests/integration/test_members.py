"""An authenticated member cannot flood the coordinator's journal or log, or stay after it is revoked."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from coordinators import (
    BASE_MODEL,
    SPEC,
    NumpyClient,
    Observer,
    clients_of,
    config_of,
    entries_of,
    global_adapter,
    observing,
    serving,
)  # fmt: skip
from identities import House, Identities, channel_as, request_of
from structlog.testing import capture_logs

from raflora.common.auth.certificates import new_key
from raflora.common.auth.identity import Role
from raflora.common.errors import InvalidRequest, QuotaExceeded, TooBusy
from raflora.common.lora.adapter import Adapter, Factors
from raflora.common.lora.codec import Layout, decode, digest_of, encode
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.evolve import evolve
from raflora.coordinator.federation.state import REVOKED, State
from raflora.coordinator.membership import revocation
from raflora.coordinator.membership.rate_limit import BURST
from raflora.coordinator.stores.event_codec import event_of
from raflora.v1 import status_pb2
from raflora.worker.agent.messages import Blob, JoinDetails, Outcome, RankProfile
from raflora.worker.agent.transport.client import CoordinatorClient, Credentials
from raflora.worker.config import CoordinatorAddress

pytestmark = pytest.mark.search


@asynccontextmanager
async def eve_at(folder: Path, **changes: Any) -> AsyncIterator[tuple[CoordinatorConfig, NumpyClient]]:
    """A federation of which eve is the only member."""
    config = config_of(folder, rounds__min_clients=1, **changes)
    async with serving(config) as address, clients_of(address, {"eve": 4}) as (eve,):
        yield config, eve


async def until_refused(attempt: Any) -> int:
    """Return the number of attempts that succeeded before a rejection, at most ten times the burst size."""
    for count in range(10 * BURST):
        try:
            await attempt(count)
        except QuotaExceeded:
            return count
    return 10 * BURST


async def test_profile_changes_are_rate_limited(tmp_path: Path) -> None:
    async with eve_at(tmp_path) as (config, eve):

        async def join(count: int) -> None:
            profile = RankProfile(4, "x" * 200, 1 << 30, 100 + count)
            await eve.rpc.join(JoinDetails(1, profile, BASE_MODEL, SPEC))

        assert BURST <= await until_refused(join) < 2 * BURST
        before = len(entries_of(config))
        with pytest.raises(TooBusy):
            await join(10_000)
        assert len(entries_of(config)) == before
        assert (await eve.fetch_task()).round == 1, "and it may still work"


async def test_leaving_and_rejoining_is_rate_limited(tmp_path: Path) -> None:
    async with eve_at(tmp_path) as (config, eve):

        async def turn(_: int) -> None:
            await eve.rpc.leave(30.0)
            await eve.join()

        assert await until_refused(turn) < 2 * BURST
        assert len(entries_of(config)) < 3 * BURST


async def test_asking_for_the_same_task_again_records_nothing(tmp_path: Path) -> None:
    async with eve_at(tmp_path) as (config, eve):
        first = await eve.fetch_task()
        before = len(entries_of(config))
        for _ in range(3 * BURST):
            assert (await eve.fetch_task()).lease_token == first.lease_token
        assert len(entries_of(config)) == before
        assert await eve.do(first) is Outcome.ACCEPTED


async def test_new_leases_for_a_restarting_worker_are_rate_limited(tmp_path: Path) -> None:
    async with eve_at(tmp_path) as (_, eve):
        tokens: list[int] = []

        async def poll(_: int) -> None:
            await eve.restart()
            tokens.append((await eve.fetch_task()).lease_token)

        assert await until_refused(poll) < 2 * BURST
        assert sorted(set(tokens)) == tokens, "each lease supersedes the previous one"


async def test_the_rate_limit_does_not_slow_fast_rounds(tmp_path: Path) -> None:
    async with eve_at(tmp_path, rounds__num_rounds=BURST + 5) as (_, eve):
        await eve.work()
        assert len(eve.sent) == BURST + 5


async def test_a_failure_under_a_lease_that_is_not_held_is_not_logged(tmp_path: Path) -> None:
    async with eve_at(tmp_path) as (_, eve):
        task = await eve.fetch_task()
        with capture_logs() as lines:
            for token in (0, task.lease_token + 1):
                await eve.rpc.fail_task(token, "flood", "y" * 500)
        assert not [line for line in lines if line["event"] == "task failed"]
        with capture_logs() as lines:
            await eve.rpc.fail_task(task.lease_token, "out_of_memory", "rank 4")
        assert [line["failure"] for line in lines if line["event"] == "task failed"] == ["out_of_memory: rank 4"]


async def test_refusals_with_varying_messages_are_logged_once_a_minute(tmp_path: Path) -> None:
    async with eve_at(tmp_path) as (_, eve):
        task = await eve.fetch_task()
        with capture_logs() as lines:
            for count in range(50):
                with pytest.raises(InvalidRequest, match=f"no digest {count}"):
                    await eve.rpc.begin_upload(task.lease_token, Blob(f"no digest {count}", 5))
        assert len([line for line in lines if line["event"] == "refused"]) <= 1


# ---------------------------------------------------------------- certificates


@asynccontextmanager
async def house_of(folder: Path, **changes: Any) -> AsyncIterator[House]:
    identities = Identities(folder / "authority")
    config = config_of(folder / "federation", server__identity=identities.settings(), rounds__num_rounds=1, **changes)
    async with serving(config) as address:
        yield House(address, identities, config)


@asynccontextmanager
async def member_of(house: House, site: str) -> AsyncIterator[NumpyClient]:
    """Add a site, and yield its only worker after it has joined."""
    pem = await house.enrol(house.identities.joining(site), new_key())
    client = NumpyClient(house.address, site, 4)
    await client.rpc.close()
    where = CoordinatorAddress(address=house.address)
    who = Credentials(site, client.enrol_key, "0")
    client.rpc = CoordinatorClient(where, who, join_token=pem)
    try:
        await client.join()
        yield client
    finally:
        await client.rpc.close()


@asynccontextmanager
async def looking_on(house: House) -> AsyncIterator[Observer]:
    async with channel_as(house.address, house.identities.person("olga", Role.OBSERVER)) as channel:
        yield Observer(channel)


async def membership_of(observer: Observer, client_id: str) -> tuple[str, str]:
    clients = (await observer.status.ListClients(status_pb2.ListClientsRequest())).clients
    return next((c.membership, c.last_failure) for c in clients if c.client_id == client_id)


def contributions_in(config: CoordinatorConfig) -> set[str]:
    """The digests of all updates that went into a published adapter."""
    state = State()
    for entry in entries_of(config):
        state = evolve(state, event_of(entry))
    return {c.update.digest for record in state.history for c in record.contributions}


async def huge_update(client: NumpyClient) -> str:
    """Submit an update that would be obvious in an adapter, and return its digest."""
    task = await client.fetch_task()
    trained = decode(await client.train(task), Layout(SPEC, task.lora_rank), client.client_id)
    modules = {name: Factors(f.lora_A, np.full_like(f.lora_B, 999.0)) for name, f in trained.modules.items()}
    content = encode(Adapter(modules, trained.tensors))
    await client.upload(task, content)
    assert await client.submit(task, content) is Outcome.ACCEPTED
    return digest_of(content)


async def test_a_revoked_site_leaves_the_open_round_without_another_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(revocation, "_CHECK_SECONDS", 0.01)
    async with (
        house_of(tmp_path) as house,
        member_of(house, "ada") as ada,
        member_of(house, "bob") as bob,
        member_of(house, "dan") as dan,
        looking_on(house) as observer,
    ):
        revoked = await huge_update(dan)
        house.identities.registry.revoke_site("dan")
        async with asyncio.timeout(30):
            while (await membership_of(observer, "dan"))[0] != "revoked":
                pass  # each check waits for a response, which paces the loop
        assert await membership_of(observer, "dan") == ("revoked", REVOKED)
        assert (await observer.see()).clients_known == 2
        for client in (ada, bob):
            assert await client.do(await client.fetch_task()) is Outcome.ACCEPTED
        status = await observer.finished()
        assert revoked not in contributions_in(house.config)
        assert len(contributions_in(house.config)) == 2
        merged = global_adapter(house.config, status.adapter_digest)
        assert max(float(np.abs(f.lora_B @ f.lora_A).max()) for f in merged.modules.values()) < 10.0
        assert [e.kind for e in entries_of(house.config)].count("ClientRevoked") == 1


async def test_a_round_that_closes_right_after_a_revocation_excludes_the_revoked_update(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(revocation, "_CHECK_SECONDS", 1e6)  # only the check before aggregation remains
    async with (
        house_of(tmp_path, rounds__min_clients=2) as house,
        member_of(house, "ada") as ada,
        looking_on(house) as observer,
    ):
        async with member_of(house, "dan") as dan:
            revoked = await huge_update(dan)
            house.identities.registry.revoke_site("dan")
            assert await ada.do(await ada.fetch_task()) is Outcome.ACCEPTED
        async with member_of(house, "dan") as dan:  # the operator enrolls dan again, with the same name and a new key
            assert (await membership_of(observer, "dan"))[0] == "active"
            task = await dan.fetch_task()
            assert (task.round, task.attempt) == (1, 2)
            await asyncio.gather(ada.work(), dan.do(task))
            await observer.finished()
        assert revoked not in contributions_in(house.config)
        assert len(contributions_in(house.config)) == 2


async def test_certificate_renewals_are_rate_limited(tmp_path: Path) -> None:
    async with house_of(tmp_path) as house:
        key = new_key()
        pem = await house.enrol(house.identities.joining("eve"), key)
        where = CoordinatorAddress(address=house.address)
        client = CoordinatorClient(where, Credentials("eve", "key-of-eve", "0"), join_token=pem)
        with capture_logs() as lines:
            renewed = await until_refused(lambda _: client.renew(request_of(key)))
        await client.close()
        assert BURST <= renewed < 2 * BURST
        assert len([line for line in lines if line["event"] == "certificate renewed"]) == renewed


async def test_a_site_that_prepares_is_named_until_it_joins(tmp_path: Path) -> None:
    async with serving(config_of(tmp_path)) as address, observing(address) as observer:
        ada = NumpyClient(address, "ada", 2)
        prober = NumpyClient(address, "prober", 2)
        await prober.rpc.handshake(is_joining=False)
        assert "preparing" not in (await observer.see()).explanation
        await ada.rpc.handshake()
        assert (await observer.see()).explanation.endswith(
            "; preparing model and data, or waiting for a shared device: ada"
        )
        await ada.join()
        assert "preparing" not in (await observer.see()).explanation
        for client in (ada, prober):
            await client.rpc.close()


async def test_why_a_site_cannot_join_is_shown_to_observers_but_not_to_other_sites(tmp_path: Path) -> None:
    async with (
        house_of(tmp_path, rounds__min_clients=3) as house,
        member_of(house, "ada") as ada,
        member_of(house, "dan") as dan,
        looking_on(house) as observer,
    ):
        await dan.rpc.leave(30.0)
        await dan.rpc.leave(30.0, "updates leave in masked sums alone")
        await dan.rpc.handshake(is_joining=False)  # a handshake without joining, as in `raflora doctor`
        told = await observer.see()
        assert told.explanation.endswith("; not taking part: dan")
        why = "a worker could not join: client 'dan': updates leave in masked sums alone"
        assert why in told.warnings
        assert "dan" not in (await ada.rpc.poll_task(0.0)).status_sentence
        await dan.join()
        told = await observer.see()
        assert "not taking part" not in told.explanation
        assert why not in told.warnings
