"""The reports of `make bench`: targets, regressions, and the generated tables of benchmarks/README.md."""

import csv
import json
import math
from pathlib import Path

import pytest

from benchmarks import __main__ as bench
from benchmarks import recorded
from benchmarks.common.report import (
    DOCS,
    NOT_MEASURED,
    BenchReport,
    Figure,
    Goal,
    csv_of,
    json_of,
    markdown_table,
    once,
    with_tables,
)
from benchmarks.common.turns import Median
from benchmarks.load.growth import PAGE_COLUMNS
from benchmarks.page_tables import markdown_of

SETTING = {"date": "2026-12-01", "cores": "2"}
FASTER = Figure("rounds", "round", Median(90, 80, 100), "x", Goal(50, 80), "theirs over ours")
FLAT = Figure("rounds", "memory", Median(120, 120, 120), "KB", Goal(100, 80, at_least=False))
ABSENT = Figure("rivals", "theirs", NOT_MEASURED, "x", Goal(2, 3), "flwr could not be installed")
SECONDS = Figure("rounds", "seconds", Median(0.5, 0.4, 0.6), "s")
PAGE = (DOCS.parent / "benchmarks" / "README.md").read_text(encoding="utf-8")


def report(*figures: Figure) -> BenchReport:
    return BenchReport(SETTING, figures)


def published_rows(part: str) -> list[dict[str, str]]:
    lines = (DOCS / "performance" / f"{part}.csv").read_text(encoding="utf-8").splitlines()
    return list(csv.DictReader(line for line in lines if not line.startswith("#")))


def test_a_figure_reports_whether_it_met_its_target() -> None:
    assert [figure.verdict for figure in (FASTER, FLAT, ABSENT, SECONDS)] == ["goal", "below", "not measured", ""]


def test_missed_targets_and_missing_figures_are_listed_as_sentences() -> None:
    assert report(FASTER, FLAT, ABSENT, SECONDS).sentences == [
        "Below the bar: rounds: memory is 120 KB; at most 100 was asked.",
        "Not measured: rivals: theirs. flwr could not be installed",
    ]


def test_an_unmeasured_figure_is_null_in_json() -> None:
    absent = json.loads(json_of(report(ABSENT)))["figures"][0]
    assert absent["value"] is None
    assert absent["reached"] == "not measured"


def test_docs_get_one_median_per_cell_between_the_markers_and_no_targets(tmp_path: Path) -> None:
    page = tmp_path / "benchmarks" / "README.md"
    page.parent.mkdir()
    (tmp_path / "docs").mkdir()
    page.write_text(
        "# Title\n<!-- bench:rounds: begin; measured, not written by hand -->old<!-- bench:rounds: end -->\nend\n"
    )
    ours = Figure("rounds", "empty round of 2 workers, ours", Median(0.5, 0.4, 0.6), "s", Goal(7, 9))
    flower = Figure("rounds", "empty round of 2 workers, Flower's", NOT_MEASURED, "s")
    bench.write_docs(report(ours, flower, FLAT), tmp_path / "docs")
    written = page.read_text()
    assert "| Empty | 0.5 s | not measured | not measured | not measured |" in written
    assert not any(text in written for text in ("old", "below", "0.4", "120"))
    assert written.startswith("# Title\n")
    assert written.endswith("\nend\n")
    assert with_tables(written, {"rounds": "new"}).count("bench:rounds") == 2
    assert "memory,120," in (tmp_path / "docs" / "performance" / "rounds.csv").read_text()


def test_the_csv_file_lists_every_figure_with_its_targets_and_note() -> None:
    comment, *table = csv_of(report(FASTER, FLAT, SECONDS), "rounds").splitlines()
    assert comment == "# make bench ONLY=rounds: date 2026-12-01, cores 2"
    rows = list(csv.DictReader(table))
    assert [row["figure"] for row in rows] == ["round", "memory", "seconds"]
    assert rows[0] == {
        "figure": "round",
        "median": "90",
        "lowest": "80",
        "highest": "100",
        "unit": "x",
        "bar": "at least 50",
        "goal": "at least 80",
        "reached": "goal",
        "note": "theirs over ours",
    }


def test_a_page_without_the_markers_is_refused() -> None:
    with pytest.raises(ValueError, match="no place for rounds"):
        with_tables("# Title", {"rounds": "table"})


def test_the_performance_page_has_markers_for_every_part() -> None:
    assert all(part in with_tables(PAGE, {part: part}) for part in (*bench.PARTS, "growth"))


@pytest.mark.parametrize("part", bench.PARTS)
def test_the_tables_of_the_performance_page_equal_their_csv_file(part: str) -> None:
    medians = [(row, float(row["median"].replace(",", "") or "nan")) for row in published_rows(part)]
    figures = [once(part, row["figure"], median, row["unit"]) for row, median in medians]
    tables = markdown_of(report(*figures), part).rpartition("Hardware:")[0]
    assert "not measured" not in tables
    assert tables in PAGE


def test_the_scalability_table_equals_its_csv_file() -> None:
    rows = [[row[name] for name in PAGE_COLUMNS] for row in published_rows("growth")]
    assert markdown_table(tuple(PAGE_COLUMNS.values()), rows) in PAGE


@pytest.mark.parametrize(
    ("now", "is_worse"),
    [
        (60.0, True),  # below the recorded spread, and by a third
        (82.0, False),  # within the spread
        (79.0, False),  # out of the spread, but close to the median
        (200.0, False),  # better
        (math.nan, False),  # not measured
    ],
)
def test_a_ratio_is_worse_once_it_left_the_recorded_spread_and_the_tolerance(now: float, is_worse: bool) -> None:
    figure = Figure("rounds", "round", Median(now, now, now), "x", Goal(50, 80))
    changes = recorded.worse([figure], {"rounds/round": Median(90, 80, 100)})
    assert bool(changes) is is_worse


def test_the_goal_sets_the_direction_of_a_regression_and_figures_without_one_are_skipped() -> None:
    before = {"rounds/memory": Median(80, 79, 81), "rounds/seconds": Median(0.1, 0.1, 0.1)}
    (sentence,) = recorded.worse([FLAT, SECONDS, FASTER], before)
    assert sentence == "rounds: memory is 120 KB; recorded was 80 (79 to 81)."


def test_recording_one_part_keeps_the_figures_of_the_others(tmp_path: Path) -> None:
    path = tmp_path / "recorded.json"
    recorded.write([FASTER], SETTING, path)
    recorded.write([FLAT, ABSENT], SETTING, path)
    assert recorded.read(path) == {"rounds/round": FASTER.value, "rounds/memory": FLAT.value}


def test_recording_one_part_keeps_the_date_and_machine_of_the_others(tmp_path: Path) -> None:
    path = tmp_path / "recorded.json"
    elsewhere = {"date": "2026-12-24", "cores": "64"}
    alone = Figure("transfer", "upload", Median(0.7, 0.6, 0.8), "of raw TCP")
    recorded.write([FASTER, alone], SETTING, path)
    recorded.write([alone, ABSENT], elsewhere, path)
    assert recorded.settings_of(path) == {"rounds": SETTING, "transfer": elsewhere}


def test_a_single_case_of_a_part_can_be_selected(capsys: pytest.CaptureFixture[str]) -> None:
    assert bench.part_and_case("rounds:10mb") == ("rounds", "10mb")
    assert bench.part_and_case("rounds") == ("rounds", None)
    with pytest.raises(SystemExit):
        bench.main(["--only", "sounds"])
    assert "'sounds' is no part" in capsys.readouterr().err
    with pytest.raises(SystemExit):
        bench.main(["--repetitions", "3"])
    assert "at least 5" in capsys.readouterr().err
