"""The web dashboard's history of finished rounds."""

import json

from web_page import clients, finished_round

from raflora.cli.web.curves import json_number
from raflora.cli.web.history import History

SITES = clients(3)


def test_an_evaluated_round_replaces_its_earlier_entry() -> None:
    history = History()
    history.add(finished_round(1, SITES))
    published = finished_round(2, SITES[:2], evaluates=False)
    evaluated = finished_round(2, SITES[:2])
    history.add(published)
    assert history.has(published)
    assert not history.has(evaluated)
    history.add(evaluated)
    assert [(point["round"], point["score"] is None) for point in json.loads(history.points_after(0))] == [
        (1, False),
        (2, False),
    ]
    first = history.total_of("clinic-1")
    last = history.total_of("clinic-3")
    assert first is not None
    assert last is not None
    assert (first.updates, first.evaluations, first.bytes) == (2, 2, 2 * SITES[0].slice_bytes)
    assert (last.updates, last.last_round) == (1, 1)


def test_a_sites_total_has_its_last_evaluation_and_training_rounds() -> None:
    history = History()
    joined_late = finished_round(1, SITES)
    del joined_late.contributions[0]
    for summary in (joined_late, finished_round(2, SITES), finished_round(3, SITES, evaluates=False)):
        history.add(summary)
    total = history.total_of("clinic-1")
    assert total is not None
    assert (total.first_round, total.last_round, total.last_evaluation) == (2, 3, 2)
    assert (total.measure, total.score) == (
        "accuracy",
        json_number(finished_round(2, SITES).evaluations[0].metrics["accuracy"]),
    )


def test_parts_are_found_by_round_and_by_site() -> None:
    history = History()
    for number in (1, 2, 3):
        history.add(finished_round(number, SITES, evaluates=number == 3))
    assert [part["id"] for part in history.parts_of_round(2)] == ["clinic-1", "clinic-2", "clinic-3"]
    parts = list(history.parts_of_client("clinic-2"))
    assert [(part["round"], part["rank"], len(part["metrics"])) for part in parts] == [(1, 8, 0), (2, 8, 0), (3, 8, 2)]
    assert parts[0]["digest"] == finished_round(1, SITES).contributions[1].digest
    assert list(history.parts_of_client("nobody")) == []


def test_an_evaluation_only_client_has_an_entry_without_an_update() -> None:
    history = History()
    summary = finished_round(1, SITES)
    summary.evaluations.add(client_id="hold-out", central=True, num_examples=50, metrics={"accuracy": 0.9})
    history.add(summary)
    (part,) = history.parts_of_client("hold-out")
    assert (part["digest"], part["train_loss"], part["examples"]) == ("", None, 50)


def test_a_clipped_update_is_shown_with_the_clipped_part() -> None:
    history = History()
    summary = finished_round(1, SITES)
    summary.contributions[1].clipped = 812.34567
    summary.contributions[1].clipped_part = "ranks 1-4"
    history.add(summary)
    assert [part["clipped"] for part in history.parts_of_round(1)] == [None, ["ranks 1-4", 812.35], None]


def test_a_shorter_or_diverging_history_is_detected_as_different() -> None:
    history = History()
    other = finished_round(2, SITES)
    history.add(finished_round(1, SITES))
    history.add(finished_round(2, SITES))
    assert not history.is_another_than(finished_round(3, SITES))
    assert not history.is_another_than(other)
    assert history.is_another_than(finished_round(1, SITES))
    other.adapter_digest = "0" * 64
    assert history.is_another_than(other)
