"""The figures of the pooled-training benchmark in the README and the manual equal those in its CSV file."""

import csv
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
ARMS = ("pooled", "default", "default of 0.3.0", "FlexLoRA", "local-only")


def measured_rows():
    lines = (ROOT / "docs/results/pooled.csv").read_text(encoding="utf-8").splitlines()
    settings = {}
    for row in csv.DictReader(line for line in lines if not line.startswith("#")):
        settings.setdefault((row["experiment"], row["setting"]), {})[row["arm"]] = row
    return [
        [setting, *(score_of(arms.get(arm)) for arm in ARMS), f"{float(arms['default']['over_pooled']):.2f}"]
        for (_, setting), arms in settings.items()
    ]


def score_of(row):
    if row is None:
        return "not run"
    return f"{float(row['score']):.3f}" if row["metric"] == "loss" else f"{100 * float(row['score']):.1f}"


@pytest.mark.parametrize("page", ["README.md", "docs/explanation/results.md"])
def test_the_table_has_every_setting_of_the_csv_file_with_its_figures(page):
    table = re.search(r"(?m)^\| Model, data and metric .*\n(\|.*\n)+", (ROOT / page).read_text(encoding="utf-8"))[0]
    _, _, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines())
    assert [row[1:] for row in rows] == measured_rows()
