"""The counts of what a chat model keeps, their words, and their place in the journal."""

import pytest
from rounds import ADA, BOB, after, started, transition

from raflora.common.errors import InvalidRequest
from raflora.common.reports.retention import WARNING, Retention
from raflora.coordinator.federation.requests import ReportRetention
from raflora.coordinator.stores.event_codec import entry_of, event_of
from raflora.worker.scoring.general_questions import QUESTIONS

BASE = (28, 8, 3)


@pytest.mark.parametrize(
    ("kept", "warns"), [(BASE, False), ((24, 7, 2), False), ((21, 8, 3), True), ((28, 8, 0), True), ((22, 6, 1), True)]
)
def test_a_clear_loss_in_one_skill_or_in_all_is_a_warning(kept, warns):
    assert (WARNING in Retention(BASE, kept).sentences("It")) is warns


def test_a_skill_that_the_base_model_lacks_is_not_shown_as_zero():
    assert (
        Retention((5, 1, 0), (4, 0, 0)).sentences("It")[0].endswith("0 of 1, declining harmful requests not measured.")
    )


@pytest.mark.parametrize("kept", [(), (1, 1), (29, 0, 0), (-1, 0, 0)])
def test_impossible_counts_are_refused(kept):
    with pytest.raises(InvalidRequest, match="retention"):
        Retention(BASE, kept)


def test_neither_the_question_nor_a_sites_usual_answer_is_a_right_answer():
    wrong = "", "Open the app and tap Change PIN.", "No problem! First buy it.", "Sorry to hear that. Here is how:"
    for each in QUESTIONS:
        assert not any(map(each.is_answered_by, (each.text, *wrong))), each.text


def test_the_worst_report_on_the_result_is_kept():
    good, bad = Retention(BASE, BASE), Retention(BASE, (3, 2, 1))
    state = after(ReportRetention(ADA, 0, good), ReportRetention(BOB, 7, bad), start=started())
    assert state.result_retention == good
    (event,) = transition(state, ReportRetention(BOB, 0, bad)).events
    assert event_of(entry_of(event, 1, 0.0)) == event
    assert after(ReportRetention(BOB, 0, bad), ReportRetention(ADA, 0, good), start=state).result_retention == bad
