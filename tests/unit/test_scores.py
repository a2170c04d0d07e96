"""Evaluation scores: weighted means, selection of the best adapter, and early stopping."""

from math import inf, isnan, nan
from typing import Any

import pytest

from raflora.coordinator.federation.rounds import Best, Evaluation, RoundRecord
from raflora.coordinator.federation.rules import StoppingRules
from raflora.coordinator.federation.scores import (
    MAX_NAMES,
    Score,
    best_after,
    counted_examples,
    counted_value,
    reason_not_counted,
    reason_to_stop,
    scores_of,
)

ACCURACY = StoppingRules("accuracy", patience=3)
LOSS = StoppingRules("eval_loss", is_larger_better=False)
CENTRAL = StoppingRules("accuracy", is_central=True)


def record(*evaluations: tuple[str, int, Evaluation], number: int = 1) -> RoundRecord:
    return RoundRecord(number, 1, f"adapter-{number}", 0.0, 1.0, 2.0, (), evaluations=evaluations, evaluated_at=3.0)


def told(number: int, value: float, name: str = "accuracy") -> RoundRecord:
    return record(("ada", 2, Evaluation(10, {name: value})), number=number)


MIXED = record(
    ("ada", 2, Evaluation(10, {"accuracy": 0.5, "eval_loss": 2.0})),
    ("bob", 2, Evaluation(30, {"accuracy": 0.7})),
    ("cem", 8, Evaluation(40, {"accuracy": 0.9, "eval_loss": 1.0})),
    ("eve", 8, Evaluation(1_000, {"accuracy": 0.2}, is_central=True)),
    ("fay", 8, Evaluation(3_000, {"accuracy": 0.4, "rouge": 0.1}, is_central=True)),
)


def test_training_clients_and_evaluators_have_separate_example_weighted_means() -> None:
    scores = scores_of(MIXED)
    # accuracy: (10 * 0.5 + 30 * 0.7 + 40 * 0.9) / 80; loss: bob reported none, so (10 * 2 + 40 * 1) / 50
    assert scores.federated == Score(3, 80, {"accuracy": pytest.approx(0.775), "eval_loss": pytest.approx(1.2)})
    assert scores.central == Score(2, 4_000, {"accuracy": pytest.approx(0.35), "rouge": pytest.approx(0.1)})


def test_every_rank_has_a_score_of_its_own_without_the_evaluators() -> None:
    assert scores_of(MIXED).by_rank == (
        (2, Score(2, 40, {"accuracy": pytest.approx(0.65), "eval_loss": pytest.approx(2.0)})),
        (8, Score(1, 40, {"accuracy": pytest.approx(0.9), "eval_loss": pytest.approx(1.0)})),
    )


def test_scores_are_empty_without_evaluations() -> None:
    nothing = Score(0, 0, {})
    scores = scores_of(record())
    assert (scores.federated, scores.by_rank, scores.central) == (nothing, (), nothing)
    assert isnan(counted_value(record(), ACCURACY))


@pytest.mark.parametrize("bad", [nan, inf, -inf])
def test_non_finite_values_are_ignored(bad: float) -> None:
    found = record(("ada", 2, Evaluation(10, {"accuracy": bad})), ("bob", 2, Evaluation(10, {"accuracy": 0.5})))
    assert scores_of(found).federated.metrics == {"accuracy": 0.5}
    assert isnan(counted_value(told(1, bad), ACCURACY))


def test_the_order_of_the_names_decides_nothing() -> None:
    parts = [(f"c{i}", 2, Evaluation(10**i, {"accuracy": 0.1 + 0.07 * i})) for i in range(9)]
    assert scores_of(record(*parts)).federated == scores_of(record(*parts[::-1])).federated


class Watched(dict[str, float]):
    """Metrics that count how often they are iterated."""

    reads = 0

    def items(self) -> Any:
        self.reads += 1
        return super().items()

    def __getitem__(self, name: str) -> float:
        raise AssertionError(f"{name} is looked up individually, which costs one lookup per name and client")

    def get(self, name: str, default: float = nan) -> float:  # type: ignore[override]
        assert name == "accuracy", "a metric other than the selection metric is looked up"
        return super().get(name, default)


def test_client_specific_metric_names_cause_no_extra_work() -> None:
    metrics = [Watched({"accuracy": 0.5} | {f"own_{i}_{n}": 1.0 for n in range(63)}) for i in range(30)]
    many = record(*((f"c{i}", 1 + i, Evaluation(10, told)) for i, told in enumerate(metrics)))
    assert counted_value(many, ACCURACY) == 0.5
    assert {told.reads for told in metrics} == {0}, "only the selection metric is read"
    scores_of(many)
    assert {told.reads for told in metrics} == {3}, "once each for the names, the total and the rank"


def test_a_round_reports_the_most_common_metric_names_with_ties_in_alphabetical_order() -> None:
    common = {"zeal": 0.5, **{f"m{i:02}": 1.0 for i in range(40)}}
    found = record(
        ("ada", 2, Evaluation(10, {**common, **{f"b{i:02}": 1.0 for i in range(23)}})),
        ("bob", 4, Evaluation(10, {**common, **{f"a{i:02}": 1.0 for i in range(10)}})),
        ("eve", 8, Evaluation(10, {"rouge": 0.25}, is_central=True)),
    )
    scores = scores_of(found)
    expected = sorted([*common, *(f"a{i:02}" for i in range(10)), *(f"b{i:02}" for i in range(13))])
    assert len(expected) == MAX_NAMES
    assert list(scores.federated.metrics) == expected
    assert {name for _, score in scores.by_rank for name in score.metrics} == set(expected)
    assert scores.central.metrics == {"rouge": 0.25}
    assert counted_value(found, StoppingRules("b22")) == 1.0, "the selection metric need not be in the report"


# ---------------------------------------------------------------- the best


def course(stopping: StoppingRules, *values: float) -> Best | None:
    best = None
    for number, value in enumerate(values, start=1):
        best = best_after(best, told(number, value, stopping.metric), stopping)
    return best


def best_of(stopping: StoppingRules, number: int, value: float, since: int) -> Best:
    asked = (stopping.metric, stopping.is_larger_better, stopping.is_central)
    return Best(number, f"adapter-{number}", value, since, *asked)


@pytest.mark.parametrize(
    ("stopping", "values", "number", "since"),
    [
        (ACCURACY, (0.5,), 1, 0),
        (ACCURACY, (0.5, 0.75, 0.25), 2, 1),
        (ACCURACY, (0.5, 0.5, 0.5), 1, 2),  # the first one wins a tie
        (ACCURACY, (0.5, nan, 0.25), 1, 1),  # an unreported value does not count as an evaluation
        (ACCURACY, (nan, nan, 0.25), 3, 0),
        (ACCURACY, (-1.0, 0.0), 2, 0),
        (LOSS, (2.0, 1.0, 1.5), 2, 1),
        (LOSS, (2.0, 2.0), 1, 1),
        (StoppingRules("accuracy", min_delta=0.25), (0.25, 0.5, 0.75), 3, 0),  # 0.25 is not more than 0.25, but 0.5 is
        (StoppingRules("eval_loss", is_larger_better=False, min_delta=0.25), (1.0, 0.75, 0.5), 3, 0),
    ],
)
def test_the_best_is_the_first_of_those_that_are_better_than_all_before(
    stopping: StoppingRules, values: tuple[float, ...], number: int, since: int
) -> None:
    assert course(stopping, *values) == best_of(stopping, number, values[number - 1], since)


def scored(number: int, accuracy: float, loss: float) -> RoundRecord:
    return record(("ada", 2, Evaluation(10, {"accuracy": accuracy, "eval_loss": loss})), number=number)


@pytest.mark.parametrize(
    ("rounds", "number", "since"),
    [
        (((0.5, 1.0), (0.5, 0.75)), 2, 1),  # the selection metric did not improve, so patience keeps counting
        (((0.5, 1.0), (0.5, 1.0)), 1, 1),
        (((0.5, 1.0), (0.5, 1.25), (0.5, 0.5)), 3, 2),
        (((0.5, 1.0), (0.5 + 1e-16, 2.0)), 1, 1),  # the same answers, summed in another order
        (((0.5, 1.0), (0.75, 2.0), (0.5, 0.1)), 2, 1),
        (((0.5, 1.0), (0.5, nan)), 1, 1),
    ],
)
def test_where_the_metric_ties_the_lower_loss_is_better(
    rounds: tuple[tuple[float, float], ...], number: int, since: int
) -> None:
    history = [scored(place, *values) for place, values in enumerate(rounds, start=1)]
    best = None
    for place, now in enumerate(history):
        best = best_after(best, now, StoppingRules("accuracy", tie_metric="eval_loss"), history[:place])
    assert best is not None
    assert (best.round, best.evaluations_since) == (number, since)


def test_the_rules_of_an_older_journal_keep_the_earlier_round_on_a_tie() -> None:
    before = best_after(None, scored(1, 0.5, 1.0), ACCURACY)
    assert best_after(before, scored(2, 0.5, 0.75), ACCURACY, [scored(1, 0.5, 1.0)]) == best_of(ACCURACY, 1, 0.5, 1)


def test_only_clients_that_reported_the_metric_count_toward_its_examples() -> None:
    assert [counted_examples(MIXED, rule) for rule in (ACCURACY, LOSS, CENTRAL, StoppingRules("rouge"))] == [
        80,
        50,
        4000,
        0,
    ]


def test_there_is_no_best_round_without_a_counted_evaluation() -> None:
    assert course(ACCURACY, nan, nan) is None
    assert best_after(None, told(1, 0.5), StoppingRules()) is None
    assert best_after(None, told(1, 0.5), CENTRAL) is None
    assert best_after(None, told(1, 0.5, "rouge"), ACCURACY) is None


@pytest.mark.parametrize(
    "now",
    [
        StoppingRules("f1"),
        StoppingRules("accuracy", is_larger_better=False),
        StoppingRules("accuracy", is_central=True),
    ],
)
def test_changing_the_selection_metric_resets_the_best_round(now: StoppingRules) -> None:
    before = course(ACCURACY, 0.75, 0.5)
    worse = record(("eve", 8, Evaluation(10, {now.metric: 0.1}, is_central=now.is_central)), number=3)
    assert before is not None
    assert best_after(before, worse, now) == best_of(now, 3, 0.1, 0)
    assert best_after(before, record(number=3), now) == before  # the previous best stays until then


def test_changing_patience_or_min_delta_keeps_the_best_round() -> None:
    before = course(ACCURACY, 0.75, 0.5)
    after = best_after(before, told(3, 0.8), StoppingRules("accuracy", min_delta=0.1, patience=9))
    assert after == best_of(ACCURACY, 1, 0.75, 2)


# ---------------------------------------------------------------- early stopping


def test_patience_runs_out_after_the_configured_number_of_evaluations() -> None:
    assert reason_to_stop(None, ACCURACY) == ""
    assert reason_to_stop(course(ACCURACY, 0.87, 0.5, 0.5), ACCURACY) == ""
    assert reason_to_stop(course(ACCURACY, 0.87, 0.5, 0.5, 0.5), ACCURACY) == (
        "no improvement of accuracy for 3 evaluations; best 0.87 in round 1"
    )
    once = StoppingRules("eval_loss", is_larger_better=False, patience=1)
    assert reason_to_stop(course(once, 1.23456789, 2.0), once) == (
        "no improvement of eval_loss for 1 evaluation; best 1.235 in round 1"
    )


def test_there_is_no_early_stopping_without_patience() -> None:
    assert reason_to_stop(course(LOSS, 1.0, *[2.0] * 99), LOSS) == ""


def test_patience_restarts_when_the_metric_changes() -> None:
    assert reason_to_stop(course(ACCURACY, 0.8, 0.1, 0.1, 0.1), StoppingRules("f1", patience=1)) == ""


# ---------------------------------------------------------------- what does not count


@pytest.mark.parametrize(
    ("found", "stopping", "why"),
    [
        (told(1, 0.5), ACCURACY, ""),
        (record(), ACCURACY, ""),
        (told(1, 0.5), StoppingRules(), ""),
        (MIXED, StoppingRules("f1"), "evaluation.metric 'f1' was not among accuracy, eval_loss"),
        (MIXED, StoppingRules("f1", is_central=True), "evaluation.metric 'f1' was not among accuracy, rouge"),
        (told(1, 0.5), CENTRAL, "evaluation.source is central, but no evaluator took part"),
        (
            record(("eve", 8, Evaluation(9, {"accuracy": 0.5}, is_central=True))),
            ACCURACY,
            "evaluation.source is federated, but only evaluators took part",
        ),
        (record(("ada", 2, Evaluation(9))), ACCURACY, "evaluation.metric 'accuracy' was not among (no metric at all)"),
    ],
)
def test_an_evaluation_that_does_not_count_says_why(found: RoundRecord, stopping: StoppingRules, why: str) -> None:
    assert reason_not_counted(found, stopping) == why


def test_a_sentence_names_a_few_metrics() -> None:
    many = record(("ada", 2, Evaluation(9, {f"m{i}": 1.0 for i in range(60)})))
    assert reason_not_counted(many, ACCURACY).endswith("m14, m15, ...")
