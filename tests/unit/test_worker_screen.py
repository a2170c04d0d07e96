"""A worker's terminal: what its line says, what is printed above it, and what its log file keeps."""

import json
from collections.abc import Iterator
from contextlib import closing
from io import StringIO
from pathlib import Path

import pytest
from rich.console import Console

from raflora.cli.run.terminal.progress import ProgressLine, after_event, after_report
from raflora.cli.run.terminal.screen import LOG_FILE, LogFile, WorkerScreen
from raflora.worker.agent.personalization.gain import Gain, result_table
from raflora.worker.agent.personalization.selection import Adapter as Kept
from raflora.worker.trainer_protocol import ProgressMade


@pytest.fixture
def shown() -> StringIO:
    return StringIO()


@pytest.fixture
def screen(tmp_path: Path, shown: StringIO) -> Iterator[WorkerScreen]:
    with closing(WorkerScreen(Console(file=shown, width=200), LogFile(tmp_path))) as found:
        yield found


def logged(event: str, level: str = "info", **fields: object) -> str:
    return json.dumps({"event": event, "level": level, **fields}) + "\n"


def test_the_line_keeps_the_phase_of_personalization_while_it_trains() -> None:
    line = after_event(ProgressLine(), {"event": "training alone, to compare", "phase": "training the baseline"})
    line = after_report(line, ProgressMade("training", 3, 8, 0.5))
    assert line == ProgressLine("personalizing", "training the baseline", 3, 8)
    assert after_report(line, ProgressMade("evaluating", 1, 2, 0.0)).title == "personalizing: evaluating"


def test_a_warning_is_shown_as_text_and_the_file_gets_no_record(screen, shown, tmp_path) -> None:
    warning = logged("unknown labels", "warning", records=2, why="[red]Jane\x1b[2J Doe")
    for piece in (logged("submitted", round=1), warning[:20], warning[20:], "ValueError: John Roe\n"):
        screen.take_output(piece)
    assert shown.getvalue() == "! unknown labels (records 2): [red]Jane\ufffd[2J Doe\nValueError: John Roe\n"
    submitted, unknown = (" ".join(line.split()) for line in (tmp_path / LOG_FILE).read_text().splitlines())
    assert (submitted, unknown) == ("[info ] submitted round=1", "[warning ] unknown labels records=2")
    assert (tmp_path / LOG_FILE).stat().st_mode & 0o777 == 0o600


def test_the_log_keeps_its_latest_lines_in_two_bounded_files(tmp_path: Path) -> None:
    with closing(LogFile(tmp_path, max_bytes=200)) as file:
        for number in range(50):
            file.write({"event": "submitted", "level": "info", "round": number})
    assert [path.stat().st_size <= 200 for path in tmp_path.iterdir()] == [True, True]
    assert (tmp_path / LOG_FILE).read_text().endswith("round=49\n")


def test_a_log_that_cannot_be_written_is_reported_once(screen, shown, tmp_path) -> None:
    (tmp_path / LOG_FILE).mkdir()
    screen.take_output(logged("submitted") * 2)
    assert shown.getvalue().count("cannot be written") == 1


def test_without_a_comparison_the_table_has_the_first_and_the_last_evaluation(screen, shown) -> None:
    screen.take_output(logged("evaluated", round=0, eval_loss=2.0))
    for number in (1, 2):
        screen.take_output(logged("evaluated", round=number, accuracy=0.4 * number, eval_loss=1 / number))
    screen.conclude(result_table(Gain("There are too few test records.", Kept.HOME)), ("Use it.",))
    assert [" ".join(line.split()) for line in shown.getvalue().splitlines() if line] == [
        "Global adapter on your test records accuracy loss",
        "after round 0 - 2.000",
        "after round 2 80.0 % 0.500",
        "Use it.",
    ]


def test_a_classifier_gets_a_table_of_its_three_adapters() -> None:
    assert result_table(Gain("", Kept.TOGETHER, 50, alone=0.6, together=0.8, home=0.7, metric="accuracy")) == [
        "Model                 accuracy",
        "Local-only adapter      60.0 %",
        "Global adapter          80.0 %  <- your model",
        "Personalized adapter    70.0 %",
    ]
