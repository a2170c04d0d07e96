"""A federation resumes from a backup of a running coordinator, and work issued after the backup does no harm."""

import asyncio
import json
import os
import shutil
import sqlite3
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from coordinators import (
    CoordinatorProcess,
    NumpyClient,
    clients_of,
    config_of,
    entries_of,
    observing,
    serving,
    settings_of,
    to_toml,
)

from raflora.cli.main import main
from raflora.cli.support.errors import ExitCode
from raflora.common.errors import ConfigError, CorruptStore, LeaseSuperseded, TooBusy
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.events import LeasesSkipped
from raflora.coordinator.stores import backup as backup_module
from raflora.coordinator.stores.backup import (
    JOURNAL_FILE,
    MANIFEST_FILE,
    SKIPPED_LEASES,
    BackupSource,
    back_up,
    read_backup,
    restore,
)
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.coordinator.stores.event_codec import event_of
from raflora.worker.agent.messages import Outcome

pytestmark = pytest.mark.search

RANKS = {"ada": 2, "bob": 4, "cem": 8}


def source_of(config: CoordinatorConfig) -> BackupSource:
    return BackupSource(config.name, config.state_dir, config.state_dir / JOURNAL_FILE)


def at(config: CoordinatorConfig, state_dir: Path) -> CoordinatorConfig:
    return config.model_copy(update={"state_dir": state_dir})


async def adapter_of(config: CoordinatorConfig) -> str:
    """Run a federation to completion and return the digest of its final adapter."""
    async with serving(config) as address, observing(address) as observer, clients_of(address, RANKS) as clients:
        await asyncio.gather(*(client.work() for client in clients))
        return (await observer.finished()).adapter_digest


async def test_a_federation_resumes_from_a_backup_of_a_running_coordinator(tmp_path: Path) -> None:
    expected = await adapter_of(config_of(tmp_path / "undisturbed"))
    config = config_of(tmp_path)
    async with serving(config) as address, clients_of(address, RANKS) as (ada, bob, cem):
        assert await ada.do(await ada.fetch_task()) is Outcome.ACCEPTED
        task = await bob.fetch_task()
        content = await bob.train(task)
        made = await asyncio.to_thread(back_up, source_of(config), tmp_path / "backup")
        # The restore loses this progress: one round finishes and the next one starts.
        await bob.upload(task, content)
        assert await bob.submit(task, content) is Outcome.ACCEPTED
        await cem.do(await cem.fetch_task())
        lost = await bob.fetch_task()
        assert lost.round == 2
    assert (made.federation, made.round) == ("digits", 0)
    restored = at(config, tmp_path / "restored")
    assert restore(tmp_path / "backup", restored.state_dir).sequence == made.sequence
    async with serving(restored) as address, observing(address) as observer, clients_of(address, RANKS) as clients:
        _, bob, _ = clients
        with pytest.raises(Exception, match="round 2"):
            await bob.submit(lost, content)  # the restored coordinator has not opened this round yet
        await asyncio.gather(*(client.work() for client in clients))
        assert (await observer.finished()).adapter_digest == expected
    taken = [event_of(entry) for entry in entries_of(restored)][made.sequence :]
    assert isinstance(taken[0], LeasesSkipped)


async def test_a_lease_issued_after_the_backup_is_neither_reissued_nor_accepted(tmp_path: Path) -> None:
    config = config_of(tmp_path)
    async with serving(config) as address, clients_of(address, RANKS) as (ada, _, _):
        await asyncio.to_thread(back_up, source_of(config), tmp_path / "backup")
        lost = await ada.fetch_task()
        content = await ada.train(lost)
    restored = at(config, tmp_path / "restored")
    restore(tmp_path / "backup", restored.state_dir)
    async with serving(restored) as address:
        ada = NumpyClient(address, "ada", 2)
        with pytest.raises(LeaseSuperseded, match="lease 1 has ended; drop this task"):
            await ada.upload(lost, content)
        task = await ada.fetch_task()
        assert task.lease_token > SKIPPED_LEASES > lost.lease_token
        with pytest.raises(LeaseSuperseded):
            await ada.upload(lost, content)
        assert await ada.do(task) is Outcome.ACCEPTED
        await ada.rpc.close()


async def test_workers_that_outlive_their_coordinator_continue_with_the_restored_one(tmp_path: Path) -> None:
    """The coordinator is a real process that restarts on the same port. The clients are not notified."""
    expected = await adapter_of(config_of(tmp_path / "undisturbed", rounds__num_rounds=4))
    settings = settings_of(tmp_path, rounds__num_rounds=4)
    process = CoordinatorProcess(tmp_path, settings)
    try:
        address = process.wait_until_listening()
        settings["server"]["listen"] = address
        async with clients_of(address, RANKS) as (ada, bob, cem), observing(address) as observer:
            for client in (ada, bob, cem):
                await client.do(await client.fetch_task())
            await cem.fetch_task()  # of round 2
            config = CoordinatorConfig.model_validate(settings)
            await asyncio.to_thread(back_up, source_of(config), tmp_path / "backup")
            for client in (ada, bob, cem):
                await client.do(await client.fetch_task())
            assert (await bob.fetch_task()).round == 3
            process.close()
            shutil.rmtree(config.state_dir)
            restore(tmp_path / "backup", config.state_dir)
            process = CoordinatorProcess(tmp_path, settings)
            process.wait_until_listening()
            await asyncio.gather(*(client.work() for client in (ada, bob, cem)))
            assert (await observer.finished()).adapter_digest == expected
    finally:
        process.close()


# ---------------------------------------------------------------- backup contents


@pytest.fixture
async def made(tmp_path: Path) -> Path:
    """A backup in the middle of a round."""
    config = config_of(tmp_path)
    async with serving(config) as address, clients_of(address, RANKS) as (ada, _, _):
        await ada.do(await ada.fetch_task())
        await asyncio.to_thread(back_up, source_of(config), tmp_path / "backup")
    return tmp_path / "backup"


async def test_every_changed_or_missing_file_is_reported_by_name(made: Path, tmp_path: Path) -> None:
    names = [*read_backup(made).files, MANIFEST_FILE]
    assert len(names) >= 6  # journal, head, manifest, adapter, update, slice, backup manifest
    for name in names:
        whole = (made / name).read_bytes()
        (made / name).write_bytes(whole[:-2] + bytes([whole[-2] ^ 1]) + whole[-1:])
        with pytest.raises(CorruptStore, match=Path(name).name):
            restore(made, tmp_path / "restored")
        (made / name).unlink()
        with pytest.raises((CorruptStore, ConfigError), match=Path(name).name):
            restore(made, tmp_path / "restored")
        (made / name).write_bytes(whole)
    assert not (tmp_path / "restored").exists()
    restore(made, tmp_path / "restored")


async def test_only_the_owner_can_read_a_backup_or_a_restored_folder(made: Path, tmp_path: Path) -> None:
    restore(made, tmp_path / "restored")
    for folder in (made, tmp_path / "restored"):
        assert folder.stat().st_mode & 0o777 == 0o700
        journals = [path for path in folder.rglob("*") if path.name.startswith("journal")]
        assert {path.stat().st_mode & 0o777 for path in journals} == {0o600}


async def test_restore_and_backup_never_overwrite(made: Path, tmp_path: Path) -> None:
    state = tmp_path / "state"
    before = sorted(state.rglob("*"))
    with pytest.raises(ConfigError, match="a restore never overwrites anything"):
        restore(made, state)
    with pytest.raises(ConfigError, match="already exists"):
        back_up(BackupSource("digits", state, state / JOURNAL_FILE), made)
    assert sorted(state.rglob("*")) == before
    assert not [path for path in tmp_path.iterdir() if ".restoring-" in path.name]  # noqa: ASYNC240


async def test_an_incomplete_backup_is_refused(made: Path, tmp_path: Path) -> None:
    (made / MANIFEST_FILE).unlink()
    with pytest.raises(ConfigError, match="not a complete backup"):
        restore(made, tmp_path / "restored")


async def test_a_truncated_journal_is_refused_even_if_the_backup_manifest_matches(made: Path, tmp_path: Path) -> None:
    """The head of the hash chain reveals an older journal, even after the backup manifest is regenerated."""
    backup = read_backup(made)
    older = tmp_path / "older.sqlite"
    shutil.copy(made / JOURNAL_FILE, older)
    with sqlite3.connect(older) as database:
        database.execute("DELETE FROM journal WHERE sequence = (SELECT max(sequence) FROM journal)")
    database.close()
    shutil.copy(older, made / JOURNAL_FILE)
    files = {name: backup_module._described(made / name) for name in backup.files}
    (made / MANIFEST_FILE).write_bytes(backup_module._manifest(replace(backup, files=files)))
    with pytest.raises(CorruptStore, match="entries were lost"):
        restore(made, tmp_path / "restored")
    assert not (tmp_path / "restored").exists()


async def test_a_backup_starts_over_if_a_blob_is_swept_during_the_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = config_of(tmp_path, rounds__num_rounds=1)
    expected = await adapter_of(config)
    real = backup_module._copy_blob
    tries = []

    def once_gone(digest, *places):
        tries.append(digest)
        if len(tries) == 2:
            raise backup_module._Swept
        real(digest, *places)

    monkeypatch.setattr(backup_module, "_copy_blob", once_gone)
    back_up(source_of(config), tmp_path / "backup")
    assert len(tries) > 2
    restore(tmp_path / "backup", tmp_path / "restored")
    async with serving(at(config, tmp_path / "restored")) as address, observing(address) as observer:
        assert (await observer.see()).adapter_digest == expected
    monkeypatch.setattr(backup_module, "_copy_blob", lambda *_: (_ for _ in ()).throw(backup_module._Swept))
    with pytest.raises(TooBusy, match="faster than they could be copied"):
        back_up(source_of(config), tmp_path / "never")
    assert not (tmp_path / "never").exists()


async def test_a_damaged_state_is_not_backed_up(tmp_path: Path) -> None:
    config = config_of(tmp_path, rounds__num_rounds=1)
    digest = await adapter_of(config)
    FileBlobs(config.state_dir / "blobs").open(digest).write_bytes(b"rot")
    with pytest.raises(CorruptStore, match=f"{digest}: its bytes changed on disk"):
        back_up(source_of(config), tmp_path / "backup")
    assert not (tmp_path / "backup").exists()


# ---------------------------------------------------------------- the commands


async def test_the_commands_back_up_and_restore_the_state_and_the_ca(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = settings_of(tmp_path, rounds__num_rounds=1)
    expected = await adapter_of(CoordinatorConfig.model_validate(settings))
    authority = tmp_path / "authority"
    (authority / "sites").mkdir(parents=True)
    (authority / "ca-key.pem").write_bytes(b"secret")
    (authority / "sites" / "ada.json").write_bytes(b"{}")
    config = tmp_path / "federation.toml"
    config.write_text(to_toml(settings) + f'[server.identity]\nfolder = "{authority}"\n')
    capsys.readouterr()
    assert main(["backup", str(config), str(tmp_path / "backup"), "--format", "json"]) == ExitCode.OK
    told = json.loads(capsys.readouterr().out)
    assert (told["federation"], told["round"], told["has_authority"]) == ("digits", 1, True)
    assert main(["backup", str(config), str(tmp_path / "without"), "--without-authority"]) == ExitCode.OK
    assert "federation digits after round 1" in capsys.readouterr().out
    assert not (tmp_path / "without" / "authority").exists()
    config.write_text(
        config.read_text().replace(str(authority), "authority")
    )  # a relative path, resolved in another folder
    assert main(["backup", str(config), str(tmp_path / "half")]) == ExitCode.USAGE
    assert f"run this command in {tmp_path}" in capsys.readouterr().err

    back = ["restore", str(tmp_path / "backup"), str(tmp_path / "restored"), "--authority", str(tmp_path / "again")]
    assert main(back) == ExitCode.OK
    assert (tmp_path / "again" / "ca-key.pem").read_bytes() == b"secret"
    assert (tmp_path / "again" / "ca-key.pem").stat().st_mode & 0o777 == 0o600
    assert (tmp_path / "again" / "sites" / "ada.json").is_file()
    assert main(back) == ExitCode.USAGE
    assert "exists and is not empty" in capsys.readouterr().err
    restored = at(CoordinatorConfig.model_validate(settings), tmp_path / "restored")
    async with serving(restored) as address, observing(address) as observer:
        assert (await observer.see()).adapter_digest == expected


@pytest.mark.parametrize(
    ("make", "sentence"),
    [
        (lambda folder: folder, "not a coordinator's state folder"),
        (lambda folder: folder / "nothing", "nothing"),
    ],
)
def test_a_path_that_is_not_a_state_folder_is_not_backed_up(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], make: Callable[[Path], Path], sentence: str
) -> None:
    assert main(["backup", str(make(tmp_path)), str(tmp_path / "backup")]) == ExitCode.USAGE
    assert sentence in capsys.readouterr().err
    assert os.listdir(tmp_path) == []
