"""Adapters in an object store: acknowledged data is stored, and a full, unavailable or slow store is retried."""

import asyncio
import shutil
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from itertools import cycle
from pathlib import Path

import pytest
from coordinators import (
    CoordinatorProcess,
    NumpyClient,
    Observer,
    clients_of,
    config_of,
    entries_of,
    observing,
    serving,
    settings_of,
    to_toml,
)
from object_store import BUCKET, KEY, SECRET, Shelf, object_store
from obstore.store import S3Store
from postgres import needs_postgres

from raflora.cli.diagnosis.checks import Verdict
from raflora.cli.diagnosis.coordinator import check_coordinator
from raflora.cli.main import main
from raflora.common.errors import ConfigError, StoreAway, TooBusy, Unavailable
from raflora.common.lora.codec import digest_of
from raflora.coordinator import initialization, server
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.stores.backup import JOURNAL_FILE, BackupSource, back_up, restore
from raflora.coordinator.stores.object_store import bucket
from raflora.coordinator.stores.object_store.owner import OWNER_FILE
from raflora.v1 import status_pb2
from raflora.worker.agent.messages import Outcome

pytestmark = pytest.mark.search

RANKS = {"ada": 2, "bob": 4}
URL = f"s3://{BUCKET}/digits"


@pytest.fixture
def shelf(monkeypatch: pytest.MonkeyPatch) -> Iterator[Shelf]:
    monkeypatch.setattr(initialization, "STORAGE_RETRY_SECONDS", 0.05)
    monkeypatch.setattr(bucket, "REST_SECONDS", 0.01)
    monkeypatch.setattr(bucket, "_RETRIES", 0)  # obstore's retries would add pauses
    monkeypatch.setattr(server, "REST_SECONDS", 0.01)
    monkeypatch.setattr(bucket, "CHUNK_BYTES", 1000)  # several for each adapter
    with object_store() as shelf:
        yield shelf


def config_for(folder: Path, **changes: object) -> CoordinatorConfig:
    return config_of(folder, **{"rounds__num_rounds": 2, "rounds__min_clients": 2, **changes})


async def run[T](call: Callable[[], Awaitable[T]]) -> T:
    """Retry on TooBusy and Unavailable, as a worker does."""
    while True:
        try:
            return await call()
        except TooBusy, Unavailable:
            await asyncio.sleep(0.02)


async def do_round(clients: list[NumpyClient]) -> None:
    for client in clients:
        task = await run(client.fetch_task)
        content = await run(lambda client=client, task=task: client.train(task))
        await run(lambda client=client, task=task, content=content: client.upload(task, content))
        outcome = await run(lambda client=client, task=task, content=content: client.submit(task, content))
        assert outcome in (Outcome.ACCEPTED, Outcome.DUPLICATE)


async def play(config: CoordinatorConfig, rounds: int = 2) -> str:
    """The digest of the last adapter."""
    async with serving(config) as address, observing(address) as observer:
        clients = [NumpyClient(address, name, rank, 10 * (i + 1)) for i, (name, rank) in enumerate(RANKS.items())]
        for client in clients:
            await run(client.join)
        for _ in range(rounds):
            await do_round(clients)
        digest = (await observer.finished()).adapter_digest
        for client in clients:
            await client.rpc.close()
    return digest


@pytest.fixture(scope="module")
def expected(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The digest of the last adapter of a federation without an object store."""
    return asyncio.run(play(config_for(tmp_path_factory.mktemp("undisturbed"))))


async def until(
    observer: Observer, holds: Callable[[status_pb2.FederationStatus], bool]
) -> status_pb2.FederationStatus:
    """Poll until the status satisfies `holds`, and return it. The calls themselves pace the loop."""
    async with asyncio.timeout(60):
        while not holds(status := await observer.see()):
            pass
    return status


async def test_a_coordinator_on_another_machine_resumes_without_the_state_folder(
    tmp_path: Path, shelf: Shelf, expected: str
) -> None:
    journal = f"sqlite:///{tmp_path / 'journal.sqlite'}"
    first = config_for(tmp_path / "first", store__journal=journal, store__blobs=URL)
    async with serving(first) as address, clients_of(address, RANKS) as clients:
        await do_round(clients)
        assert await clients[0].do(await clients[0].fetch_task()) is Outcome.ACCEPTED
    shutil.rmtree(first.state_dir)
    second = config_for(tmp_path / "second", store__journal=journal, store__blobs=URL)
    async with serving(second) as address, observing(address) as observer, clients_of(address, RANKS) as clients:
        assert await clients[1].do(await clients[1].fetch_task()) is Outcome.ACCEPTED
        assert (await observer.finished()).adapter_digest == expected


async def test_a_store_that_is_often_full_and_gone_loses_nothing(tmp_path: Path, shelf: Shelf, expected: str) -> None:
    faults = cycle(["full", "", "", "", "gone", "", ""])
    shelf.fault = lambda _method, _path: next(faults)
    config = config_for(tmp_path / "disturbed", store__blobs=URL)
    assert await play(config) == expected
    kinds = [entry.kind for entry in entries_of(config)]
    assert (kinds.count("UpdateAccepted"), kinds.count("AdapterPublished")) == (4, 2)
    assert "RoundAbandoned" not in kinds


async def test_an_update_that_the_store_took_in_part_is_not_acknowledged(tmp_path: Path, shelf: Shelf) -> None:
    config = config_for(tmp_path / "fed", store__blobs=URL)
    async with serving(config) as address, observing(address) as observer, clients_of(address, RANKS) as clients:
        ada, bob = clients
        task = await ada.fetch_task()
        content = await ada.train(task)
        shelf.fault = lambda method, path: "gone" if method == "PUT" and "/00001-" in path else ""
        await ada.upload(task, content)
        with pytest.raises(StoreAway, match="the operator has the details"):
            await ada.submit(task, content)
        assert "UpdateAccepted" not in [entry.kind for entry in entries_of(config)]
        assert any(URL in line and "resumes once this is fixed" in line for line in (await observer.see()).warnings)
        shelf.fault = lambda _method, _path: ""
        assert await run(lambda: ada.submit(task, content)) is Outcome.ACCEPTED
        assert await bob.do(await bob.fetch_task()) is Outcome.ACCEPTED
        status = await until(observer, lambda status: status.last_round.round == 1)
        assert not [line for line in status.warnings if URL in line]


async def test_a_store_that_hangs_holds_nobody_else_up_and_is_named(
    tmp_path: Path, shelf: Shelf, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bucket, "SLOW_SECONDS", 0.0)
    hangs = threading.Event()
    answers = threading.Event()

    def fault(method: str, _path: str) -> str:
        if method == "PUT":
            hangs.set()
            answers.wait(60)
        return ""

    async with (
        serving(config_for(tmp_path / "fed", store__blobs=URL)) as address,
        observing(address) as observer,
        clients_of(address, RANKS) as clients,
    ):
        task = await clients[0].fetch_task()
        content = await clients[0].train(task)
        shelf.fault = fault
        upload = asyncio.create_task(clients[0].upload(task, content))
        await asyncio.to_thread(hangs.wait, 60)
        status = await observer.see()
        answers.set()
        assert status.explanation.startswith("0 of 2 updates")
        assert any(warning.startswith(f"the object store {URL} has not answered for ") for warning in status.warnings)
        assert await upload == len(content)
        assert not [warning for warning in (await observer.see()).warnings if "has not answered" in warning]
        sent = sorted(shelf.objects("digits"))
        assert await clients[0].submit(task, content) is Outcome.ACCEPTED
        assert sorted(shelf.objects("digits")) == sent, "the submission finds it there"


async def test_uploads_that_wait_for_the_store_do_not_block_the_disk_threads(
    tmp_path: Path, shelf: Shelf, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "_DISK_THREADS", 1)
    answers = threading.Event()
    waiting = set[str]()

    def fault(method: str, path: str) -> str:
        if method == "PUT":
            waiting.add(path.split("/")[3])
            answers.wait(60)
        return ""

    async with (
        serving(config_for(tmp_path / "fed", store__blobs=URL)) as address,
        observing(address) as observer,
        clients_of(address, RANKS) as clients,
    ):
        tasks = [await client.fetch_task() for client in clients]
        contents = [await client.train(task) for client, task in zip(clients, tasks, strict=True)]
        shelf.fault = fault
        try:
            async with asyncio.TaskGroup() as group:
                for client, task, content in zip(clients, tasks, contents, strict=True):
                    group.create_task(client.upload(task, content))
                await until(observer, lambda _: {digest_of(content) for content in contents} <= waiting)
                answers.set()
        finally:
            answers.set()


async def test_unneeded_blobs_are_deleted_from_the_store(tmp_path: Path, shelf: Shelf) -> None:
    config = config_for(tmp_path / "fed", store__blobs=URL, store__keep_rounds=1, rounds__num_rounds=1)
    digest = await play(config, rounds=1)
    async with serving(config):  # startup removes unneeded objects
        pass
    kept = {name.partition("/")[0] for name in shelf.objects("digits")}
    assert digest in kept
    assert len(kept) <= 1 + 1 + 1 + len(RANKS)  # the owner, manifest, adapter, slices of it


async def test_a_damaged_copy_on_the_disk_is_fetched_again(tmp_path: Path, shelf: Shelf, expected: str) -> None:
    config = config_for(tmp_path / "fed", store__blobs=URL)
    async with serving(config) as address, observing(address) as observer, clients_of(address, RANKS) as clients:
        await do_round(clients)
        await until(observer, lambda status: status.last_round.round == 1)
    for blob in (config.state_dir / "blobs").glob("*/*"):
        blob.write_bytes(b"x" + blob.read_bytes()[1:])
    async with serving(config) as address, observing(address) as observer, clients_of(address, RANKS) as clients:
        for client in clients:
            task = await run(client.fetch_task)
            content = await client.train(task)
            await client.upload(task, content)
            assert await client.submit(task, content) is Outcome.ACCEPTED
        assert (await observer.finished()).adapter_digest == expected


async def test_a_federation_that_gets_the_setting_later_moves_into_the_store(tmp_path: Path, shelf: Shelf) -> None:
    config = config_for(tmp_path / "fed")
    async with serving(config) as address, observing(address) as observer, clients_of(address, RANKS) as clients:
        await do_round(clients)
        before = (await until(observer, lambda status: status.last_round.round == 1)).adapter_digest
    moved = config_for(tmp_path / "fed", store__blobs=URL)
    async with serving(moved), asyncio.timeout(60):
        while not any(name.startswith(before) for name in await asyncio.to_thread(shelf.objects, "digits")):
            pass


async def test_a_prefix_belongs_to_one_federation(tmp_path: Path, shelf: Shelf) -> None:
    await play(config_for(tmp_path / "first", store__blobs=URL))
    before = sorted(shelf.objects())
    with pytest.raises(ConfigError, match="a prefix of its own"):
        async with serving(config_for(tmp_path / "second", store__blobs=URL, name="letters")):
            pass
    assert sorted(shelf.objects()) == before


async def test_a_restored_copy_deletes_nothing_that_the_original_needs(tmp_path: Path, shelf: Shelf) -> None:
    config = config_for(tmp_path / "fed", store__blobs=URL, store__keep_rounds=1)
    async with serving(config) as address, observing(address) as observer, clients_of(address, RANKS) as clients:
        source = BackupSource(config.name, config.state_dir, config.state_dir / JOURNAL_FILE)
        await asyncio.to_thread(back_up, source, tmp_path / "backup")
        await do_round(clients)
        await until(observer, lambda status: status.last_round.round == 1)
    before = set(shelf.objects())
    copy = config.model_copy(update={"state_dir": tmp_path / "drill"})
    restore(tmp_path / "backup", copy.state_dir)
    with pytest.raises(ConfigError, match=f"remove {URL}/owner.json"):
        async with serving(copy):
            pass
    assert before <= set(shelf.objects())
    S3Store(BUCKET, prefix="digits").delete("owner.json")  # the original is gone for good
    for _ in range(2):
        async with serving(copy):
            pass
    with pytest.raises(ConfigError, match="from a backup"):
        async with serving(config):
            pass


async def test_rejected_credentials_are_reported_without_the_keys(
    tmp_path: Path, shelf: Shelf, capfd: pytest.CaptureFixture[str]
) -> None:
    shelf.fault = lambda _method, _path: "refused"
    async with serving(config_for(tmp_path / "fed", store__blobs=URL)) as address, observing(address) as observer:
        status = await until(observer, lambda status: any("SignatureDoesNotMatch" in line for line in status.warnings))
    said = f"{status}{capfd.readouterr()}"
    assert "AWS_ACCESS_KEY_ID" in said
    assert KEY not in said
    assert SECRET not in said


async def test_a_backup_takes_from_the_store_what_the_folder_lacks(tmp_path: Path, shelf: Shelf) -> None:
    config = config_for(tmp_path / "fed", store__blobs=URL, store__keep_rounds=1)
    digest = await play(config)
    shutil.rmtree(config.state_dir / "blobs")
    (settings := tmp_path / "federation.toml").write_text(
        to_toml(settings_of(tmp_path, state_dir=str(config.state_dir), store__blobs=URL))
    )
    assert main(["backup", str(settings), str(tmp_path / "copy")]) == 0
    assert (tmp_path / "copy" / "blobs" / digest[:2] / digest).is_file()
    assert main(["restore", str(tmp_path / "copy"), str(tmp_path / "restored")]) == 0


def test_a_backup_without_obstore_says_what_to_install(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "state").mkdir()
    (settings := tmp_path / "federation.toml").write_text(
        to_toml(settings_of(tmp_path, state_dir=str(tmp_path / "state"), store__blobs=URL))
    )
    for name in ("obstore", "obstore.store", "obstore.exceptions"):
        monkeypatch.setitem(sys.modules, name, None)  # as if it were not installed
    assert main(["backup", str(settings), str(tmp_path / "copy")]) != 0
    assert "raflora[store]" in capsys.readouterr().err


def test_doctor_checks_the_store(tmp_path: Path, shelf: Shelf, capsys: pytest.CaptureFixture[str]) -> None:
    config = config_for(tmp_path / "fed", store__blobs=URL)
    found = {check.name: check for check in check_coordinator(config, 0.0)}
    assert "is empty" in found["store.blobs"].found
    shelf.fault = lambda _method, _path: "refused"
    found = {check.name: check for check in check_coordinator(config, 0.0)}
    assert found["store.blobs"].verdict is Verdict.FAILED
    assert "AWS_ACCESS_KEY_ID" in found["store.blobs"].found
    assert "does not do what it should" not in capsys.readouterr().out, "the check already reports the failure"


def test_doctor_does_not_retry_a_store_that_hangs(
    tmp_path: Path, shelf: Shelf, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bucket, "SLOW_SECONDS", 0.2)
    monkeypatch.setattr(bucket, "_RETRIES", 2)
    asked = len(shelf.requests)
    is_over = threading.Event()
    shelf.fault = lambda _method, _path: "refused" if is_over.wait(30) else ""
    checks = {check.name: check for check in check_coordinator(config_for(tmp_path, store__blobs=URL), 0.0)}
    is_over.set()
    assert "too slow" in checks["store.blobs"].found
    assert len(shelf.requests) <= asked + 1


async def test_backup_takes_overrides_and_restore_says_what_to_do_about_the_prefix(
    tmp_path: Path, shelf: Shelf, capsys: pytest.CaptureFixture[str]
) -> None:
    config = config_for(tmp_path / "fed", store__blobs=URL)
    file = tmp_path / "federation.toml"
    await play(config)
    file.write_text(to_toml(settings_of(tmp_path / "elsewhere", store__blobs=URL)), encoding="utf-8")
    arguments = [str(tmp_path / "backup"), "--set", f"state_dir={config.state_dir}"]
    assert await asyncio.to_thread(main, ["backup", str(config.state_dir), *arguments]) == 2
    assert await asyncio.to_thread(main, ["backup", str(file), *arguments]) == 0
    restoring = ["restore", str(tmp_path / "backup"), str(tmp_path / "restored"), "--config", str(file)]
    assert await asyncio.to_thread(main, restoring) == 0
    assert f"{URL}/{OWNER_FILE}" in capsys.readouterr().err


@needs_postgres
@pytest.mark.nightly
async def test_a_standby_takes_over_with_a_folder_of_its_own(
    tmp_path: Path, shelf: Shelf, database: str, expected: str
) -> None:
    processes = []
    said = list[str]()
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
        settings = settings_of(
            tmp_path / name, rounds__num_rounds=2, rounds__min_clients=2, store__journal=database, store__blobs=URL
        )
        processes.append(CoordinatorProcess(tmp_path / name, settings))
        said.append(str((await asyncio.to_thread(processes[-1].wait_until, "listening", "on standby"))["address"]))
    first, second = processes
    try:
        async with clients_of(said[0], RANKS) as clients:
            await do_round(clients)
            assert await clients[0].do(await clients[0].fetch_task()) is Outcome.ACCEPTED
        first.kill()
        assert await asyncio.to_thread(second.wait_until_listening) == said[1]
        async with clients_of(said[1], RANKS) as clients, observing(said[1]) as observer:
            assert await clients[1].do(await clients[1].fetch_task()) is Outcome.ACCEPTED
            assert (await observer.finished()).adapter_digest == expected
    finally:
        for process in processes:
            process.close()


def test_obstore_is_imported_lazily() -> None:
    lines = Path(bucket.__file__).read_text().splitlines()  # tests/architecture.py allows it in no other file
    assert not [line for line in lines if line.startswith(("from obstore", "import obstore"))]
