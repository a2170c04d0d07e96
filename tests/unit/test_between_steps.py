"""State survives a restart, a sweep, a full journal or a disconnect between two steps of a round."""

import asyncio
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from coordinators import BASE_MODEL, SPEC
from lone_site import DIGEST, blobs_of, lonely, running
from memory_journal import MemoryJournal

from raflora.common.errors import TooBusy
from raflora.common.system import failpoints
from raflora.coordinator.federation.requests import Outcome
from raflora.coordinator.service import CoordinatorService
from raflora.coordinator.stores.entry import Entry


@pytest.fixture(autouse=True)
def unarmed() -> Iterator[None]:
    yield
    failpoints.arm(None)


class FullJournal(MemoryJournal):
    """A journal that reports a full disk for the first event of one kind."""

    def __init__(self, kind: str) -> None:
        super().__init__()
        self._kind = kind

    def append(self, federation: str, entries: Sequence[Entry]) -> None:
        if any(entry.kind == self._kind for entry in entries):
            self._kind = ""
            raise TooBusy("the disk is full")
        super().append(federation, entries)


async def test_the_slices_of_an_open_round_survive_a_restart_and_a_sweep(tmp_path: Path) -> None:
    """With a frozen lora_A, an update is compared with its slice, and that slice is not computed again."""
    config = lonely(tmp_path, aggregation__method="ffa-lora")
    journal = MemoryJournal()
    async with running(CoordinatorService(config, journal, blobs_of(config))) as ada:
        task = await ada.fetch()
    service = CoordinatorService(config, journal, blobs_of(config))
    async with running(service) as ada:
        await service._publisher.sweep()
        content = service.blobs.open(task.slice.digest).read_bytes()  # an unchanged slice is a valid update
        await ada.upload_other(content)
        assert await ada.submit(task, task.slice.digest) is Outcome.ACCEPTED


async def test_a_blob_pinned_twice_is_kept_until_both_pins_are_released(tmp_path: Path) -> None:
    config = lonely(tmp_path)
    service = CoordinatorService(config, MemoryJournal(), blobs_of(config))
    async with running(service):
        digest = service.blobs.put(b"needed twice")
        context = service.context
        with context.pinned(digest):
            with context.pinned(digest):
                pass
            context.sweep()
            assert digest in service.blobs.digests()
        context.sweep()
        assert digest not in service.blobs.digests()


async def test_an_update_need_not_be_uploaded_again_after_a_full_journal(tmp_path: Path) -> None:
    config = lonely(tmp_path)
    async with running(CoordinatorService(config, FullJournal("UpdateAccepted"), blobs_of(config))) as ada:
        task = await ada.fetch()
        await ada.upload()
        with pytest.raises(TooBusy, match="the disk is full"):
            await ada.submit(task)
        assert await ada.submit(task) is Outcome.ACCEPTED


async def test_a_submission_completes_after_the_client_disconnects(tmp_path: Path) -> None:
    is_linked = threading.Event()
    may_go_on = threading.Event()

    def hold(step: str) -> None:
        if step == "blob.linked":
            is_linked.set()
            assert may_go_on.wait(timeout=30)

    config = lonely(tmp_path)
    async with running(CoordinatorService(config, MemoryJournal(), blobs_of(config))) as ada:
        task = await ada.fetch()
        await ada.upload()
        failpoints.arm(hold)
        submitting = asyncio.create_task(ada.submit(task))
        assert await asyncio.to_thread(is_linked.wait, 30)
        submitting.cancel()
        await asyncio.gather(submitting, return_exceptions=True)
        may_go_on.set()
        async with asyncio.timeout(30):
            await ada.published()


async def test_a_repeated_join_waits_for_the_initial_adapter_that_is_being_stored(tmp_path: Path) -> None:
    is_storing = threading.Event()
    may_go_on = threading.Event()
    threads = set()

    def hold(step: str) -> None:
        if step.startswith("blob."):
            threads.add(threading.get_ident())
            is_storing.set()
            assert may_go_on.wait(timeout=30)

    config = lonely(tmp_path)
    service = CoordinatorService(config, MemoryJournal(), blobs_of(config))
    engine = asyncio.create_task(service.engine.run())
    failpoints.arm(hold)
    first = asyncio.create_task(service.context.found_if_new(SPEC, BASE_MODEL, "ada"))
    assert await asyncio.to_thread(is_storing.wait, 30)
    first.cancel()  # as when the worker's call times out
    await asyncio.gather(first, return_exceptions=True)
    again = asyncio.create_task(service.context.found_if_new(SPEC, BASE_MODEL, "ada"))
    asyncio.get_running_loop().call_soon(may_go_on.set)  # after the retry has taken its first step
    await again
    engine.cancel()
    await asyncio.gather(engine, return_exceptions=True)
    service.close()
    assert service.context.manifest is not None
    assert len(threads) == 1


async def test_an_adapter_corrupted_during_a_round_is_not_aggregated(tmp_path: Path) -> None:
    config = lonely(tmp_path, rounds__max_attempts=1)
    service = CoordinatorService(config, MemoryJournal(), blobs_of(config))
    async with running(service) as ada:
        task = await ada.fetch()
        await ada.upload()
        rotten = service.blobs.open(service.engine.state.adapter_digest)
        content = bytearray(rotten.read_bytes())
        content[-1] ^= 1
        rotten.write_bytes(content)
        assert await ada.submit(task) is Outcome.ACCEPTED
        engine = service.engine
        version = -1
        async with asyncio.timeout(60):
            while not engine.state.round and "its bytes changed on disk" not in service.explanation():
                version = await engine.changes.wait(version, 30.0)
        assert engine.state.round == 0


@pytest.mark.parametrize("keep_rounds", [1, 2])
async def test_exactly_keep_rounds_adapters_are_kept(tmp_path: Path, keep_rounds: int) -> None:
    config = lonely(tmp_path, rounds__num_rounds=3, store__keep_rounds=keep_rounds)
    service = CoordinatorService(config, MemoryJournal(), blobs_of(config))
    async with running(service) as ada:
        digests = [service.engine.state.adapter_digest]
        for number in (1, 2, 3):
            await ada.work()
            digests.append(await ada.published(number))
        await service._publisher.sweep()
        assert service.blobs.digests() & set(digests) == set(digests[-keep_rounds:])
        assert DIGEST not in service.blobs.digests()  # this update belongs only to finished rounds
