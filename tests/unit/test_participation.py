"""Missing sites are named before the score, and scores of different sets of sites are never compared."""

from dataclasses import replace

import pytest
from coordinators import SPEC, config_of
from rounds import ADA, BOB, CEM, EVERYBODY, At, after, claims, evaluates, founded, joins, publishes, uploads

from raflora.coordinator.federation.evolve import evolve
from raflora.coordinator.federation.pooling import EvaluationClosed
from raflora.coordinator.federation.requests import Tick
from raflora.coordinator.federation.rounds import Evaluation, PartialSteps, Update
from raflora.coordinator.federation.rules import StoppingRules
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.watching.participation import pace_of, participation_in, record_with_passes
from raflora.coordinator.watching.participation_words import _passes
from raflora.coordinator.watching.summary import summary_of
from raflora.coordinator.watching.verdict import Trend, verdict_of
from raflora.coordinator.watching.warnings import participation_warnings

RECORDS = {ADA: 30, BOB: 30, CEM: 940}
FAST = (ADA, BOB)


@pytest.fixture
def summary(tmp_path):
    config = config_of(tmp_path)
    manifest = Manifest.of(config, SPEC, "")
    return lambda state, **more: summary_of(state, config, verdict_of(state, 0.1), manifest=manifest, **more)


def federation():
    start = founded(num_rounds=6, evaluate_every=1, stopping=StoppingRules("accuracy"))
    return after(*(joins(name, num_examples=count) for name, count in RECORDS.items()), start=start)


def trained(state, names=EVERYBODY, partial=None):
    """Close the open round at its deadline, with these sites' updates. cem's may be partial."""
    for name in names:
        update = Update(
            name, 100, RECORDS[name], training_seconds=RECORDS[name] / 10, partial=partial if name == CEM else None
        )
        state = after(claims(name), uploads(name, update=update), start=state)
    deadline = state.open.deadline_at
    return after(At(deadline, Tick()), At(deadline, publishes()), start=state)


def with_scores(state, accuracy, names):
    now = state.open.opened_at
    for name in names:
        state = after(
            At(now, claims(name)), evaluates(name, evaluation=Evaluation(100, {"accuracy": accuracy})), start=state
        )
    return state


def after_rounds(*scores, names=EVERYBODY, partial=None):
    """Run one round for each (accuracy, the sites that evaluate)."""
    state = federation()
    for accuracy, scoring in scores:
        state = with_scores(trained(state, names, partial), accuracy, scoring)
        state = state if scoring == EVERYBODY else after(At(state.open.deadline_at, Tick()), start=state)
    return state


def test_a_site_that_misses_every_round_is_the_first_line_and_a_warning(summary):
    state = after_rounds((0.9, FAST), (1.0, FAST), names=FAST)
    quality = summary(state).quality
    assert quality.headline == "Missing from the training and the score: cem. Accuracy 100.0 %"
    assert quality.needs_attention
    assert quality.details[:2] == (
        "Rounds missed by sites with 94 % of the records: cem (2 of 2).",
        "Passes over the sites' records: 0 at cem, 2 at ada, 2 at bob.",
    )
    assert participation_warnings(state)[0].sentence.startswith("round 2 has no update of cem, with 94 %")


def test_a_complete_federation_has_no_such_line(summary):
    state = after_rounds((0.9, EVERYBODY))
    quality = summary(state).quality
    assert (quality.headline, quality.needs_attention) == ("Accuracy 90.0 %", False)
    assert quality.more[-1] == "Passes over the sites' records: 1 at each site."
    assert participation_warnings(state) == ()


def test_after_one_round_the_status_has_the_time_left_and_the_passes_at_the_end(summary, tmp_path):
    state = after_rounds((0.9, EVERYBODY), partial=PartialSteps(5, 20))
    manifest = Manifest.of(config_of(tmp_path), SPEC, "")
    assert [each.expected_passes for each in participation_in(state, manifest, 1)] == [6, 6, 1.5]
    assert [site.passes for site in record_with_passes(state, manifest, 1).sites] == [1, 1, 0.25]
    answers = summary(state, pace=pace_of(state, now=120))
    assert answers.quality.details[0] == "Rounds in which a site ran out of time: cem (1 of 1)."
    assert answers.quality.needs_attention
    limited = summary(state, pace=pace_of(replace(state, finish_at=180.0), now=120)).next_step.details
    assert "The time limit ends in 60 s. At this pace, the federation will miss it." in limited
    assert answers.next_step.details[-2:] == (
        "About 8 min are left, and cem is the slowest site.",
        "Passes at the end: 1.5 at cem, 6 at ada, 6 at bob.",
    )
    assert "only a partial update of cem (5 of 20 steps)" in participation_warnings(state)[0].sentence


@pytest.mark.parametrize(
    ("scores", "best"),
    [
        ([(0.6, EVERYBODY), (1.0, FAST)], 1),
        ([(0.6, EVERYBODY), (1.0, FAST), (0.7, EVERYBODY)], 3),
        ([(0.8, EVERYBODY), (1.0, FAST), (0.7, EVERYBODY)], 1),
        ([(1.0, FAST), (0.6, EVERYBODY)], 2),
        ([(0.9, EVERYBODY), (0.5, FAST), (0.6, FAST), (0.55, FAST)], 3),
        ([(0.9, FAST), (0.2, (ADA, CEM))], 1),
        ([(0.5, EVERYBODY), (0.6, FAST), (0.7, (ADA, CEM)), (0.8, FAST), (0.9, (BOB, CEM))], 5),
    ],
    ids=[
        "one absence",
        "back and better",
        "back and worse",
        "a harder site joins",
        "gone for good",
        "one for another",
        "ever others",
    ],
)
def test_the_best_round_is_chosen_among_scores_of_the_same_sites(scores, best):
    assert after_rounds(*scores).best.round == best


def test_the_journal_of_an_earlier_release_keeps_the_best_round_that_it_chose():
    state = with_scores(trained(after_rounds((0.6, EVERYBODY))), 1.0, FAST)
    closed = EvaluationClosed.of(state, 300.0)
    assert evolve(state, closed).best.round == 1
    assert evolve(state, replace(closed, has_other_sites=False)).best.round == 2


def test_the_verdict_forgets_the_rounds_that_the_search_for_the_best_one_has_left_behind():
    state = after_rounds((0.9, EVERYBODY), (0.8, FAST), (0.8, FAST), (0.5, EVERYBODY), (0.5, EVERYBODY))
    assert (state.best.round, verdict_of(state, 0.1).trend) == (4, Trend.UNKNOWN)


def test_a_harder_site_that_joins_the_score_is_no_sign_of_instability():
    verdict = verdict_of(after_rounds((0.9, FAST), (0.95, FAST), (1.0, FAST), (0.5, EVERYBODY)), 0.1)
    assert (verdict.trend, verdict.sentence) == (
        Trend.UNKNOWN,
        "no verdict before 3 rounds are evaluated at the same sites",
    )


def test_a_long_list_of_passes_still_shows_the_site_with_the_most():
    words = _passes({"a": 3, "b": 3, "c": 3, "d": 3, "small": 9})
    assert words == "3 at a, 3 at b, 3 at c and 1 more, and 9 at small"
