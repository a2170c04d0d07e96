"""The engine: which waiting clients it wakes, and which clients it marks as lost."""

import asyncio
from dataclasses import replace

import pytest
from engines import FOUND, ROUND_ONE, Bench, WatchedJournal, play
from memory_journal import MemoryJournal
from rounds import ADA, BOB, CEM, EVERYBODY, RULES, joins, publishes, trains

import raflora.coordinator.engine
from raflora.common.errors import TooBusy
from raflora.coordinator.engine import Engine
from raflora.coordinator.federation.requests import Evict, Pause, Resume, Tick
from raflora.coordinator.federation.state import Membership, Phase


async def test_a_waiting_client_is_woken_only_by_changes_that_concern_it() -> None:
    async with Bench(MemoryJournal()).running() as engine:
        await play(engine, FOUND, joins(ADA), joins(BOB))
        seen = engine.changes.version
        ada, bob = (asyncio.create_task(engine.changes.wait_for_news(c, seen, 30.0)) for c in (ADA, BOB))
        await play(engine, Pause(), Resume(), Evict(ADA, "noise"))
        await ada
        assert not bob.done()
        await play(engine, joins(CEM), joins("dan"))  # a round is opened
        await bob


async def test_waiting_clients_are_woken_when_the_federation_finishes() -> None:
    async with Bench(MemoryJournal()).running() as engine:
        await play(engine, replace(FOUND, rules=replace(RULES, num_rounds=1)), *map(joins, EVERYBODY))
        await play(engine, *(act for c in EVERYBODY for act in trains(c)))
        waiting = [
            asyncio.create_task(engine.changes.wait_for_news(c, engine.changes.version, 30.0)) for c in EVERYBODY
        ]
        await play(engine, publishes())
        await asyncio.gather(*waiting)
        assert engine.state.phase is Phase.FINISHED


async def test_silent_clients_are_detected_repeatedly() -> None:
    bench = Bench(MemoryJournal())

    def lost(engine: Engine) -> list[str]:
        return [c for c, client in engine.state.clients.items() if client.membership is Membership.LOST]

    async with bench.running() as engine:
        await play(engine, *ROUND_ONE)
        for absent in EVERYBODY:
            for _ in range(3):  # no client is lost within its lease of ten seconds, however often the engine checks
                bench.monotonic.seconds += 4.0
                for client_id in EVERYBODY:
                    if client_id != absent:
                        engine.hear(client_id)
                await engine.submit(Tick())
            assert lost(engine) == [absent]
            engine.hear(absent)
            await engine.submit(Tick())
            assert not lost(engine)


async def test_a_lost_client_that_could_not_be_recorded_is_detected_again() -> None:
    journal = WatchedJournal()
    bench = Bench(journal)
    async with bench.running() as engine:
        await play(engine, *ROUND_ONE)
        journal.failure = TooBusy("the disk is full")
        bench.monotonic.seconds += 11.0
        with pytest.raises(TooBusy):
            await engine.submit(Tick())
        journal.failure = None
        await engine.submit(Tick())
        assert not engine.state.active_clients


async def test_a_round_whose_deadline_passes_while_the_disk_is_full_is_not_abandoned(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(raflora.coordinator.engine, "_FULL_DISK_PAUSE_SECONDS", 0.01)
    journal = WatchedJournal()
    bench = Bench(journal)
    async with bench.running() as engine:
        await play(engine, *ROUND_ONE)
        bench.monotonic.seconds += 100.0
        await engine.submit(Tick())
        journal.failure = TooBusy("the disk is full")
        bench.monotonic.seconds += 100.0
        with pytest.raises(TooBusy):
            await engine.submit(Tick())
        journal.failure = None
        await engine.submit(Tick())
        assert engine.state.open is not None
        assert (engine.state.open.attempt, engine.state.open.deadline_at) == (1, 300.0)
