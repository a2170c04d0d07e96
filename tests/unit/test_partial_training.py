"""A site that runs out of time stops after the last step that fits, and says how far it got."""

from dataclasses import replace
from math import inf

import pytest
from structlog.testing import capture_logs
from timed_sites import Speed, timing_of

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.partial_training import TimeLimit, partial_weight
from raflora.worker.agent.context import LinkSpeed
from raflora.worker.agent.tasks.context import ProgressLog
from raflora.worker.trainer.time_limit import StopInTime
from raflora.worker.trainer_protocol import ProgressMade

pytestmark = pytest.mark.torch

PLAN = TrainingPlan(1e-3, 0, 1.0, 10, 0.0, 1.0, 0, 0)
STEP_A_SECOND = Speed(examples_per_second=10, bytes_per_second=1000)


@pytest.mark.parametrize(
    ("time_limit", "upload_bytes", "steps"),
    [(200, 0, None), (50, 0, 45), (50, 10_000, 30), (1, 0, 4), (110, 0, 96)],
    ids=["enough time", "nine tenths", "a slow link", "at least four steps", "at least four fewer"],
)
def test_a_site_stops_early_enough_for_its_link(time_limit, upload_bytes, steps):
    timing = timing_of(STEP_A_SECOND, PLAN, 1000, transfer_bytes=(0, upload_bytes), time_limit=time_limit)
    assert (timing.partial and timing.partial.steps) == steps
    assert timing.seconds <= max(time_limit, 4)


def test_a_site_in_a_secure_sum_takes_a_quarter_of_its_steps_whatever_the_limit():
    assert timing_of(STEP_A_SECOND, PLAN, 1000, transfer_bytes=(0, 0), time_limit=1, is_masked=True).partial.steps == 25


@pytest.mark.parametrize("others_late", [0, 1])
def test_a_process_with_time_left_stops_when_another_of_its_group_has_none(others_late):
    stop = StopInTime(TimeLimit(1e9), add_up=lambda own: own + others_late)
    stop.begin(0, 20)
    assert (stop.is_late(5), stop.stopped_after) == (bool(others_late), 5 * others_late)


def test_a_round_of_a_few_steps_is_never_cut():
    assert (
        timing_of(STEP_A_SECOND, replace(PLAN, local_steps=7), 1000, transfer_bytes=(0, 0), time_limit=1).partial
        is None
    )


@pytest.mark.parametrize(
    ("records", "done", "planned", "weight"), [(3000, 25, 100, 750), (100, 5, 400, 50), (100, 50, 400, 100)]
)
def test_a_partial_update_weighs_its_share_but_no_less_than_its_records(records, done, planned, weight):
    assert partial_weight(records, done, planned, batch_size=10) == weight


def test_the_uplink_is_estimated_from_downloads_until_it_is_measured():
    link = LinkSpeed()
    link.note_download(1000, 1.0)
    link.note_download(1000, 0.0)  # from the cache
    assert link.upload_seconds(500) == 2.0
    link.note_upload(500, 10.0)
    assert link.upload_seconds(500) == 10.0
    link.note_upload(500, 900.0)
    assert link.upload_seconds(500) == 10.0, "it may have waited for the coordinator"
    link.note_upload(500, 800.0)
    assert link.upload_seconds(500) == 800.0


def test_a_long_task_logs_its_progress_and_time_left_ever_less_often():
    now = 0
    progress = ProgressLog(3, lambda: now)
    with capture_logs() as lines:
        for now in range(1000):
            progress.note(ProgressMade("training", now, 1000, 0.5), stops_at=inf if now < 100 else 700)
    assert [(line["step"], line["time_left"]) for line in lines[:5]] == [
        (10, "16 min"),
        (30, "16 min"),
        (70, "16 min"),
        (150, "9 min"),
        (310, "6 min"),
    ]
    assert (len(lines), lines[-1]["time_left"]) == (7, "90 s"), "this work has not stopped in time"
