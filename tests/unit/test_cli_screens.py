"""Terminal rendering of a federation's status, rounds and clients."""

from io import StringIO

import pytest
from canned_coordinator import client, finished, partitions, summary, training
from rich.console import Console, RenderableType

from raflora.cli.watching.screens import (
    clients_table,
    energy_bar,
    energy_bars,
    energy_comparison,
    joined_line,
    phase_name,
    round_line,
    rounds_table,
    state_line,
    status_screen,
)
from raflora.cli.watching.training_screen import training_lines
from raflora.v1 import status_pb2


def drawn(screen: RenderableType) -> str:
    console = Console(file=StringIO(), width=140, markup=False, highlight=False, color_system=None)
    console.print(screen)
    return console.file.getvalue()


def lines_of(screen: RenderableType) -> list[str]:
    return [" ".join(line.split()) for line in drawn(screen).splitlines() if line.strip()]


def test_the_status_screen_shows_round_clients_energies_and_forecast() -> None:
    lines = lines_of(status_screen(training()))
    assert lines[0] == "digits · image-classification · raflora · global rank 4"
    assert lines[1] == "round 2/20 training 1 of 2 updates, quorum 2, deadline in 42 s"
    assert lines[2:6] == ["How good is it?", "What protects it?", "What now?", "! bob is late"]
    assert "ada 2 training ████░░░░░░░░░░░░ 10/40 0.500 0.0 s" in lines
    assert "bob 4 done - 1 min 15 s late" in lines
    assert "Energy per rank partition after round 1" in lines
    assert f"1-2 {'█' * 36} 90.0 % 2 clients" in lines
    assert any(line.startswith("90.0 % of the energy within the smallest rank effective rank 3.2") for line in lines)
    assert any("accuracy 50.0 %" in line for line in lines)
    assert any(line.startswith("2 of 2 clients connected adapter traffic: up 0 Bytes, down 3.0 MiB") for line in lines)
    assert lines[-1] == "Forecast: the energy above rank 2 would halve every 1.6 rounds"


def test_a_site_waiting_for_a_shared_gpu_shows_the_waiting_time() -> None:
    status = training()
    status.assignments[0].activity = "waiting for the GPU"
    status.assignments[0].waiting_seconds = 75
    assert any("waiting for the GPU, 1 min 15 s" in line for line in lines_of(status_screen(status)))


def test_a_connection_notice_is_shown_with_the_last_state() -> None:
    text = drawn(status_screen(training(), notice="reconnecting in 1.0 s"))
    assert "reconnecting in 1.0 s" in text
    assert "10/40" in text


def test_a_finished_federation_does_not_count_connected_clients() -> None:
    status = training()
    status.phase = status_pb2.PHASE_FINISHED
    status.has_finished = True
    assert any(line.startswith("2 clients adapter traffic:") for line in lines_of(status_screen(status)))


def test_a_federation_that_has_not_begun_has_no_energies() -> None:
    text = drawn(status_screen(status_pb2.FederationStatus(federation="digits", num_rounds=3, paused=True)))
    assert "Energy" not in text
    assert "paused" in text


def test_a_finished_federation_has_no_assignments() -> None:
    assert "10/40" not in drawn(status_screen(finished()))


def test_a_phase_of_a_newer_coordinator_is_a_number() -> None:
    status = status_pb2.FederationStatus()
    status.phase = 77  # type: ignore[assignment]
    assert phase_name(status.phase) == "phase 77"
    assert phase_name(status_pb2.PHASE_WAITING_FOR_CLIENTS) == "waiting for clients"


def test_a_client_name_with_control_characters_does_not_reach_the_terminal() -> None:
    status = training()
    status.assignments[0].client_id = "\x1b[31mada"
    status.explanation = "waiting for \x1b]0;owned\x07"
    assert "\x1b" not in drawn(status_screen(status))
    assert "\x1b" not in drawn(joined_line(client("\x1b[2J", 2)))


def test_square_brackets_in_a_name_are_not_markup() -> None:
    assert "[bold]ada[/bold]" in drawn(clients_table([client("[bold]ada[/bold]", 2)]))


@pytest.mark.parametrize(
    ("share", "cells"),
    [
        (1.0, "████"),
        (0.5, "██  "),
        (0.01, "▏   "),
        (0.0, "    "),
        (7.0, "████"),
        (-1.0, "    "),
        (float("nan"), "    "),
    ],
)
def test_a_bar_has_the_requested_width(share: float, cells: str) -> None:
    assert energy_bar(share, 4) == cells


def test_bars_are_aligned_and_show_their_contributors() -> None:
    bars = partitions(0.75, 0.25, 0.0, 0.0)
    bars[3].contributors = 0
    bars[3].rounds_uncovered = 3
    assert drawn(energy_bars(bars, width=4)).splitlines() == [
        " 1-2  ███    75.0 %  2 clients",
        " 3-4  █      25.0 %  2 clients",
        " 5-8          0.0 %  2 clients",
        "9-16          0.0 %  no clients for 3 rounds",
    ]
    assert "9-16          0.0 %  never trained" in drawn(energy_bars(bars, width=4, rounds=3))


def test_two_methods_are_shown_side_by_side() -> None:
    lines = lines_of(energy_comparison("raFLoRA", partitions(0.5, 0.5), "FlexLoRA", partitions(1.0, 1e-6)))
    assert lines[0] == "ranks raFLoRA FlexLoRA"
    assert lines[1] == f"1-2 {'█' * 12} 50.0 % {'█' * 24} 100.0 %"
    assert lines[2] == f"3-4 {'█' * 12} 50.0 % ▏ 0.0001 %"


def test_a_worker_that_joined_is_one_line() -> None:
    assert str(joined_line(client("ada", 4))) == "ada joined: rank 4, 312 examples, adapter 1.5 KiB, cpu"


def test_a_worker_granted_less_than_its_maximum_rank_shows_both() -> None:
    granted = client("ada", 4)
    granted.max_rank = 16
    assert "rank 4 of 16" in str(joined_line(granted))


def test_discarded_rounds_are_marked_among_the_kept_ones() -> None:
    status = status_pb2.FederationStatus(
        training=status_pb2.TrainingSettings(), last_round=summary(2), kept_rounds=[0, 1, 2], discarded_kept_rounds=[1]
    )
    assert str(list(training_lines(status))[-1]).endswith(": 0, 1 (discarded), 2")


def test_a_round_is_one_line() -> None:
    assert str(round_line(summary(3), num_rounds=20)) == (
        "round  3/20  accuracy 50.0 %  loss 0.750  effective rank 3.2  up 1.5 KiB  down 3.0 MiB  in 13.0 s"
    )


def test_a_round_without_an_evaluation_has_no_accuracy() -> None:
    unmeasured = summary(3)
    del unmeasured.evaluations[:]
    unmeasured.federated_metrics.clear()
    assert "round 3/9  loss -  " in str(round_line(unmeasured, num_rounds=9))


def test_the_table_of_rounds_names_contributors_by_partition() -> None:
    lines = lines_of(rounds_table([summary(1), summary(2, accuracy=0.75)]))
    assert lines[0] == "round accuracy loss rho effective rank contributors up down seconds"
    assert lines[2] == "2 75.0 % 0.750 0.900 3.2 1-2:2 3-4:2 1.5 KiB 3.0 MiB 10.0 + 2.0 + 1.0"


def test_the_table_of_rounds_names_what_was_measured() -> None:
    def headings(*measured: dict[str, float]) -> list[str]:
        rounds = [status_pb2.RoundSummary(round=1, federated_metrics=metrics) for metrics in measured]
        heading, *rows = lines_of(rounds_table(rounds))
        return [heading.partition(" rho ")[0], *(row.partition(" 0.000 ")[0] for row in rows)]

    exact = {"exact_match": 0.25, "eval_loss": 2.5}
    right = {"accuracy": 0.5, "eval_loss": 0.75}
    assert headings(exact) == ["round exact_match loss", "1 25.0 % 2.500"]
    assert headings({"eval_loss": 2.5}) == ["round loss", "1 2.500"]
    assert headings(right, exact) == ["round accuracy exact_match loss", "1 50.0 % - 0.750", "1 - 25.0 % 2.500"]


def test_the_table_of_clients_has_a_row_each() -> None:
    lines = lines_of(clients_table([client("ada", 2), client("bob", 4)]))
    assert lines[1] == "ada 2 2 active 312 0 cpu - 1.5 KiB 0.0 s -"
    assert len(lines) == 3


def test_the_state_is_one_line() -> None:
    assert str(state_line(training())) == "round 2/20  training  1 of 2 updates, quorum 2, deadline in 42 s"


def test_the_state_line_shows_the_phase_once() -> None:
    status = training()
    status.phase = status_pb2.PHASE_WAITING_FOR_CLIENTS
    status.explanation = "waiting for clients: 1 of 3 are here"
    assert str(state_line(status)) == "round 2/20  waiting for clients: 1 of 3 are here"
    status.paused = True
    status.explanation = "paused before round 3; `raflora resume` goes on"
    assert str(state_line(status)) == f"round 2/20  waiting for clients  {status.explanation}"


@pytest.mark.parametrize("width", [60, 80, 120, 200])
def test_narrow_tables_drop_columns_instead_of_truncating_text(width: int) -> None:
    failed = client("ada", 2)
    failed.last_failure = "policy_refused: site policy: round 3 asks for an evaluation, which is not allowed here"
    rounds = [summary(1234)]
    rounds[0].bytes_sent = rounds[0].bytes_received = 132_400
    console = Console(width=width)
    with console.capture() as said:
        console.print(rounds_table(rounds), clients_table([failed]))
    text = said.get()
    assert "…" not in text
    assert set(failed.last_failure.split()) <= set(text.split())
    assert ("129.3 KiB" in text) is (width > 80)
