"""kill -9 at the k-th durable step, in real processes: the guarantees of docs/explanation/reliability.md hold."""

import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from faults.account import KILLED_BY, NEVER_KILLED, killed_elsewhere
from faults.kills import Campaign, Nursery, PlanOf, Setting, nursery, play, undisturbed
from faults.plans import EachStep
from faults.schedule import COORDINATOR, DEALT_EACH, Schedule
from faults.steps import STEPS

ROOT = Path(__file__).resolve().parents[2]
pytestmark = [pytest.mark.slow]
SEED = 20261123
SMALL = Setting(rounds=3, ranks=(2, 4, 8, 16), evaluate_every=2, has_partial_updates=True)


@pytest_asyncio.fixture
async def place() -> AsyncIterator[Nursery]:
    async with nursery() as nursery_:
        yield nursery_


@pytest.mark.nightly
@pytest.mark.timeout(900)
async def test_two_hundred_kills_change_nothing(tmp_path: Path, place: Nursery) -> None:
    campaign = Campaign(place, tmp_path, SEED)
    await campaign.run(200)
    breaches = [breach for outcome in campaign.outcomes for breach in outcome.breaches]
    assert breaches == [], f"again: make kills SEED={SEED} KILLS={campaign.kills + 1}"
    assert campaign.kills >= 200
    of_the_coordinator = [kill for o in campaign.outcomes for kill in o.kills if kill.key == COORDINATOR]
    assert len(of_the_coordinator) >= 0.6 * campaign.kills
    assert all(outcome.receipts >= 20 * 8 for outcome in campaign.outcomes)


@pytest.mark.search
@pytest.mark.timeout(600)
async def test_a_kill_at_every_step_changes_nothing(tmp_path: Path, place: Nursery) -> None:
    (tmp_path / "undisturbed").mkdir()
    expected = await undisturbed(place, tmp_path / "undisturbed", SMALL)
    steps = set(STEPS)
    killed_at: set[str] = set()
    # More than once: a kill before a rename hides the step after it, as the next life finds its work done.
    for turn in (1, 2, 3):
        folder = tmp_path / f"turn-{turn}"
        folder.mkdir()
        each = EachStep(steps - killed_at, folder, {COORDINATOR, "site-1"})
        outcome = await play(place, folder, SMALL, expected, _after_half_a_blob(each) if turn == 3 else each)
        assert outcome.breaches == [], turn
        killed_at |= {kill.step for kill in outcome.kills}
    assert steps - killed_at == NEVER_KILLED.keys() | killed_elsewhere()


@pytest.mark.search
@pytest.mark.timeout(600)
@pytest.mark.parametrize("is_masked", [False, True], ids=["plain", "secure"])
async def test_kills_change_nothing_when_changes_are_transferred(
    is_masked: bool, tmp_path: Path, place: Nursery
) -> None:
    setting = Setting(rounds=4, ranks=(2, 4, 4), evaluate_every=2, is_masked=is_masked, transfers_changes=True)
    steps = {  # from round 2 on, when there are patches and errors
        COORDINATOR: ["round.publishing:2", "round.published", "update.stored"],
        "site-1": ["update.submitting:2", "update.submitted", "download.completed"],
        "site-2": ["download.dropped", "task.trained"],
    }

    def plan_of(key: str, life: int) -> str:
        return "".join(f"kill@{step}" for step in steps.get(key, [])[life : life + 1])

    for name in ("undisturbed", "killed"):
        (tmp_path / name).mkdir()
    expected = await undisturbed(place, tmp_path / "undisturbed", setting)
    outcome = await play(place, tmp_path / "killed", setting, expected, plan_of)
    assert (outcome.breaches, len(outcome.kills)) == ([], 8)


def test_every_step_is_accounted_for_once() -> None:
    assert NEVER_KILLED.keys() | killed_elsewhere() <= set(STEPS)
    assert not NEVER_KILLED.keys() & killed_elsewhere()
    assert sum(len(steps) for steps in KILLED_BY.values()) == len(killed_elsewhere())
    for test in KILLED_BY:
        file, _, name = test.partition("::")
        assert f"def {name}(" in (ROOT / file).read_text(encoding="utf-8"), f"there is no {test}"


def test_the_seed_determines_the_schedule() -> None:
    drawn = [Schedule(7, 0).plan_of(key, life) for key in (COORDINATOR, "site-1") for life in range(50)]
    assert drawn == [Schedule(7, 0).plan_of(key, life) for key in (COORDINATOR, "site-1") for life in range(50)]
    assert drawn != [Schedule(8, 0).plan_of(key, life) for key in (COORDINATOR, "site-1") for life in range(50)]
    assert any("=ENOSPC" in plan for plan in drawn)


@pytest.mark.search
def test_a_schedule_picks_rare_steps_as_often_as_common_ones() -> None:
    names = tuple(f"step.{number}" for number in range(40))
    plans = [Schedule(7, 0, {COORDINATOR: names}).plan_of(COORDINATOR, life) for life in range(800)]
    assert all(any(f"kill@{name}:" in plan for plan in plans) for name in names)
    assert 540 < sum("step." in plan for plan in plans) < 660


def test_no_step_name_repeats_until_all_were_used() -> None:
    names = tuple(f"step.{number}" for number in range(40))
    federations = [Schedule(7, number, {COORDINATOR: (*names, "bytes.synced")}) for number in range(2)]
    first, second = ({*_names_of(federation)} for federation in federations)
    assert len(first) == DEALT_EACH
    assert set(names) <= first | second  # the second federation continues where the first stopped


def _names_of(federation: Schedule) -> list[str]:
    """The first DEALT_EACH names that a federation's coordinator is dealt."""
    plans = (federation.plan_of(COORDINATOR, life) for life in range(DEALT_EACH * 4))
    return [match[1] for plan in plans if (match := re.match(r"kill@(step\.\d+)", plan))][:DEALT_EACH]


def _after_half_a_blob(plan_of: PlanOf) -> PlanOf:
    """Wrap a plan to kill the first coordinator while it writes a blob, so that the next one must clean up."""
    return lambda key, life: "kill@file.written:6" if (key, life) == (COORDINATOR, 0) else plan_of(key, life)
