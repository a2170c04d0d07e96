"""Evaluation results in the terminal: they fit 80 columns and show only measured values."""

from io import StringIO

import pytest
from canned_coordinator import summary, training
from rich.console import Console, RenderableType

from raflora.cli.watching.evaluation_screen import best_line, evaluation_lines, evaluations_table, headline, value_of
from raflora.cli.watching.screens import round_line, status_screen
from raflora.v1 import status_pb2 as pb


def drawn(screen: RenderableType) -> list[str]:
    shown = StringIO()
    Console(file=shown, width=80, markup=False, highlight=False, color_system=None).print(screen)
    return [line.rstrip() for line in shown.getvalue().splitlines()]


def evaluated(number: int = 3) -> pb.RoundSummary:
    """Two ranks and an evaluator."""
    found = summary(number, accuracy=0.625)
    found.MergeFrom(
        pb.RoundSummary(
            federated_metrics={"accuracy": 0.625, "eval_loss": 0.75},
            central_metrics={"accuracy": 0.5, "eval_loss": 1.25},
            rank_levels=[
                pb.RankLevelSummary(lora_rank=2, clients=2, num_examples=40, metrics={"accuracy": 0.5}),
                pb.RankLevelSummary(lora_rank=8, clients=1, num_examples=40, metrics={"accuracy": 0.75}),
            ],
        )
    )
    return found


def test_a_round_shows_the_score_of_every_rank_and_the_central_score() -> None:
    assert [str(line) for line in evaluation_lines(evaluated())] == [
        "accuracy by rank  2: 50.0 %, 8: 75.0 %",
        "central  accuracy 50.0 %, eval_loss 1.250",
    ]
    assert evaluation_lines(summary(3)) == []
    assert not any("by rank" in str(line) for line in evaluation_lines(evaluated(), is_one_model=True))


def test_a_language_model_has_no_accuracy_but_a_loss_or_an_exact_match() -> None:
    loss_only = pb.RoundSummary(round=1, evaluations=[pb.EvaluationSummary()], federated_metrics={"eval_loss": 2.5})
    assert "/9  loss 2.500  " in str(round_line(loss_only, 9))
    exact = pb.RoundSummary(round=1, federated_metrics={"exact_match": 0.25, "eval_loss": 2.5})
    assert "  exact_match 25.0 %  loss 2.500  " in str(round_line(exact, 9))


def test_entity_recognition_shows_f1() -> None:
    found = {"f1": 0.5, "precision": 0.4, "recall": 0.75, "token_accuracy": 0.99, "eval_loss": 0.25}
    assert "  f1 50.0 %  loss 0.250  " in str(round_line(pb.RoundSummary(round=1, federated_metrics=found), 9))


@pytest.mark.parametrize("share", ["accuracy", "accuracy_norm", "exact_match", "token_accuracy", "f1"])
def test_every_fraction_is_shown_as_a_percentage(share: str) -> None:
    assert value_of({share: 0.25}, share) == "25.0 %"


def test_a_loss_is_shown_as_a_number_and_a_missing_metric_as_a_dash() -> None:
    assert value_of({"eval_loss": 2.5}, "eval_loss") == "2.500"
    assert value_of({"eval_loss": 2.5}, "accuracy") == "-"


def test_token_accuracy_is_not_a_headline_metric() -> None:
    found = pb.RoundSummary(federated_metrics={"eval_loss": 2.5, "token_accuracy": 0.5})
    assert headline(found) == ("accuracy", "-")


def test_central_metrics_do_not_appear_as_the_federated_headline() -> None:
    alone = pb.RoundSummary(
        evaluations=[pb.EvaluationSummary(central=True)], central_metrics={"accuracy": 0.5, "f1": 0.25}
    )
    assert headline(alone) == ("accuracy", "-")
    assert [str(line) for line in evaluation_lines(alone)] == ["central  accuracy 50.0 %"]


def test_the_best_round_and_the_patience_are_one_line() -> None:
    best = pb.BestAdapter(round=9, metric="accuracy", value=0.87, source="central", evaluations_since=3, patience=5)
    status = training()
    status.best.CopyFrom(best)
    line = "best  round 9, central accuracy 87.0 %, 3 of 5 without improvement"
    assert str(best_line(status)) == line
    assert line in drawn(status_screen(status))
    status.best.num_examples = 200
    assert "accuracy 87.0 % on 200 examples, 3 of 5" in str(best_line(status))
    status.best.CopyFrom(pb.BestAdapter(round=9, metric="eval_loss", value=1.25, source="federated"))
    assert str(best_line(status)) == "best  round 9, federated eval_loss 1.250, 0 evaluations without improvement"
    assert not any(shown.startswith("best ") for shown in drawn(status_screen(training())))


def test_the_table_of_evaluations_fits_a_narrow_terminal() -> None:
    many = evaluated(4)
    for rank in (16, 32, 48, 64):
        many.rank_levels.add(lora_rank=rank, metrics={"accuracy": 0.875})
    lines = drawn(evaluations_table([summary(1), evaluated(3), many]) or "")
    assert all(len(line) <= 80 for line in lines)
    assert lines[0].split() == ["round", "accuracy", "by", "rank", "central", "evaluators"]
    assert lines[2].split()[:4] == ["3", "2:", "50.0", "%,"]
    assert "64: 87.5 %" in " ".join(" ".join(lines).split())


def test_a_table_of_losses_by_rank_names_its_metric_and_has_no_empty_column() -> None:
    found = summary(1)
    for rank in (4, 8):
        found.rank_levels.add(lora_rank=rank, metrics={"eval_loss": 1 / rank})
    lines = drawn(evaluations_table([found]) or "")
    assert [" ".join(line.split()) for line in lines] == ["round eval_loss by rank", "1 4: 0.250, 8: 0.125"]


def test_where_there_is_one_rank_and_no_evaluator_there_is_no_second_table() -> None:
    assert evaluations_table([summary(1), summary(2)]) is None


def test_control_characters_in_received_names_do_not_reach_the_terminal() -> None:
    status = training()
    status.best.CopyFrom(pb.BestAdapter(round=1, metric="\x1b[2Jf1", value=0.5, source="\x1b]0;x"))
    found = pb.RoundSummary(central_metrics={"\x1b[2J": 0.5})
    assert "\x1b" not in "".join([str(best_line(status)), *map(str, evaluation_lines(found))])
