"""kill -9 at the steps that test_kills.py does not reach: enrollment, the operator's commands, backup and restore.

Each operation is killed once at every step of its fault-free run, and then the same command is run again.
"""

import asyncio
import shutil
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from pathlib import Path

import pytest
import pytest_asyncio
from coordinators import clients_of, config_of, serving, settings_of, to_toml
from faults.account import killed_elsewhere, owed_by
from faults.enrollment import House, no_parts_in
from faults.kills import Nursery, nursery
from faults.processes import Life, Lives, living

from raflora.cli.support.errors import ExitCode
from raflora.common.auth.certificates import check_pair, read_certificate
from raflora.common.auth.identity_folder import IdentityFolder
from raflora.common.auth.join_token import parse_join_token
from raflora.common.errors import Revoked
from raflora.common.settings import load_settings
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.events import LeasesSkipped
from raflora.coordinator.identity.authority import load_authority
from raflora.coordinator.identity.registry import Registry
from raflora.coordinator.stores.backup import JOURNAL_FILE
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.coordinator.stores.event_codec import event_of
from raflora.coordinator.stores.journal import SqlJournal
from raflora.coordinator.stores.replay import replay
from raflora.worker.agent.auth.certificates import identity_in

pytestmark = [pytest.mark.search, pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.asyncio(loop_scope="module")]
AT_ONCE = 4  # scenes that run concurrently
MOST_OF_A_LIFE_SECONDS = 25 * 86_400.0  # for a certificate that is valid for 30 days


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def place() -> AsyncIterator[Nursery]:
    async with nursery() as nursery_:
        yield nursery_


@pytest_asyncio.fixture(loop_scope="module")
async def lives(tmp_path: Path, place: Nursery) -> AsyncIterator[Lives]:
    folder = tmp_path / "lives"
    folder.mkdir()
    async with living(place, folder) as lives_:
        yield lives_


async def at_each(numbers: Iterable[int], scene: Callable[[int], Awaitable[None]]) -> None:
    """Run the scene for every number, a few at a time."""
    places = asyncio.Semaphore(AT_ONCE)

    async def play(number: int) -> None:
        async with places:
            await scene(number)

    async with asyncio.TaskGroup() as group:
        for number in numbers:
            group.create_task(play(number))


# ---------------------------------------------------------------- enrollment


async def test_a_worker_killed_in_enrollment_ends_with_one_key(tmp_path: Path, lives: Lives) -> None:
    house = House(tmp_path / "house", lives)
    assert await house.open().until_ready()
    house.invite("first")
    steps = (await house.comes_in("first")).steps
    house.check_in("first")

    async def scene(number: int) -> None:
        site = f"site-{number}"
        house.invite(site)
        await lives.killed(house.send(site, f"kill@{number}"))
        key = house.key_of(site)
        await house.comes_in(site)
        assert key in {None, house.key_of(site)}
        house.check_in(site)

    await at_each(range(1, steps.index("identity.certificate_written") + 2), scene)
    no_parts_in(house.identities.folder)
    assert lives.killed_at & killed_elsewhere() == owed_by("test_a_worker_killed_in_enrollment_ends_with_one_key")


async def test_a_coordinator_killed_in_enrollment_admits_one_key(tmp_path: Path, lives: Lives) -> None:
    house = House(tmp_path / "undisturbed", lives)
    coordinator = house.open()
    assert await coordinator.until_ready()
    house.invite("clinic")
    await house.comes_in("clinic")
    steps = coordinator.steps

    async def scene(number: int) -> None:
        house = House(tmp_path / f"house-{number}", lives)
        house.invite(site := f"clinic-{number}")
        coordinator = house.open(f"kill@{number}")
        assert await coordinator.until_ready()
        worker = house.send(site)
        await lives.killed(coordinator)
        again = house.open()
        assert await worker.until_ready(), worker.said
        await lives.kill(worker)
        house.check_in(site)
        house.invite("another")  # the next write cleans up
        no_parts_in(house.identities.folder)
        await lives.kill(again)

    await at_each(range(1, steps.index("identity.answering") + 2), scene)
    assert lives.killed_at & killed_elsewhere() == owed_by("test_a_coordinator_killed_in_enrollment_admits_one_key")


async def test_a_worker_killed_in_renewal_stays_enrolled_with_its_key(tmp_path: Path, lives: Lives) -> None:
    house = House(tmp_path / "house", lives)
    assert await house.open().until_ready()

    async def renews(site: str, plan: str) -> list[str]:
        life = house.send(site, plan, MOST_OF_A_LIFE_SECONDS)
        await lives.killed(life)
        return life.steps

    house.let_in("first")
    renewed = "kill@identity.certificate_written"
    steps = await renews("first", renewed)

    async def scene(number: int) -> None:
        house.let_in(site := f"site-{number}")
        key = house.key_of(site)
        first = identity_in(house.folder / site).tls.read().certificate
        await renews(site, f"kill@{number},{renewed}")
        await renews(site, renewed)
        assert identity_in(house.folder / site).tls.read().certificate != first
        await house.comes_in(site)
        assert house.key_of(site) == key
        house.check_in(site)

    await at_each(range(1, len(steps) + 1), scene)


# ---------------------------------------------------------------- the operator's commands


async def test_a_killed_init_resumes_with_if_missing(tmp_path: Path, lives: Lives) -> None:
    command = ("--name", "127.0.0.1", "--if-missing")
    steps = (await lives.command("init", tmp_path / "first", *command)).steps
    check_initialised(tmp_path / "first", is_whole=True)

    async def scene(number: int) -> None:
        folder = tmp_path / f"fed-{number}"
        assert (await lives.command("init", folder, *command, plan=f"kill@{number}")).ended.result() == -signal.SIGKILL
        check_initialised(folder, is_whole=False)
        again = await lives.command("init", folder, *command)
        assert again.ended.result() == ExitCode.OK, again.said
        check_initialised(folder, is_whole=True)
        assert sorted(path.name for path in folder.iterdir()) == [
            ".created-in",
            "authority",
            "federation.toml",
            "operator",
        ]
        no_parts_in(folder)

    await at_each(range(1, len(steps) + 1), scene)


def check_initialised(folder: Path, *, is_whole: bool) -> None:
    """Check that everything that exists under its final name is complete."""
    authority = folder / "authority"
    operator = folder / "operator"
    settings = folder / "federation.toml"
    if is_whole or authority.exists():
        load_authority(authority, lambda: 0.0)
        assert (authority / "address").read_text() == "127.0.0.1:7070\n"
    if is_whole or operator.exists():
        check_identity(operator, authority)
    if is_whole or settings.exists():
        assert load_settings(CoordinatorConfig, settings, environ={}).server.identity is not None


def check_identity(folder: Path, authority: Path) -> None:
    """Check that all files exist and match, and that the registry accepts the certificate."""
    IdentityFolder(folder).check()
    pem = IdentityFolder(folder).tls.read()
    assert pem.certificate
    assert pem.key
    check_pair(pem.certificate, pem.key)
    Registry(authority).check(read_certificate(pem.certificate))
    assert IdentityFolder(folder).address == "127.0.0.1:7070"


@pytest_asyncio.fixture(loop_scope="module")
async def fed(tmp_path: Path, lives: Lives) -> Path:
    """A folder created by `raflora init`, for tests to copy."""
    await lives.command("init", tmp_path / "fed", "--name", "127.0.0.1")
    return tmp_path / "fed"


def works(token: str, authority: Path) -> None:
    """Check that the registry accepts the token."""
    Registry(authority).check(read_certificate(parse_join_token(token).certificate.encode()))


async def test_rerunning_a_killed_site_add_writes_a_valid_token(tmp_path: Path, lives: Lives, fed: Path) -> None:
    async def add(folder: Path, plan: str = "") -> Life:
        out = ("--out", folder / "token", "--if-missing")
        return await lives.command("site", "add", "clinic-a", "--folder", folder, *out, plan=plan)

    steps = (await add(copied(fed, tmp_path / "first"))).steps

    async def scene(number: int) -> None:
        folder = copied(fed, tmp_path / f"fed-{number}")
        assert (await add(folder, f"kill@{number}")).ended.result() == -signal.SIGKILL
        if (folder / "token").exists():
            works((folder / "token").read_text(), folder / "authority")
        again = await add(folder)
        assert again.ended.result() == ExitCode.OK, again.said
        works((folder / "token").read_text(), folder / "authority")
        no_parts_in(folder)

    await at_each(range(1, len(steps) + 1), scene)


async def test_a_site_add_killed_before_printing_its_token_can_be_repeated(
    tmp_path: Path, lives: Lives, fed: Path
) -> None:
    async def add(folder: Path, *more: str, plan: str = "") -> Life:
        return await lives.command("site", "add", "clinic-a", "--folder", folder, *more, plan=plan)

    steps = (await add(copied(fed, tmp_path / "first"))).steps

    async def scene(number: int) -> None:
        folder = copied(fed, tmp_path / f"fed-{number}")
        killed = await add(folder, plan=f"kill@{number}")
        assert killed.ended.result() == -signal.SIGKILL
        assert killed.said == "", "a token was printed that may not be known"
        again = await add(folder)
        if again.ended.result() != ExitCode.OK:
            assert "site clinic-a already exists; --again replaces its token" in again.said
            again = await add(folder, "--again")
        works(next(line for line in again.said.splitlines() if line.startswith("raflora-join-")), folder / "authority")
        no_parts_in(folder)

    await at_each(range(1, len(steps) + 1), scene)


async def test_rerunning_a_killed_site_revoke_revokes_the_site(tmp_path: Path, lives: Lives, fed: Path) -> None:
    added = await lives.command("site", "add", "clinic-a", "--folder", fed)
    token = next(line for line in added.said.splitlines() if line.startswith("raflora-join-"))

    async def revoke(folder: Path, plan: str = "") -> Life:
        return await lives.command("site", "revoke", "clinic-a", "--folder", folder, plan=plan)

    steps = (await revoke(copied(fed, tmp_path / "first"))).steps

    async def scene(number: int) -> None:
        folder = copied(fed, tmp_path / f"fed-{number}")
        assert (await revoke(folder, f"kill@{number}")).ended.result() == -signal.SIGKILL
        assert [site.name for site in Registry(folder / "authority").sites()] == ["clinic-a"]
        again = await revoke(folder)
        assert again.ended.result() == ExitCode.OK, again.said
        with pytest.raises(Revoked):
            works(token, folder / "authority")
        no_parts_in(folder)

    await at_each(range(1, len(steps) + 1), scene)


@pytest.mark.parametrize("again", [(), ("--again",)], ids=["new", "again"])
async def test_rerunning_a_killed_access_add_leaves_a_complete_identity(
    tmp_path: Path, lives: Lives, fed: Path, again: tuple[str, ...]
) -> None:
    async def add(folder: Path, plan: str = "") -> Life:
        words = ("eve", folder / "eve", "--role", "observer", "--folder", folder)
        return await lives.command("access", "add", *words, *again, plan=plan)

    if again:
        await add(fed)
    steps = (await add(copied(fed, tmp_path / "first"))).steps

    async def scene(number: int) -> None:
        folder = copied(fed, tmp_path / f"fed-{number}")
        assert (await add(folder, f"kill@{number}")).ended.result() == -signal.SIGKILL
        if not again and IdentityFolder(folder / "eve").is_complete:
            check_identity(folder / "eve", folder / "authority")
        second = await add(folder)
        if second.ended.result() != ExitCode.OK:
            assert "already holds an identity" in second.said
        check_identity(folder / "eve", folder / "authority")
        no_parts_in(folder)

    await at_each(range(1, len(steps) + 1), scene)


def copied(source: Path, target: Path) -> Path:
    shutil.copytree(source, target)
    return target


# ---------------------------------------------------------------- backup and restore


@pytest_asyncio.fixture(loop_scope="module")
async def played(tmp_path: Path) -> Path:
    """The settings file of a federation of one round that is over."""
    changes = {"rounds__num_rounds": 1, "rounds__min_clients": 1}
    async with serving(config_of(tmp_path, **changes)) as address, clients_of(address, {"ada": 2}) as (ada,):
        await ada.work()
    (tmp_path / "authority" / "sites").mkdir(parents=True)
    (tmp_path / "authority" / "ca.key").write_bytes(b"secret")
    (tmp_path / "authority" / "sites" / "ada.json").write_bytes(b"{}")
    identity = to_toml({"server.identity": {"folder": str(tmp_path / "authority")}})
    (tmp_path / "federation.toml").write_text(to_toml(settings_of(tmp_path, **changes)) + identity)
    return tmp_path / "federation.toml"


async def test_a_killed_backup_is_never_treated_as_complete(tmp_path: Path, lives: Lives, played: Path) -> None:
    steps = (await lives.command("backup", played, tmp_path / "first")).steps

    async def scene(number: int) -> None:
        made = tmp_path / f"backup-{number}"
        state = tmp_path / f"state-{number}"
        assert (await lives.command("backup", played, made, plan=f"kill@{number}")).ended.result() == -signal.SIGKILL
        restored = await lives.command("restore", made, state)
        if (made / "backup.json").exists():
            assert restored.ended.result() == ExitCode.OK, restored.said
            check_state(state)
        else:
            assert restored.ended.result() == ExitCode.USAGE
            assert "not a complete backup" in restored.said
            assert not state.exists()

    await at_each(range(1, len(steps) + 1), scene)
    again = await lives.command("backup", played, tmp_path / "backup-1")
    assert "already exists; choose a new folder" in again.said
    assert (await lives.command("backup", played, tmp_path / "last")).ended.result() == ExitCode.OK
    assert (await lives.command("restore", tmp_path / "last", tmp_path / "state")).ended.result() == ExitCode.USAGE
    assert (await lives.command("restore", tmp_path / "last", tmp_path / "state-of-last")).ended.result() == ExitCode.OK
    check_state(tmp_path / "state-of-last")
    assert lives.killed_at & killed_elsewhere() == owed_by("test_a_killed_backup_is_never_treated_as_complete")


async def test_a_killed_restore_left_nothing_or_everything(tmp_path: Path, lives: Lives, played: Path) -> None:
    await lives.command("backup", played, tmp_path / "backup")

    async def restore(folder: Path, plan: str = "") -> Life:
        to = (folder / "state", "--authority", folder / "authority")
        return await lives.command("restore", tmp_path / "backup", *to, plan=plan)

    steps = (await restore(tmp_path / "first")).steps

    async def scene(number: int) -> None:
        folder = tmp_path / f"restored-{number}"
        assert (await restore(folder, f"kill@{number}")).ended.result() == -signal.SIGKILL
        if was_there := (folder / "state").exists():
            check_state(folder / "state")
        again = await restore(folder)
        if was_there:
            assert "exists and is not empty; a restore never overwrites anything" in again.said
        else:
            assert again.ended.result() == ExitCode.OK, again.said
        check_state(folder / "state")
        assert (folder / "authority" / "ca.key").read_bytes() == b"secret"
        assert (folder / "authority" / "sites" / "ada.json").read_bytes() == b"{}"
        left = {path.name.partition("-")[0] for path in folder.iterdir()} - {"state", "authority"}
        assert left <= {"state.restoring", "authority.restoring"}, "the documentation says to delete only these"

    await at_each(range(1, len(steps) + 1), scene)
    assert lives.killed_at & killed_elsewhere() >= owed_by("test_a_killed_restore_left_nothing_or_everything")


def check_state(state_dir: Path) -> None:
    """Check that a coordinator can resume from this state, whose last event skips leases."""
    journal = SqlJournal(f"sqlite:///{state_dir / JOURNAL_FILE}")
    try:
        assert isinstance(event_of(list(journal.read("digits"))[-1]), LeasesSkipped)
        state, _, _ = replay("digits", journal)
        blobs = FileBlobs(state_dir / "blobs")
        for digest in state.required_blobs:
            blobs.verify(digest)
    finally:
        journal.close()
