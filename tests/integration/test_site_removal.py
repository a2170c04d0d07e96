"""An operator permanently removes a site with one command while rounds continue."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from coordinators import NumpyClient, Observer, clients_of, config_of, entries_of, observing
from identities import House, Identities, channel_as, serving
from structlog.testing import capture_logs

from raflora.cli.main import main
from raflora.common.auth.certificates import new_key
from raflora.common.auth.identity import Role
from raflora.common.auth.identity_folder import ADDRESS_FILE, AUTHORITY_FILE, CERTIFICATE_FILE, KEY_FILE, IdentityFolder
from raflora.common.errors import Evicted, Revoked
from raflora.common.transport.channel import Pem
from raflora.coordinator.stores.backup import JOURNAL_FILE, BackupSource, back_up, restore
from raflora.v1 import status_pb2
from raflora.worker.agent.messages import Outcome
from raflora.worker.agent.transport.client import CoordinatorClient, Credentials
from raflora.worker.config import CoordinatorAddress

pytestmark = pytest.mark.search


def flags_of(folder: Path, pem: Pem) -> list[str]:
    """Write the TLS files and return the command-line flags that name them."""
    folder.mkdir()
    parts = {"ca-file": pem.authority, "certificate-file": pem.certificate, "key-file": pem.key}
    for name, content in parts.items():
        (folder / name).write_bytes(content or b"")
    return [word for name in parts for word in (f"--{name}", str(folder / name))]


@asynccontextmanager
async def member_of(house: House, site: str, pem: Pem | None = None) -> AsyncIterator[NumpyClient]:
    """Yield a site's only worker, already joined. Without `pem`, the site is invited and enrolled first."""
    pem = pem or await house.enrol(house.identities.joining(site), new_key())
    client = NumpyClient(house.address, site, 4)
    await client.rpc.close()
    where = CoordinatorAddress(address=house.address)
    client.rpc = CoordinatorClient(where, Credentials(site, client.enrol_key, "0"), join_token=pem)
    try:
        await client.join()
        yield client
    finally:
        await client.rpc.close()


async def run(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, str, str]:
    with capture_logs():  # the coordinator in this process logs to the same stream
        status = await asyncio.to_thread(main, arguments)
    said = capsys.readouterr()
    return status, said.out, said.err


async def standing_of(observer: Observer, client_id: str) -> str:
    clients = (await observer.status.ListClients(status_pb2.ListClientsRequest())).clients
    return next(c.membership for c in clients if c.client_id == client_id)


async def test_a_removed_site_leaves_only_its_contribution_to_published_adapters(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    identities = Identities(tmp_path / "authority")
    config = config_of(tmp_path / "fed", server__identity=identities.settings(), rounds__evaluate_every=1)
    operator = identities.person("olga", Role.OPERATOR)
    flags = flags_of(tmp_path / "olga", operator)
    async with serving(config) as address:
        house = House(address, identities, config)
        remove = ("site", "remove", "dan", "--coordinator", address, *flags)
        async with (
            member_of(house, "ada") as ada,
            member_of(house, "bob") as bob,
            member_of(house, "dan") as dan,
            channel_as(address, operator) as channel,
        ):
            observer = Observer(channel)
            for _ in range(2):  # trains round 1, and evaluates it
                for client in (ada, bob, dan):
                    assert await client.do(await client.fetch_task()) is Outcome.ACCEPTED
            assert await dan.do(await dan.fetch_task()) is Outcome.ACCEPTED
            sent = [path for path in config.state_dir.rglob("*") if path.is_file() and path.read_bytes() == dan.sent[2]]
            assert sent, "its update for round 2 is stored"

            before = len(entries_of(config))
            status, out, _ = await run(capsys, *remove, "--preview")
            assert (status, len(entries_of(config))) == (0, before)
            assert "its update for round 2" in out
            assert "its contribution to every adapter since round 1 (1 update)" in out

            status, out, _ = await run(capsys, *remove, "--format", "json")
            said = json.loads(out)
            assert (status, said["had_identity"], said["dropped_round"]) == (0, True, 2)
            assert said["clients"] == [
                {"client_id": "dan", "rounds": [1], "evaluations": [1], "is_in_head": False, "is_in_bases": False}
            ]
            assert not [path for path in sent if path.exists()]
            site = identities.registry.site("dan")
            assert site is not None
            assert (site.has_withdrawn, dict(site.keys), dict(site.token.keys)) == (True, {}, {})
            with pytest.raises(Revoked):
                await dan.rpc.poll_task(0.0)

            assert await standing_of(observer, "dan") == "withdrawn"
            rounds = (await observer.status.ListRounds(status_pb2.ListRoundsRequest())).rounds
            assert [e.client_id for e in rounds[0].evaluations] == ["ada", "bob"]
            assert [c.client_id for c in rounds[0].contributions] == ["ada", "bob", "dan"]
            parts = {AUTHORITY_FILE: operator.authority, CERTIFICATE_FILE: operator.certificate, KEY_FILE: operator.key}
            for name, content in {**parts, ADDRESS_FILE: address.encode()}.items():
                IdentityFolder(tmp_path / "operator").write(name, content or b"")
            for folder in (tmp_path, tmp_path / "authority"):  # the other commands accept both, too
                status, out, _ = await run(capsys, "site", "remove", "dan", "--folder", str(folder))
                again = out.splitlines()[-1]
                assert (status, again) == (0, "site dan was already removed; there is nothing more to delete")
            await asyncio.gather(ada.work(), bob.work())
            assert (await observer.finished()).round == 2
    async with serving(config) as address, channel_as(address, operator) as channel:
        assert await standing_of(Observer(channel), "dan") == "withdrawn"
        async with member_of(House(address, identities, config), "dan"):  # invited again
            assert await standing_of(Observer(channel), "dan") == "active"


async def test_without_certificates_a_removed_client_cannot_rejoin_either(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with (
        serving(config_of(tmp_path)) as address,
        clients_of(address, {"ada": 2, "dan": 4}) as (_, dan),
        observing(address) as observer,
    ):
        status, _, said = await run(capsys, "site", "remove", "nobody", "--coordinator", address)
        assert (status, said.startswith("site 'nobody' never joined; known: ada, dan")) == (3, True)
        status, out, _ = await run(capsys, "site", "remove", "dan", "--coordinator", address)
        assert (status, out.splitlines()[-1]) == (
            0,
            "kept: its name in the journal and the log; it contributed to no adapter",
        )
        with pytest.raises(Evicted, match="withdrawn"):
            await dan.join()
        assert await standing_of(observer, "dan") == "withdrawn"


async def test_a_backup_from_before_a_site_s_first_round_gives_an_adapter_without_that_site(tmp_path: Path) -> None:
    identities = Identities(tmp_path / "authority")
    rounds = {"num_rounds": 3, "min_clients": 2}
    config = config_of(tmp_path / "fed", server__identity=identities.settings(), rounds=rounds)
    async with serving(config) as address:
        house = House(address, identities, config)
        tls_credentials = {
            site: await house.enrol(identities.joining(site), new_key()) for site in ("ada", "bob", "dan")
        }
        async with (
            member_of(house, "ada", tls_credentials["ada"]) as ada,
            member_of(house, "bob", tls_credentials["bob"]) as bob,
        ):
            for client in (ada, bob):
                await client.do(await client.fetch_task())
            await ada.fetch_task()  # round 1 is published
            source = BackupSource(config.name, config.state_dir, config.state_dir / JOURNAL_FILE)
            await asyncio.to_thread(back_up, source, tmp_path / "backup")
            async with member_of(house, "dan", tls_credentials["dan"]) as dan:
                await asyncio.gather(ada.work(), bob.work(), dan.work())
    assert 3 in dan.sent
    identities.registry.remove_site("dan")

    restored = config.model_copy(update={"state_dir": tmp_path / "restored"})
    restore(tmp_path / "backup", restored.state_dir)
    async with serving(restored) as address:
        house = House(address, identities, restored)
        with pytest.raises(Revoked):
            async with member_of(house, "dan", tls_credentials["dan"]):
                pass
        async with (
            member_of(house, "ada", tls_credentials["ada"]) as ada,
            member_of(house, "bob", tls_credentials["bob"]) as bob,
        ):
            await asyncio.gather(ada.work(), bob.work())
        async with channel_as(address, identities.person("olga", Role.OPERATOR)) as channel:
            rounds_of = (await Observer(channel).status.ListRounds(status_pb2.ListRoundsRequest())).rounds
    assert [[c.client_id for c in done.contributions] for done in rounds_of] == [["ada", "bob"]] * 3
