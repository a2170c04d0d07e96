"""The README's figures equal those in the CSV files that it links to."""

import csv
import re
import tomllib
from pathlib import Path

import pytest

from raflora.cli.main import main

ROOT = Path(__file__).resolve().parent.parent
README = (ROOT / "README.md").read_text(encoding="utf-8")
ARMS = {
    "raFLoRA, default method": "raflora-core-128",
    "raFLoRA, the paper's rule": "raflora-paper",
    "FlexLoRA": "flexlora",
    "FLoRA": "flora",
    "Every site at rank 64": "all-rank-64",
    "Every site at rank 4": "all-rank-4",
    "Local-only training": "alone",
}
RESULTS = README.partition("## Results")[2].partition("\n## ")[0]
HEADER, _, *ROWS = ([cell.strip() for cell in line.strip("|").split("|")] for line in re.findall(r"(?m)^\|.*", RESULTS))
FILES = [re.search(r"\((docs/results/\S+\.csv)\)", cell)[1] for cell in HEADER[1:]]


def rows_of(path, runs="3"):
    lines = [line for line in (ROOT / path).read_text(encoding="utf-8").splitlines() if not line.startswith("#")]
    return {row["arm"]: row for row in csv.DictReader(lines) if row["runs"] == runs}


@pytest.mark.parametrize("path", FILES)
def test_each_column_of_the_results_table_equals_its_csv(path):
    measured = rows_of(path)
    expected = {name: "{own_ranks} ± {own_ranks_sd}".format(**measured[arm]) for name, arm in ARMS.items()}
    assert {row[0]: row[1 + FILES.index(path)] for row in ROWS} == expected


def test_the_gap_to_pooled_training_equals_its_csv():
    measured = rows_of("docs/results/pooled-texts.csv", runs="1")
    arms = ("default", "pooled", "default-3-sites", "pooled-3-sites")
    assert re.findall(r"([\d.]+) %", RESULTS) == [measured[arm]["own_ranks"] for arm in arms]


def test_the_learning_rates_are_those_of_the_runs_and_of_init(tmp_path):
    found = re.search(r"That is (\S+) for the\s+default method, whereas `raflora init` writes (\S+)\. ", RESULTS)
    tuned, written = map(float, found.groups())
    assert {float(rows_of(path)["raflora-core-128"]["learning_rate"]) for path in FILES} == {tuned}
    assert main(["init", str(tmp_path / "fed")]) == 0
    assert tomllib.loads((tmp_path / "fed/federation.toml").read_text())["training"]["learning_rate"] == written
