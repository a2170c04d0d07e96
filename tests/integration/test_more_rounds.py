"""Restarted with more rounds, a finished federation continues from its adapter. With fewer, a federation ends early."""

import asyncio
from collections.abc import Mapping
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from coordinators import clients_of, config_of, entries_of, observing, serving, settings_of, to_toml
from rich.console import Console

from raflora.cli.one_machine.federation import Files, RunRecord, run_federation
from raflora.cli.one_machine.screen import LocalScreen
from raflora.cli.results.origin import origin_of_published
from raflora.cli.support.errors import Failed
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.global_adapter.publishing import PublishedAdapter
from raflora.coordinator.server import run_coordinator
from raflora.v1 import status_pb2 as pb

pytestmark = pytest.mark.search

RANKS = {"ada": 2, "bob": 4, "cem": 8}


async def work(config: CoordinatorConfig) -> list[pb.RoundSummary]:
    """Run the coordinator and the workers until the federation finishes, and return all of its rounds."""
    async with serving(config) as address, observing(address) as observer:
        assert (await observer.see()).phase != pb.PHASE_FINISHED, "an early worker would exit"
        async with clients_of(address, RANKS) as clients:
            await asyncio.gather(*(client.work() for client in clients))
            assert (await observer.see()).phase == pb.PHASE_FINISHED
            return list((await observer.status.ListRounds(pb.ListRoundsRequest())).rounds)


async def test_a_finished_federation_is_trained_longer(tmp_path: Path) -> None:
    once = await work(config_of(tmp_path, rounds__num_rounds=2))
    longer = config_of(tmp_path, rounds__num_rounds=4)
    rounds = await work(longer)
    assert rounds[:2] == once, "earlier rounds are unchanged, including their learning rates"
    assert [summary.round for summary in rounds] == [1, 2, 3, 4]
    # The last of two rounds uses a tenth of 0.1. Later rounds follow the schedule for four rounds.
    assert [summary.learning_rate for summary in rounds] == pytest.approx([0.1, 0.01, 0.04, 0.01])
    entries = entries_of(longer)
    assert [entry.kind for entry in entries].count("FederationReopened") == 1
    async with serving(longer) as address, observing(address) as observer:
        assert (await observer.see()).explanation == "finished: 4 of 4 rounds are published"
    assert entries_of(longer) == entries


async def test_workers_are_told_the_learning_rate_of_the_longer_federation(tmp_path: Path) -> None:
    await work(config_of(tmp_path, rounds__num_rounds=2))
    longer = config_of(tmp_path, rounds__num_rounds=4)
    async with serving(longer) as address, clients_of(address, {"ada": RANKS["ada"]}) as (ada,):
        task = await ada.fetch_task()
    assert (task.round, task.plan.learning_rate) == (3, pytest.approx(0.04))


async def test_training_continues_from_the_published_adapter(tmp_path: Path) -> None:
    """Two rounds and then two more give what four rounds give: nothing else was kept or lost."""
    constant: dict[str, Any] = {"training__decay": "constant"}
    whole = await work(config_of(tmp_path / "whole", rounds__num_rounds=4, **constant))
    await work(config_of(tmp_path / "parts", rounds__num_rounds=2, **constant))
    parts = await work(config_of(tmp_path / "parts", rounds__num_rounds=4, **constant))
    assert [summary.adapter_digest for summary in parts] == [summary.adapter_digest for summary in whole]


async def test_fewer_rounds_let_the_open_one_be_the_last(tmp_path: Path) -> None:
    config = config_of(tmp_path, rounds__num_rounds=9)
    async with serving(config) as address, clients_of(address, RANKS) as clients:
        for client in clients:
            await client.do(await client.fetch_task())
        assert (await clients[0].fetch_task()).round == 2
    fewer = config_of(tmp_path, rounds__num_rounds=1)
    assert [summary.round for summary in await work(fewer)] == [1, 2]
    async with serving(fewer) as address, observing(address) as observer:
        assert (await observer.see()).explanation == (
            "finished: 2 rounds are published, and rounds.num_rounds is 1 now"
        )


async def test_an_exported_adapter_records_the_new_number_of_rounds(tmp_path: Path) -> None:
    await work(config_of(tmp_path, rounds__num_rounds=1))
    exported: asyncio.Queue[PublishedAdapter] = asyncio.Queue()
    loop = asyncio.get_running_loop()
    longer = config_of(tmp_path, rounds__num_rounds=7)
    running = asyncio.create_task(
        run_coordinator(longer, on_published=lambda adapter: loop.call_soon_threadsafe(exported.put_nowait, adapter))
    )
    try:
        origin = origin_of_published(await asyncio.wait_for(exported.get(), 60))
        assert not origin.was_never_evaluated, "export_dir is written before the evaluation"
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
    assert (origin.round, origin.num_rounds) == (1, 7)


# ---------------------------------------------------------------- raflora local


class Screen(LocalScreen):
    """Captures the output of `raflora local`, and starts in-process workers once the coordinator listens."""

    def __init__(self, ranks: Mapping[str, int]) -> None:
        self.shown = StringIO()
        super().__init__(Console(file=self.shown, width=100))
        self._ranks = ranks
        self.workers: asyncio.Task[None] | None = None

    def listens(self, address: str) -> None:
        self.workers = asyncio.create_task(work_at(address, self._ranks))


async def work_at(address: str, ranks: Mapping[str, int]) -> None:
    async with clients_of(address, ranks) as clients:
        await asyncio.gather(*(client.work() for client in clients))


async def follow(
    folder: Path, ranks: Mapping[str, int], *, join_seconds: float = 60.0, **changes: Any
) -> tuple[RunRecord, list[str]]:
    """Run the federation as `raflora local` does, and return its record and the rounds that it shows."""
    settings = folder / "federation.toml"
    settings.write_text(to_toml(settings_of(folder, **changes)), encoding="utf-8")
    with Screen(ranks) as screen:
        story = await run_federation("raflora", Files(folder, settings, {}), screen, join_seconds=join_seconds)
        assert screen.workers is not None
        await screen.workers
    return story, [line.split()[1] for line in screen.shown.getvalue().splitlines() if line.startswith("round ")]


async def test_raflora_local_shows_only_the_new_rounds(tmp_path: Path) -> None:
    once, told = await follow(tmp_path, RANKS, rounds__num_rounds=2)
    assert (once.was_over, told) == (False, ["1/2", "2/2"])
    longer, told = await follow(tmp_path, RANKS, rounds__num_rounds=3)
    assert (longer.was_over, told) == (False, ["3/3"])
    assert [summary.round for summary in longer.rounds] == [3]


async def test_a_federation_that_was_over_has_no_new_round_but_its_last_one_is_known(tmp_path: Path) -> None:
    rounds = await work(config_of(tmp_path))
    story, told = await follow(tmp_path, {})
    assert (story.was_over, story.rounds, told) == (True, [], [])
    assert story.last_round == rounds[-1]


async def test_workers_may_still_load_while_a_round_is_open_from_before(tmp_path: Path) -> None:
    async with serving(config_of(tmp_path)) as address, clients_of(address, RANKS) as clients:
        await clients[0].fetch_task()
    with pytest.raises(Failed, match=r"^no worker has joined for 0\.5 s"):
        await follow(tmp_path, {}, join_seconds=0.5)
