"""The benchmark tables of the README and the manual equal their CSV files."""

import csv
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
RESULTS = "docs/explanation/results.md"
ARMS = ("pooled", "default", "FlexLoRA", "local-only")
SOURCES = ("real-reviews", "real-genes", "real-pacs", "real-medquad")


def measured(name):
    lines = (ROOT / "docs/results" / name).read_text(encoding="utf-8").splitlines()
    return list(csv.DictReader(line for line in lines if not line.startswith("#")))


def table_rows(page, first_heading):
    table = re.search(rf"(?m)^\| {first_heading} .*\n(\|.*\n)+", (ROOT / page).read_text(encoding="utf-8"))[0]
    _, _, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines())
    return rows


def score_of(row):
    if row is None:
        return "not run"
    return f"{float(row['score']):.3f}" if row["metric"] == "loss" else f"{100 * float(row['score']):.1f}"


def real_row(source):
    arms = {row["arm"]: row for row in measured("real.csv") if row["experiment"] == source}
    figures = [
        f"{100 * float(arms[arm]['score']):.1f}" if arms[arm]["score"] else f"{float(arms[arm]['loss']):.2f}"
        for arm in ("pooled", "default", "secure", "flexlora")
    ]
    ratios = [arms["default"][f"{key}_over_pooled"] for key in ("score", "loss")]
    return [*figures, *(f"{float(ratio):.2f}" if ratio else "no score" for ratio in ratios)]


def test_the_dirichlet_table_has_every_setting_of_its_csv_file():
    settings = {}
    for row in measured("pooled.csv"):
        settings.setdefault((row["experiment"], row["setting"]), {})[row["arm"]] = row
    assert [row[1:] for row in table_rows(RESULTS, "Model, data and metric")] == [
        [setting, *(score_of(arms.get(arm)) for arm in ARMS), f"{float(arms['default']['over_pooled']):.2f}"]
        for (_, setting), arms in settings.items()
    ]


@pytest.mark.parametrize("page", ["README.md", RESULTS])
def test_the_table_of_real_sources_has_every_source_of_its_csv_file(page):
    assert [row[1:7] for row in table_rows(page, "Model, sites and metric")] == [real_row(each) for each in SOURCES]


def test_the_tables_of_private_federations_have_the_figures_of_their_csv_file():
    rows = {(row["experiment"].removeprefix("epsilon-"), row["arm"]): row for row in measured("epsilon.csv")}

    def score(*key):
        return f"{100 * float(rows[key]['score']):.1f}" if rows[key]["score"] else f"{float(rows[key]['loss']):.2f}"

    assert table_rows(RESULTS, "Epsilon") == [
        [epsilon, *(score("intents", f"{noise}-{epsilon}") for noise in ("own", "shared", "curator"))]
        for epsilon in "831"
    ]
    others = [(name, arm) for name, arm in rows if name != "intents" and arm in ("own-8", "shared-8")]
    assert sorted(row[1:] for row in table_rows(RESULTS, "Model, records and metric")) == sorted(
        [arm.removesuffix("-8"), score(name, "default"), score(name, arm)] for name, arm in others
    )
    assert [row[7].split(" (")[0] for row in table_rows("README.md", "Model, sites and metric")] == [
        "; ".join(score(source.removeprefix("real-"), arm) for arm in ("default", "own-8")) for source in SOURCES
    ]
