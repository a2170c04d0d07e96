"""The benchmark tables of the manual equal their files of results."""

import csv
import json
import re
import tomllib
from pathlib import Path
from statistics import fmean

import pytest

from benchmarks.facts import models_in, shares_in
from benchmarks.yardstick import tables
from benchmarks.yardstick.ablations import ablation_table
from raflora.cli.main import main

ROOT = Path(__file__).resolve().parent.parent
RESULTS = "docs/explanation/results.md"
BENCHMARKS = "benchmarks/README.md"
# The rows `default` of the .jsonl files have these settings, with plain updates. If `init` changes, run them again.
MEASURED_DEFAULT = {
    "adapter": {
        "download": "whole",
        "remainder": "fine",
        "core": True,
        "wire_dtype": "bfloat16",
        "transfer": "changes",
    },
    "aggregation": {"shrinkage": "sqrt-share", "step_weights": "balanced", "momentum": "auto", "max_change": 4.0},
    "training": {
        "recipe": "chat",
        "learning_rate": 1e-3,
        "decay": "cooldown",
        "local_epochs": 1,
        "batch_size": 8,
        "optimizer": "muon",
        "epoch_parts": 3,
        "replay": True,
    },
}
MEASURED_ROUNDS = {"passes": 3, "max_passes": 60, "min_records": 256, "skip_small_sites": True}


def measured(name):
    lines = (ROOT / "docs/results" / name).read_text(encoding="utf-8").splitlines()
    return list(csv.DictReader(line for line in lines if not line.startswith("#")))


def table_rows(page, first_heading):
    table = re.search(rf"(?m)^\| {first_heading} \|.*\n(\|.*\n)+", (ROOT / page).read_text(encoding="utf-8"))[0]
    _, _, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines())
    return rows


def figure_of(row):
    if row is None:
        return "not run"
    return f"{100 * float(row['score']):.1f}" if row["score"] else f"{float(row['loss']):.2f}"


def test_the_default_of_the_results_is_what_init_writes(tmp_path):
    sizes = {"hidden_size": 256, "num_hidden_layers": 1, "num_attention_heads": 4, "intermediate_size": 256}
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "llama", **sizes}))
    assert (
        main(
            ["init", str(tmp_path / "fed"), "--model", str(tmp_path), "--task", "causal-lm", "--no-secure-aggregation"]
        )
        == 0
    )
    written = tomllib.loads((tmp_path / "fed/federation.toml").read_text())
    del written["adapter"]["global_rank"], written["adapter"]["target_modules"]
    assert {name: written[name] for name in MEASURED_DEFAULT} == MEASURED_DEFAULT
    assert MEASURED_ROUNDS.items() <= written["rounds"].items()


def spread(percents):
    """Return the mean of the seeds, with their range if they differ."""
    span = f" ({min(percents):.0f} to {max(percents):.0f})" if len(set(percents)) > 1 else ""
    return f"{fmean(percents):.0f}{span}" if percents else "not run"


def percentages(arm):
    """Return each seed's own and other facts, general answers and recited numbers at the clinics."""

    def share(row, figure):
        return fmean(found / asked for found, asked in (model[figure] for model in models_in(row).values()))

    rows = [row for row in rows_in("facts.jsonl") if (row["source"], row["arm"]) == ("clinics", arm)]
    seeds = [[100 * each for each in (*shares_in(row), share(row, "general"), share(row, "numbers"))] for row in rows]
    return list(zip(*seeds, strict=True))


def clinic_rows():
    return [list(map(spread, percentages(arm))) for arm in ("base", "alone 1e-3 12", "real", "pooled 1e-3 12")]


def yardstick_rows(table):
    return lambda: [row[1:] for row in table(tables.rows_in())[1:]]


def replay_rows():
    arms = "default secure", "default secure training.replay=false"
    return [list(map(spread, percentages(arm))) for arm in arms]


def learned_rows():
    def cells(rows):
        shown = [100 * row["shown"][-1][1] / row["shown"][-1][2] for row in rows if "shown" in row]
        written = [100 * row["global"]["as_written"] for row in rows if "as_written" in row["global"]]
        right = [100 * fmean(row["global"]["right"].values()) for row in rows]
        return [spread(each) if each else "-" for each in (shown, written, right)]

    keys = [(240, "default secure"), (120, "default secure"), (120, "pooled 1e-3 60")]
    lists = [cells([row for row in rows_in("facts.jsonl") if (row["facts"], row["arm"]) == key]) for key in keys]
    return [*lists, desk_cells()]


def desk_cells():
    (desks,) = (row["sites"].values() for row in rows_in("facts.jsonl") if row["source"] == "desks")
    known, facts = zip(*(map(int, re.findall(r"\d+", desk["shown"])) for desk in desks), strict=True)
    right = fmean(share for desk in desks for share in desk["right"].values())
    return [f"{100 * sum(known) / sum(facts):.0f}", "-", f"{100 * right:.0f}"]


def privacy_rows():
    rows = {(row["experiment"], row["arm"]): row for row in measured("epsilon.csv")}
    return [
        [figure_of(rows[name, "default"]), figure_of(row)]
        for (name, arm), row in rows.items()
        if arm in ("own-8", "shared-8") and (name, "default") in rows
    ]


def small_rows():
    rows = {(row["experiment"], row["arm"].removesuffix("-rank-128")): row for row in measured("real.csv")}
    return [
        [figure_of(rows.get((name, each))) for each in ("pooled", "default", "secure")]
        for name, arm in rows
        if arm == "default" and (name, "pooled") in rows
    ]


def vision_rows():
    cells = {
        (row["experiment"], row["arm"]): f"{figure_of(row)} ({float(row['loss']):.2f})"
        for row in measured("vision.csv")
    }
    arms = ("pooled", "default")
    return [[cells[name, arm] for arm in arms] for name in ("vision-pacs", "vision-pacs-skewed")]


def rows_in(name):
    return [json.loads(line) for line in (ROOT / "docs/results" / name).read_text().splitlines()]


def private_language_rows():
    def mean_of(figure, key):
        rows = rows_in("private-language.jsonl")
        return fmean(row[figure] for row in rows if (row["records"], row["arm"].split()[0]) == key)

    shown = [(2000, arm) for arm in ("base", "default", "deidentified", "own-noise", "shared-noise")]
    shown += [(10000, arm) for arm in ("own-noise", "shared-noise")]
    return [[f"{key[0]:,}", f"{100 * mean_of('right', key):.1f}", f"{mean_of('loss', key):.2f}"] for key in shown]


def whole_way_rows():
    cells = {
        (row["arm"], row["scale"]): f"{seconds:,.{int(seconds < 100)}f} s, {peak:.{1 + (peak < 1)}f} GB"
        for row in rows_in("whole-way.jsonl")
        for seconds, peak in [(row["cpu_seconds"], row["peak_gb"])]
    }
    steps = "--help", "init", "deidentify", "federation", "predict", "predict in Python", "audit", "chat"
    return [[cells.get((arm, scale), "-") for scale in (1, 10) for arm in (step, f"rival of {step}")] for step in steps]


def small_budget_rows():
    rows = {row["arm"]: row for row in measured("epsilon.csv") if row["experiment"] == "epsilon-intents"}
    return [[figure_of(rows[f"{noise}-{epsilon}"]) for noise in ("own", "shared", "curator")] for epsilon in "31"]


@pytest.mark.parametrize(
    ("page", "heading", "expected"),
    [
        (RESULTS, "Right answers in %", yardstick_rows(tables.score_table)),
        (RESULTS, "CPU seconds", yardstick_rows(tables.time_table)),
        (RESULTS, "Model", clinic_rows),
        (RESULTS, "Real federation", yardstick_rows(tables.real_table)),
        (RESULTS, "Data", learned_rows),
        (RESULTS, "A site's model, in %", yardstick_rows(tables.site_table)),
        (RESULTS, "Rule switched off", lambda: [row[1:] for row in ablation_table(tables.all_rows())[1:]]),
        (BENCHMARKS, "The clinics on raw records", replay_rows),
        (RESULTS, "Protection", private_language_rows),
        (BENCHMARKS, "Protection, task and metric", privacy_rows),
        (BENCHMARKS, "Model, sites and metric", small_rows),
        (BENCHMARKS, "Sites of the vision-language model", vision_rows),
        (BENCHMARKS, "Step", whole_way_rows),
        (BENCHMARKS, "Epsilon", small_budget_rows),
    ],
)
def test_a_table_has_the_figures_of_its_file(page, heading, expected):
    assert [row[1:] for row in table_rows(page, heading)] == expected()


def test_the_readme_has_the_figures_of_the_results():
    readme = " ".join((ROOT / "README.md").read_text(encoding="utf-8").split())
    rows = tables.rows_in()

    def percent(kind, layout=tables.EQUAL):
        runs = (tables.reported(rows, task, kind, layout) for task in tables.compared_tasks(rows))
        return f"{100 * fmean(fmean(map(tables.mean_right, seeds)) for seeds in runs):.0f} %"

    assert f"get {percent('default')} of the answers right" in readme
    assert (
        f"Tuned FedAvg gets {percent('fedavg')}, and tuned training on the pooled records {percent('pooled')}" in readme
    )
    assert f"Six sites of ranks 16 and 4 get {percent('default', tables.UNEQUAL)}" in readme
    _, others, general, _ = map(fmean, percentages("real"))
    assert f"answers {others:.0f} % of the questions on the other clinics' facts, and keeps {general:.0f} %" in readme


def test_the_results_have_the_figures_of_the_long_runs():
    results = " ".join((ROOT / RESULTS).read_text(encoding="utf-8").split())
    runs = {(row["source"], "full_rate_rounds" in row["arm"]): row["global"] for row in rows_in("long-runs.jsonl")}
    lower, full = (f"{100 * fmean(runs['lists', is_full]['right'].values()):.0f} %" for is_full in (False, True))
    assert f"find {lower} of 120 facts with it, and {full} without" in results
    (kept, asked), (kept_without, _) = (runs["clinics", is_full]["general"] for is_full in (False, True))
    assert f"keeps {kept} of {asked} general answers with it, and {kept_without} without" in results
