"""kill -9 in federations with secure aggregation: nothing is lost, and no sum is computed twice."""

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest
import pytest_asyncio
from faults.account import owed_by
from faults.kills import Campaign, Nursery, Setting, nursery, play, undisturbed
from faults.plans import EachStep
from faults.schedule import COORDINATOR
from faults.steps import STEPS

pytestmark = [pytest.mark.slow]
SEED = 20261221
SMALL = Setting(rounds=2, ranks=(2, 2, 2, 4, 4, 4), evaluate_every=2, is_masked=True, has_partial_updates=True)
WHOLE = replace(SMALL, ranks=(2, 2, 4, 8), evaluate_every=1, masks_all=True)  # the rare ranks are capped


@pytest_asyncio.fixture
async def place() -> AsyncIterator[Nursery]:
    async with nursery() as nursery_:
        yield nursery_


@pytest.mark.search
@pytest.mark.timeout(600)
@pytest.mark.parametrize("setting", [SMALL, WHOLE], ids=["slices", "whole"])
async def test_a_kill_at_every_step_of_a_masked_round_changes_nothing(
    setting: Setting, tmp_path: Path, place: Nursery
) -> None:
    (tmp_path / "undisturbed").mkdir()
    expected = await undisturbed(place, tmp_path / "undisturbed", setting)
    if setting.masks_all:
        withheld, [(num_examples, metrics)] = expected.rounds[-1].summed
        assert (withheld, num_examples, "macro_f1" in metrics) == ("", 100, True)
    folder = tmp_path / "disturbed"
    folder.mkdir()
    outcome = await play(place, folder, setting, expected, EachStep(STEPS, folder, {COORDINATOR, "site-1"}))
    assert outcome.breaches == []
    owed = owed_by("test_a_kill_at_every_step_of_a_masked_round_changes_nothing")
    assert owed <= {kill.step for kill in outcome.kills}


@pytest.mark.nightly
@pytest.mark.timeout(900)
@pytest.mark.parametrize("setting", [SMALL, WHOLE], ids=["slices", "whole"])
async def test_a_hundred_kills_change_no_secure_aggregate(setting: Setting, tmp_path: Path, place: Nursery) -> None:
    campaign = Campaign(place, tmp_path, SEED, replace(setting, rounds=10))
    await campaign.run(100)
    breaches = [breach for outcome in campaign.outcomes for breach in outcome.breaches]
    assert breaches == []
    assert campaign.kills >= 100
