"""Failover under faults: no round or acknowledged result is lost, and two coordinators never both write."""

from pathlib import Path

import pytest
from faults.account import owed_by
from faults.failover import Two, campaign
from faults.kills import Setting, nursery, undisturbed
from postgres import empty_database, needs_postgres

SEED = 20261222
TROUBLES = 100  # `make takeovers` has more
pytestmark = [needs_postgres, pytest.mark.search, pytest.mark.slow]


@pytest.mark.nightly
@pytest.mark.timeout(900)
async def test_a_hundred_faults_change_nothing(tmp_path: Path, postgres: str) -> None:
    found = await campaign(tmp_path, postgres, SEED, TROUBLES)
    assert [trouble.breaches for trouble in found if trouble.breaches] == [], f"make takeovers SEED={SEED}"
    assert sum(trouble.slept.total() for trouble in found) >= 5
    assert sum(trouble.cut for trouble in found) >= 5


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("setting", "stop"),
    [
        (Setting(rounds=2, ranks=(2, 4), evaluate_every=0), "update.stored:1"),
        # A round of three sites has nine answers, so the leader stops among the masked vectors of the evaluation.
        (Setting(rounds=2, ranks=(2, 4, 8), evaluate_every=1, is_masked=True, masks_all=True), "step.stored:14"),
    ],
    ids=["plain", "secure"],
)
async def test_a_kill_at_every_step_of_a_takeover_changes_nothing(
    setting: Setting, stop: str, tmp_path: Path, postgres: str
) -> None:
    steps = ("seat.locked", "seat.taken", "room.linked", "seat.moved")
    plans = {"a": [f"stop@{stop}"], "b": [f"kill@{step}" for step in steps]}
    (tmp_path / "undisturbed").mkdir()
    (tmp_path / "two").mkdir()
    async with nursery() as place:
        expected = await undisturbed(place, tmp_path / "undisturbed", setting)
        with empty_database(postgres, "two_steps") as url:
            trouble = await Two(place, tmp_path / "two", setting, url, plans=plans).play(expected)
    assert trouble.breaches == []
    assert trouble.killed.keys() == set(steps)
    assert trouble.killed.keys() == owed_by("test_a_kill_at_every_step_of_a_takeover_changes_nothing")
