"""The benchmark tables of the manual equal their files of results."""

import csv
import json
import re
import tomllib
from pathlib import Path
from statistics import fmean

import pytest

from benchmarks.facts import shares_in
from benchmarks.headline_picture import bars, published
from benchmarks.site_model_tables import ALONE, BASE, OWN, global_adapter, mean
from raflora.cli.main import main

ROOT = Path(__file__).resolve().parent.parent
RESULTS = "docs/explanation/results.md"
BENCHMARKS = "benchmarks/README.md"
SMALL = ("real.csv", "vision.csv")
POOLED = "Pooled training"
FEDAVG = ("FedAvg", "FedAvg, then our local fine-tuning")
# The rows `default` of facts.jsonl and run-length.jsonl have these settings. If `init` changes, run them again.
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
        "learning_rate": 1e-3,
        "decay": "cooldown",
        "local_epochs": 1,
        "batch_size": 8,
        "optimizer": "muon",
        "epoch_parts": 3,
        "replay": True,
    },
}
MEASURED_ROUNDS = {"passes": 3, "max_passes": 12, "min_records": 256, "skip_small_sites": True, "adapt_to_size": True}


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
    assert main(["init", str(tmp_path / "fed"), "--model", str(tmp_path), "--task", "causal-lm"]) == 0
    written = tomllib.loads((tmp_path / "fed/federation.toml").read_text())
    del written["adapter"]["global_rank"], written["adapter"]["target_modules"]
    assert {name: written[name] for name in MEASURED_DEFAULT} == MEASURED_DEFAULT
    assert MEASURED_ROUNDS.items() <= written["rounds"].items()


def with_default():
    return {key: setting for key, setting in reversed(published().items()) if setting.default}


def gain_rows():
    def cell(sites, figure):
        return f"{100 * mean(sites, figure):.1f}" if figure == "right" else f"{mean(sites, figure):.3f}"

    columns = BASE, ALONE, FEDAVG[1], "raFLoRA before local fine-tuning", OWN, POOLED
    return [
        [cell(sites, figure) if (sites := setting.models[title]) else "not run" for title in columns]
        for (_, source, _), setting in with_default().items()
        for figure in (("test", "others") if source == "e2e" else ("right", "test", "others"))
    ]


def fact_rows():
    """Return each default's right answers, as the mean and the range of its seeds."""

    def cell(shares):
        spread = f" ({100 * min(shares):.0f} to {100 * max(shares):.0f})" if shares[1:] else ""
        return f"{100 * fmean(shares):.0f}{spread}" if shares else "not run"

    def shares(facts, arm):
        return [shares_in(row) for row in rows_in("facts.jsonl") if (row["facts"], row["arm"]) == (facts, arm)]

    return [
        [*map(cell, zip(*shares(facts, arm), strict=True)), cell([each[0] for each in shares(facts, "pooled 1e-3 6")])]
        for facts, arm in ((18, "default secure"), (36, "default"), (180, "default"))
    ]


def continued_rows():
    rows = [row for row in rows_in("facts.jsonl") if "max_passes" in row["arm"]]
    return [[f"{100 * share:.0f}" for share in shares_in(row)] for row in sorted(rows, key=lambda row: row["arm"])]


def run_length_rows():
    (today,) = rows_in("run-length.jsonl")
    figures = ("right", 100, 1), ("others_right", 100, 1), ("test", 1, 3), ("others", 1, 3)
    models = global_adapter(today["sites"]), today["sites"]
    return [[f"{scale * mean(sites, name):.{digits}f}" for name, scale, digits in figures] for sites in models]


def ratios_to_alone(setting):
    return [setting.default["sites"][name]["test"] / alone["test"] for name, alone in setting.alone.items()]


def worth_rows():
    return [
        [f"{sum(each > 1.01 for each in ratios)} of {len(ratios)}"]
        + [f"{each:.2f}" for each in (max(ratios), ratios[0], ratios[-1])]
        for ratios in map(ratios_to_alone, with_default().values())
    ]


def privacy_rows():
    secure = [
        [f"{mean(row['sites'], figure):.3f}" for row in (setting.default, setting.arms["default secure"])]
        for setting in with_default().values()
        if "default secure" in setting.arms
        for figure in ("test", "others")
    ]
    rows = {(row["experiment"], row["arm"]): row for row in measured("epsilon.csv")}
    return secure + [
        [figure_of(rows[name, "default"]), figure_of(row)]
        for (name, arm), row in rows.items()
        if arm in ("own-8", "shared-8") and (name, "default") in rows
    ]


def small_rows():
    rows = {(row["experiment"], row["arm"].removesuffix("-rank-128")): row for name in SMALL for row in measured(name)}
    return [
        [figure_of(rows.get((name, each))) for each in ("pooled", "default", "secure")]
        for name, arm in rows
        if arm == "default" and (name, "pooled") in rows
    ]


def rows_in(name):
    return [json.loads(line) for line in (ROOT / "docs/results" / name).read_text().splitlines()]


def rule_rows():
    """Return each change's cells, relative to the unchanged runs with the same seeds."""
    runs = {}
    for row in (row for row in rows_in("language-rules.jsonl") if row["arm"].startswith("default")):
        words, _, seed = row["arm"].replace(" training.freeze_token_layers=true", "").partition(" rounds.seed=")
        runs.setdefault(" ".join(words.split()[3:]), {}).setdefault(row["source"], {})[seed] = row

    def change(words, source):
        seeds = runs[words][source]
        own, usual = (fmean(mean(runs[each][source][n]["sites"], "validation") for n in seeds) for each in (words, ""))
        return f"{100 * (own / usual - 1):+.1f}" + f" ({len(seeds)} seeds)" * (len(seeds) > 1)

    def rest(seeds):
        right = fmean(mean(row["sites"], "right") for row in seeds.values())
        return f"{100 * right:.1f}", f"{seeds['']['megabytes']:.0f}"

    return [
        [f"`{words}`" if words else "none", change(words, "multidogo"), change(words, "e2e"), *rest(own["multidogo"])]
        for words, own in sorted(runs.items())
    ]


def local_pass_rows():
    run = published()["EleutherAI/pythia-14m", "multidogo", 2000].default
    sites = [site["candidates"] for site in run["sites"].values()]
    keys = "validation", "others_validation", "test", "kept"
    return [[name, *(f"{fmean(site[name][key] for site in sites):.3f}" for key in keys)] for name in sites[0]]


def forgetting_rows():
    def cells(figures):
        kept = (f"{sum(figures[name]['kept'])} of {sum(figures[name]['base'])}" for name in ("built_in", "unseen"))
        return [*kept, *(f"{figures[name]:.3f}" for name in ("gsm8k", "own", "others"))]

    rows = rows_in("forgetting.jsonl")
    return [cells(figures) for row in rows for name, figures in row["models"].items() if name != "global"]


def private_language_rows():
    rows = rows_in("private-language.jsonl")

    def cell(records, arm):
        seeds = [row for row in rows if (row["records"], row["arm"].split(" seed=")[0]) == (records, arm)]
        return f"{fmean(row['test'] for row in seeds):.2f}"

    return [[cell(records, arm) for arm in ("untrained", "normalized", "orthogonal")] for records in (300, 2000, 20000)]


def small_budget_rows():
    rows = {row["arm"]: row for row in measured("epsilon.csv") if row["experiment"] == "epsilon-intents"}
    return [[figure_of(rows[f"{noise}-{epsilon}"]) for noise in ("own", "shared", "curator")] for epsilon in "31"]


@pytest.mark.parametrize(
    ("page", "heading", "expected"),
    [
        (RESULTS, "Facts", fact_rows),
        (RESULTS, "Model", run_length_rows),
        (BENCHMARKS, "Run", continued_rows),
        (RESULTS, "Task and metric", gain_rows),
        (RESULTS, "Task", worth_rows),
        (RESULTS, "Data and model", forgetting_rows),
        (RESULTS, "Protection, task and metric", privacy_rows),
        (BENCHMARKS, "Changed setting", lambda: [row[1:] for row in rule_rows()]),
        (BENCHMARKS, "Candidate", lambda: [row[1:] for row in local_pass_rows()]),
        (BENCHMARKS, "Model, sites and metric", small_rows),
        (BENCHMARKS, "Epsilon", small_budget_rows),
        (BENCHMARKS, "Records", private_language_rows),
    ],
)
def test_a_table_has_the_figures_of_its_file(page, heading, expected):
    assert [row[1:] for row in table_rows(page, heading)] == expected()


def test_the_readme_has_the_clinics_facts_beside_their_numbers():
    readme = " ".join((ROOT / "README.md").read_text(encoding="utf-8").split())
    (row,) = (row for row in rows_in("facts.jsonl") if (row["source"], row["arm"]) == ("clinics", "default secure"))
    _, own, others = shares_in(row)
    assert f"{100 * own:.0f} % of the questions on its own facts and {100 * others:.0f} % of those on the" in readme
    assert "recites {} of {} patients' numbers".format(*row["global"]["numbers"]) in readme


def test_the_headline_has_the_figures_of_the_strongest_rival_in_the_chart():
    readme = " ".join((ROOT / "README.md").read_text(encoding="utf-8").split())
    right, own, others = map(bars, ("right", "test", "others"))
    rivals = (ALONE, *FEDAVG)
    assert f"{100 * (right[OWN] - max(map(right.get, rivals))):.0f} points more" in readme
    assert f"{100 * (own[OWN] / min(map(own.get, rivals)) - 1):.0f} % higher loss" in readme
    assert f"{100 * (1 - others[OWN] / min(map(others.get, rivals))):.0f} % lower loss" in readme


def test_the_limits_have_the_worst_figures():
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    settings = with_default().values()
    assert f"the worst ends {100 * (max(max(ratios_to_alone(each)) for each in settings) - 1):.0f} % above" in readme
    over_pooled = max(mean(each.models[OWN], "others") / mean(each.models[POOLED], "others") for each in settings)
    assert f"up to {over_pooled:.1f} times the loss of pooled training" in readme
