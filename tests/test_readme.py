"""The benchmark tables of the README and the manual equal their CSV files."""

import csv
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
RESULTS = "docs/explanation/results.md"
BENCHMARKS = "benchmarks/README.md"
HEADLINE = ("classifiers.csv", "language.csv", "vision.csv")
ARMS = ("pooled", "default", "FlexLoRA", "local-only")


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


def figure_of(row):
    if row is None:
        return "not run"
    return f"{100 * float(row['score']):.1f}" if row["score"] else f"{float(row['loss']):.2f}"


def test_the_dirichlet_table_has_every_setting_of_its_csv_file():
    settings = {}
    for row in measured("pooled.csv"):
        settings.setdefault((row["experiment"], row["setting"]), {})[row["arm"]] = row
    assert [row[1:] for row in table_rows(BENCHMARKS, "Model, data and metric")] == [
        [setting, *(score_of(arms.get(arm)) for arm in ARMS), f"{float(arms['default']['over_pooled']):.2f}"]
        for (_, setting), arms in settings.items()
    ]


@pytest.mark.parametrize(("page", "files"), [("README.md", HEADLINE), (RESULTS, HEADLINE), (BENCHMARKS, ["real.csv"])])
def test_a_table_of_results_has_every_experiment_with_a_pooled_reference(page, files):
    rows = {(row["experiment"], row["arm"]): row for name in files for row in measured(name)}
    assert [row[1:] for row in table_rows(page, "Model, sites and metric")] == [
        [
            *(figure_of(rows.get((name, each))) for each in ("pooled", "default", "secure")),
            f"{float(row['score_over_pooled'] or row['loss_over_pooled']):.2f}",
        ]
        for (name, arm), row in rows.items()
        if arm == "default" and (name, "pooled") in rows
    ]


@pytest.mark.parametrize(
    ("heading", "arms"),
    [
        ("Loss over pooled training", ("default", "secure", "default-rank-128", "secure-rank-128")),
        ("Data and records", ("default-0.5.0", "default-whole-epochs", "default")),
    ],
)
def test_a_table_of_language_models_has_the_ratios_of_its_csv_file(heading, arms):
    rows = {(row["experiment"], row["arm"]): row for row in measured("language.csv")}

    def cell(name, arm):
        row, pooled = rows[name, arm], rows[name, "pooled"]
        return "; ".join(f"{float(row[key]) / float(pooled[key]):.3f}" for key in ("validation_loss", "loss"))

    names = [name for name, arm in rows if arm == "pooled" and all((name, each) in rows for each in arms)]
    assert [row[1:] for row in table_rows(BENCHMARKS, heading)] == [
        [cell(name, each) for each in arms] for name in names
    ]


def test_the_table_of_rules_has_the_ratios_of_its_csv_file():
    rows = {(row["experiment"], row["arm"].removesuffix("-and-bases")): row for row in measured("rules.csv")}

    def cell(name, rule, sites):
        default = rows[name, f"default{sites}"]
        without, with_rule = (rows.get((name, f"{word}-{rule}{sites}"), default) for word in ("without", "with"))
        if without is with_rule:
            return "-"
        ratios = "; ".join(f"{float(without[key]) / float(with_rule[key]):.2f}" for key in ("validation_loss", "loss"))
        return f"**{ratios}**" if with_rule is default else ratios

    rules = ("moments", "momentum", "step-weights", "label-skew")
    assert [row[2:] for row in table_rows(BENCHMARKS, "Model and data")] == [
        [cell(name, each, arm.removeprefix("default")) for each in rules]
        for name, arm in rows
        if arm.startswith("default")
    ]


def test_the_tables_of_private_federations_have_the_figures_of_their_csv_file():
    rows = {(row["experiment"].removeprefix("epsilon-"), row["arm"]): row for row in measured("epsilon.csv")}
    assert table_rows(BENCHMARKS, "Epsilon") == [
        [epsilon, *(figure_of(rows["intents", f"{noise}-{epsilon}"]) for noise in ("own", "shared", "curator"))]
        for epsilon in "31"
    ]
    assert sorted(row[1:] for row in table_rows(RESULTS, "Model, records and metric")) == sorted(
        [arm.removesuffix("-8"), figure_of(rows[name, "default"]), figure_of(row)]
        for (name, arm), row in rows.items()
        if arm in ("own-8", "shared-8") and (name, "default") in rows
    )
