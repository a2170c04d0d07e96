"""The yardstick's search for a baseline's settings, and what its tables count."""

import json

import pytest

from benchmarks.testbed import MODEL
from benchmarks.yardstick.ablations import ablation_arms, ablation_table
from benchmarks.yardstick.tables import EQUAL, real_table, rows_in, score_table, site_table, time_table
from benchmarks.yardstick.tasks import FACTS, draw
from benchmarks.yardstick.tuning import Tuned, tune


def row(arm, seed, right, **figures):
    return {"task": "snips", "layout": EQUAL, "seed": seed, "arm": arm, "right": {"site0": right}, **figures}


@pytest.mark.parametrize("best", [Tuned(2.5e-4, 12), Tuned(4e-3, 6), Tuned(1e-3, 24)])
def test_the_search_finds_the_best_rate_and_passes(best):
    assert tune(Tuned(1e-3, 6), lambda each: -abs(each.rate - best.rate) - abs(each.passes - best.passes)) == best


def test_runs_for_tuning_and_with_a_changed_default_are_not_reported():
    rows = [row("pooled 0.001 6", 100, 0.9), row("pooled 0.1 6", 0, 0.1), row("default weight_step=1", 0, 0.9)]
    rows += [row("default", 0, 0.2), row("default", 1, 0.4)]
    heading, *table = score_table(rows)
    shown = {cells[0]: cell for cells in table if (cell := cells[heading.index("snips")]) != "not run"}
    assert shown == {"raFLoRA, 3 sites of rank 32": "30 (20 to 40)"}


def test_a_baseline_is_read_only_for_the_seeds_of_the_default(tmp_path):
    rows = [row("default", 0, 0.2), *(row("pooled 0.001 6", seed, 0.9) for seed in (0, 1, 100))]
    file = tmp_path / "results.jsonl"
    file.write_text("\n".join(json.dumps(each | {"model": MODEL, "records": 600}) for each in rows))
    assert [each["seed"] for each in rows_in(file)] == [0, 0, 100]


def test_a_site_alone_has_the_settings_of_pooled_training_and_is_scored_by_topic():
    sites = {"site0": {"site0": 0.8, "site1": 0.1}, "site1": {"site0": 0.3, "site1": 0.6}}
    rows = [row("pooled 0.001 6", 100, 0.9), row("pooled 0.1 6", 100, 0.1)]
    rows += [row("alone 0.001 6", 0, 0.45, sites=sites), row("alone 0.1 6", 0, 0.0, sites={})]
    heading, *table = site_table(rows)
    assert [cells[heading.index("snips")] for cells in table] == ["70", "not run", "20", "not run"]


def test_an_ablation_stands_beside_the_control_of_its_own_federation():
    control, changed = ablation_arms("18-equal", 1200)
    setting = {"model": MODEL, "layout": "18-equal", "records": 1200}
    rows = [row(control, 100, 0.5) | setting, row(changed, 100, 0.4) | setting]
    rows += [row(control, 100, 0.9) | setting | {"records": 600}, row(changed, 0, 0.9) | setting]
    assert ablation_table(rows)[1:] == [["Server momentum", "18, equal, 1,200", "-", "50 → 40", "-", "-", "-"]]


def test_real_fedavg_has_the_settings_that_were_tuned_in_the_simulation():
    rows = [row("fedavg 0.001 6", 100, 0.9), row("real", 0, 0.5, seconds=30)]
    rows += [row("real-fedavg 0.001 6", 0, 0.4, seconds=20), row("real-fedavg 0.1 6", 0, 0.1, seconds=10)]
    assert real_table(rows)[1:] == [["snips: FedAvg, tuned", "40", "20"], ["snips: raFLoRA", "50", "30"]]


@pytest.mark.parametrize("num_sites", [3, 18])
def test_any_number_of_sites_hold_the_same_records(tmp_path, num_sites):
    six, other = (draw(FACTS, tmp_path, num_records=600, num_sites=count, seed=0).held for count in (6, num_sites))
    assert len(other) == num_sites
    assert prompts_in(other) == prompts_in(six)


def prompts_in(sites):
    return sorted(record.prompt for records in sites.values() for record in records)


@pytest.mark.parametrize(("right", "shown"), [(0.3, "25"), (0.5, "not reached in 1 of 1")])
def test_the_time_to_the_score_of_fedavg_includes_the_local_passes(right, shown):
    curve = [[1, 10, 0.2], [2, 20, 0.3], [3, 30, 0.4]]
    fedavg = [row("fedavg 0.001 6", seed, right, seconds=50) for seed in (0, 100)]
    own = row("default", 0, 0.4, seconds=35, local_pass_seconds=5, passes=3, curve=curve)
    assert time_table([*fedavg, own])[1] == ["snips", "50", "35", shown, "6; 3"]
