"""The web dashboard's overview of a federation, built only from status messages."""

import math
from pathlib import Path

import pytest
from canned_coordinator import finished, training

from raflora.cli.web import overview
from raflora.cli.web.curves import MAX_LINES, curve_point, json_number
from raflora.cli.web.overview import MAX_SHOWN, build_overview
from raflora.v1 import status_pb2 as pb


def test_sites_that_need_attention_come_first() -> None:
    status = training()
    status.assignments.add(client_id="cyd", state=pb.ASSIGNMENT_STATE_WORKING, activity="lost")
    status.assignments.add(client_id="dan", state=pb.ASSIGNMENT_STATE_FAILED, last_failure="out of memory")
    status.assignments.add(client_id="eve", state=pb.ASSIGNMENT_STATE_WAITING, late=True)
    seen = build_overview(status)
    assert [(site["id"], site["state"]) for site in seen["sites"]] == [
        ("dan", "failed"),
        ("cyd", "lost"),
        ("eve", "late"),
        ("ada", "working"),
        ("bob", "done"),
    ]
    assert seen["states"] == {"failed": 1, "lost": 1, "late": 1, "working": 1, "done": 1}


def test_every_state_that_needs_attention_has_a_color() -> None:
    style = Path(overview.__file__).with_name("page").joinpath("style.css").read_text()
    assert not [word for word in overview._NEEDS_ATTENTION if f".state.{word}::before" not in style]


def test_of_many_sites_the_first_hundred_are_shown_and_all_are_counted() -> None:
    status = training()
    status.assignments.extend(pb.AssignmentStatus(client_id=f"site-{i}") for i in range(MAX_SHOWN))
    seen = build_overview(status)
    assert len(seen["sites"]) == MAX_SHOWN
    assert sum(seen["states"].values()) == MAX_SHOWN + 2


def test_the_verdict_follows_from_what_needs_attention() -> None:
    status = training()
    assert build_overview(status)["verdict"]["kind"] == "look"  # bob is late
    del status.warnings[:]
    assert build_overview(status)["verdict"] == {"kind": "well", "words": "Going well"}
    status.assignments[0].late = True
    assert build_overview(status)["verdict"]["words"] == "Running with sites missing"
    status.paused = True
    assert build_overview(status)["verdict"]["words"] == "Paused"
    assert build_overview(finished())["verdict"]["kind"] == "done"


def test_the_time_left_is_the_estimate_of_the_coordinator() -> None:
    status = training()
    assert build_overview(status)["seconds_left"] is None
    status.pace.seconds_left = 120.0
    assert build_overview(status)["seconds_left"] == 120.0
    status.paused = True
    assert build_overview(status)["seconds_left"] is None


def test_of_many_sites_a_round_keeps_the_range() -> None:
    summary = pb.RoundSummary(round=3, federated_metrics={"accuracy": 0.5})
    for place in range(MAX_LINES):
        summary.evaluations.add(client_id=f"site-{place}", metrics={"accuracy": place / 10})
    summary.evaluations.add(client_id="hold-out", central=True, metrics={"accuracy": 1.0})
    assert curve_point(summary)["sites"][0] == ("site-0", 0.0, None)
    summary.evaluations.add(client_id="one-more", metrics={"accuracy": 0.8, "eval_loss": 2.0})
    assert curve_point(summary)["sites"] == [("lowest", 0.0, 2.0), ("middle", 0.4, 2.0), ("highest", 0.8, 2.0)]


def test_the_dashboard_plots_f1_for_ner() -> None:
    found = {"f1": 0.5, "token_accuracy": 0.99, "eval_loss": 0.25}
    point = curve_point(pb.RoundSummary(round=1, federated_metrics=found))
    assert (point["measure"], point["score"], point["loss"]) == ("f1", 0.5, 0.25)


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
def test_non_finite_values_become_null(value: float) -> None:
    assert json_number(value) is None
    assert json_number(1 / 3) == 0.33333
