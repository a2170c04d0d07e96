"""GPU time-sharing: which claim goes next, and the queue that the workers share."""

from pathlib import Path

from raflora.worker.agent.gpu_sharing.queue import (
    LONGEST_OVERTAKEN_SECONDS,
    SILENT_SECONDS,
    Claim,
    Queue,
    Ticket,
    next_claim,
)
from raflora.worker.agent.gpu_sharing.scheduler import DeviceRequest, DeviceScheduler
from raflora.worker.config import DataConfig, ModelConfig, TurnsConfig, WorkerConfig


def claim(worker: str, since: float, deadline_at: float = 0.0, needs_seconds: float = 10.0) -> Claim:
    return Claim(worker, "lungs", 1, since, deadline_at, needs_seconds)


def test_the_longest_waiting_claim_goes_first() -> None:
    ada = claim("ada", since=1)
    bob = claim("bob", since=2, deadline_at=1000)
    assert next_claim([bob, ada], now=5) == ada


def test_a_near_deadline_goes_first_where_it_would_be_missed() -> None:
    ada = claim("ada", since=1)
    bob = claim("bob", since=2, deadline_at=30)
    cyd = claim("cyd", since=3, deadline_at=18)
    assert next_claim([ada, bob], now=5) == ada  # ada finishes at 15, and bob at 25
    assert next_claim([ada, bob, cyd], now=5) == cyd


def test_a_task_of_unknown_length_is_assumed_to_be_long() -> None:
    ada = claim("ada", since=1, needs_seconds=0)
    bob = claim("bob", since=2, deadline_at=300)
    assert next_claim([ada, bob], now=5) == bob


def test_a_claim_that_cannot_meet_its_deadline_gets_no_priority() -> None:
    ada = claim("ada", since=1)
    bob = claim("bob", since=2, deadline_at=14)
    assert next_claim([ada, bob], now=5) == ada


def test_no_claim_is_overtaken_forever() -> None:
    ada = claim("ada", since=0)
    now = LONGEST_OVERTAKEN_SECONDS + 1
    bob = claim("bob", since=2, deadline_at=now + 12)
    assert next_claim([ada, bob], now=now - 2) == bob
    assert next_claim([ada, bob], now=now) == ada


def test_a_worker_holds_the_device_until_it_releases_it(tmp_path: Path) -> None:
    queue = Queue(tmp_path / "gpu")
    first = Ticket(queue, claim("ada", since=1))
    second = Ticket(queue, claim("bob", since=2))
    assert not second.is_called(now=3)  # although the device is free
    assert first.is_called(now=3)
    assert not second.is_called(now=4)
    holder = queue.holder()
    assert holder is not None
    assert (holder.worker, holder.since) == ("ada", 3)
    assert [waiting.worker for waiting in queue.waiting()] == ["bob"]
    first.give_back()
    assert queue.holder() is None
    assert second.is_called(now=5)
    assert queue.waiting() == []
    second.give_back()


def test_a_worker_that_stops_waiting_leaves_the_queue(tmp_path: Path) -> None:
    queue = Queue(tmp_path / "gpu")
    Ticket(queue, claim("ada", since=1)).give_back()
    assert queue.waiting() == []
    assert Ticket(queue, claim("bob", since=2)).is_called(now=3)


def test_a_stopped_waiter_is_passed_over_and_keeps_its_place(tmp_path: Path) -> None:
    queue = Queue(tmp_path / "gpu")
    late = 2 + SILENT_SECONDS
    ada, bob, cyd = (Ticket(queue, claim(name, since)) for since, name in enumerate(("ada", "bob", "cyd"), 1))
    assert not bob.is_called(now=SILENT_SECONDS)
    assert bob.is_called(now=late)
    assert not ada.is_called(now=late + 1)  # it runs again, and the device is in use
    bob.give_back()
    assert not cyd.is_called(now=late + 2)
    assert ada.is_called(now=late + 2)
    ada.give_back()
    cyd.give_back()


async def test_a_released_device_is_free_until_another_worker_acquires_it(tmp_path: Path) -> None:
    def turns_of(name: str) -> DeviceScheduler:
        meeting = TurnsConfig(wait="always", folder=tmp_path)
        model = ModelConfig(path="base", device="cpu")
        return DeviceScheduler(
            WorkerConfig(state_dir=tmp_path / name, model=model, data=DataConfig(train="none"), turns=meeting)
        )

    async def nothing_to_free() -> None:
        """There is no trainer."""

    ada = turns_of("ada")
    bob = turns_of("bob")
    async with ada.acquire(DeviceRequest("train"), lambda *_: None, nothing_to_free):
        assert ada.is_free
    ada.give_back()
    assert ada.is_free
    async with bob.acquire(DeviceRequest("train"), lambda *_: None, nothing_to_free):
        assert not ada.is_free
    bob.give_back()
