"""The benchmark tables of the manual equal their files of results."""

import csv
import json
import re
from pathlib import Path
from statistics import fmean

from benchmarks.headline_picture import largest_run, published, right_answers
from benchmarks.site_model_tables import ALONE, CHAT_MODEL, EARLIER, OWN, mean

ROOT = Path(__file__).resolve().parent.parent
RESULTS = "docs/explanation/results.md"
BENCHMARKS = "benchmarks/README.md"
SMALL = ("real.csv", "language.csv", "vision.csv")


def measured(name):
    lines = (ROOT / "docs/results" / name).read_text(encoding="utf-8").splitlines()
    return list(csv.DictReader(line for line in lines if not line.startswith("#")))


def table_rows(page, first_heading):
    table = re.search(rf"(?m)^\| {first_heading} .*\n(\|.*\n)+", (ROOT / page).read_text(encoding="utf-8"))[0]
    _, _, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines())
    return rows


def losses_by_setting():
    """Return the test loss of each kind of arm. A baseline has the learning rate with the lowest validation loss."""
    rows = map(json.loads, (ROOT / "docs/results/data-sizes.jsonl").read_text(encoding="utf-8").splitlines())
    found = {}
    for row in sorted(rows, key=lambda row: row["validation"]):
        kind = row["arm"] if row["arm"].startswith("recipe") else row["arm"].split()[0]
        setting = row["records"], row["model"], row["source"], tuple(row["ranks"])
        found.setdefault(setting, {}).setdefault(kind, row["test"])
    pooled = {setting[:-1]: losses["pooled"] for setting, losses in found.items() if "pooled" in losses}
    for setting, losses in found.items():
        if setting[:-1] in pooled:  # it does not depend on the sites' ranks
            losses.setdefault("pooled", pooled[setting[:-1]])
    return found


def figure_of(row):
    if row is None:
        return "not run"
    return f"{100 * float(row['score']):.1f}" if row["score"] else f"{float(row['loss']):.2f}"


def test_the_table_of_small_federations_has_every_experiment_with_a_pooled_reference():
    rows = {(row["experiment"], row["arm"].removesuffix("-rank-128")): row for name in SMALL for row in measured(name)}

    def cells(name):
        pooled, default, secure = (rows.get((name, arm)) for arm in ("pooled", "default", "secure"))
        recipe_4 = "same"
        if name.startswith("language-"):  # their arms `default` and `secure` have recipe 4
            default, secure, recipe_4 = rows.get((name, "sized"), rows[name, "recipe-5"]), None, figure_of(default)
        key = "score" if default["score"] else "loss"
        return [*map(figure_of, (pooled, default, secure)), f"{float(default[key]) / float(pooled[key]):.2f}", recipe_4]

    assert [row[1:] for row in table_rows(RESULTS, "Model, sites and metric")] == [
        cells(name) for name, arm in rows if arm == "default" and (name, "pooled") in rows
    ]


def test_the_table_of_what_a_site_gets_has_the_figures_of_its_file():
    def cell(sites, figure):
        return f"{100 * mean(sites, figure):.1f}" if figure == "right" else f"{mean(sites, figure):.3f}"

    assert [row[1:] for row in table_rows(RESULTS, "Task and metric")] == [
        [cell(sites, figure) if sites else "-" for sites in setting.models.values()]
        for (_, source, _), setting in reversed(published().items())
        if setting.models[OWN]
        for figure in (("test", "others") if source == "e2e" else ("right", "test", "others"))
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

    return [cells(figures) for row in rows_in("forgetting.jsonl") for figures in row["models"].values()]


def test_the_tables_of_rules_local_passes_and_forgetting_have_the_figures_of_their_files():
    assert table_rows(BENCHMARKS, "Changed setting") == rule_rows()
    assert table_rows(BENCHMARKS, "Candidate") == local_pass_rows()
    assert [row[1:] for row in table_rows(RESULTS, "Data and model")] == forgetting_rows()


def test_the_table_of_modes_has_the_figures_of_its_file():
    def cells(setting, row):
        ratios = [row["sites"][name]["test"] / alone["test"] for name, alone in setting.alone.items()]
        over_pooled = mean(row["sites"], "test") / mean(setting.best("pooled"), "test")
        above = f"{sum(ratio > 1.01 for ratio in ratios)} of {len(ratios)}"
        return [str(row["rounds"]), above, *(f"{each:.2f}" for each in (max(ratios), ratios[-1], over_pooled))]

    found = table_rows(BENCHMARKS, "Pythia-14M's test loss")
    assert [[re.findall(r"[\w,-]*\w", label.lower()), *rest] for label, *rest in found] == [
        [[f"{records:,}", "of", source, *arm.split()[1:]], *cells(setting, row)]
        for (model, source, records), setting in reversed(published().items())
        for arm, row in sorted(setting.arms.items())
        if model != CHAT_MODEL and arm.startswith(EARLIER) and "=" not in arm
    ]


def test_the_headline_has_the_figures_of_the_chart():
    shares = right_answers()
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    gain = shares[OWN] - max(share for title, share in shares.items() if title.startswith(ALONE))
    assert f"adds {gain:.0f} points" in readme
    own, alone = (mean(largest_run().models[title], "test") for title in (OWN, ALONE))
    assert f"loss by {100 * (1 - own / alone):.0f} %" in readme


def test_the_table_of_data_sizes_has_every_setting_of_its_file():
    kinds = "alone", "fedavg", "recipe-4", "recipe-5", "recipe-5 secure", "pooled"
    assert sorted(row[1:] for row in table_rows(RESULTS, "Test loss")) == sorted(
        [f"{losses[kind]:.3f}" if kind in losses else "-" for kind in kinds] for losses in losses_by_setting().values()
    )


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


def test_the_table_of_private_language_models_has_the_figures_of_its_file():
    rows = [json.loads(line) for line in (ROOT / "docs/results/private-language.jsonl").read_text().splitlines()]

    def cell(records, arm):
        seeds = [row for row in rows if (row["records"], row["arm"].split(" seed=")[0]) == (records, arm)]
        return f"{fmean(row['test'] for row in seeds):.2f}"

    proxies = (2000, " copies=10 sample=48"), (300, " sample=24"), (300, " copies=67 sample=24")
    assert [row[2:] for row in table_rows(RESULTS, "Model, blocks and records")] == [
        [cell(records, step + changes) for step in ("normalized", "orthogonal")]
        for records, changes in ((300, ""), (2000, ""), (20000, ""), *proxies)
    ]


def test_the_gains_of_the_rules_are_those_of_their_file():
    losses = {(row["experiment"], row["arm"]): float(row["loss"]) for row in measured("rules.csv")}

    def rise(without):
        percents = {
            round(100 * (loss / losses[name, arm.replace(without, "default")] - 1))
            for (name, arm), loss in losses.items()
            if arm.startswith(without)
        }
        return " to ".join(map(str, sorted({min(percents), max(percents)})))

    page = (ROOT / BENCHMARKS).read_text(encoding="utf-8")
    assert f"is {rise('without-label-skew')} % higher without the label-skew rule" in page
    assert f", {rise('without-step-weights')} % without step weights" in page
    assert f"and {rise('without-momentum')} % without momentum" in page
