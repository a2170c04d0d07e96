"""The model that each site takes home, beside training alone and pooled: `python -m benchmarks.site_models DATA`.

The real sites of a source train the testbed (testbed.py). The largest has ten times the records of the smallest, and
every second one, including the smallest, has an eighth of the global rank. An arm is one of

  base              no training; it also scores each site's most frequent training answer
  pooled RATE       one machine with all records at the global rank, with AdamW
  alone RATE        each site with its own records at its own rank, with AdamW
  alone-muon RATE   the same with the default's slice, core and Muon, like a worker's local-only baseline
  default           what `raflora init` writes, then each site's local pass, its local-only baseline and its choice
  fedavg RATE       the mean of factors at the smallest rank, then the same local pass, without the baseline

A baseline takes the steps of three passes and of a local pass. With a number of passes after its rate, it takes those,
and keeps the best of eight checkpoints by the validation loss. The last two arms take the words of testbed_runs.py,
and `full-ranks` gives every site the global rank.

Results are appended to a file as they arrive, and a later run omits those that it finds there.
"""

import argparse
import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import cycle
from math import ceil
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from benchmarks import testbed
from benchmarks.common.resumable_arms import run_missing_arms
from benchmarks.real_sources import SOURCES
from benchmarks.site_model_tables import CHAT_MODEL, print_tables
from benchmarks.testbed_runs import HOLDOUT, PASSES, federate, manifest_of, pairs_by_site, trained_alone
from benchmarks.testbed_sites import GLOBAL_RANK, Testbed, load_splits
from raflora.common.lora.adapter import Adapter, Factors
from raflora.common.lora.core_matrix import with_remainder
from raflora.common.recipe.chat import RECIPE_5
from raflora.common.recipe.epoch_parts import parts_of
from raflora.common.telemetry.logs import set_up_logs
from raflora.common.telemetry.metric_names import LOSS
from raflora.coordinator.federation.scores import scores_of
from raflora.coordinator.federation.state import State
from raflora.simulation.clients.distribution import AdapterDistributor
from raflora.simulation.data.population import SimulatedClient, pooled_client
from raflora.simulation.engine.local_pass import SimulatedSite
from raflora.simulation.engine.personalization import rounds_of
from raflora.worker.agent.personalization.local_pass.plan import (
    SiteAdapter,
    local_steps,
    plan_for,
    untrained,
)
from raflora.worker.agent.personalization.recipe import Stage
from raflora.worker.agent.personalization.selection import Adapter as Kept
from raflora.worker.trainer.quiet import silence_libraries

_SIZE_RATIO = 10
_HELD_OUT = {testbed.MODEL: (80, 150), CHAT_MODEL: (20, 100)}  # the most validation and test records of a site
_CHOOSING_SHARE = HOLDOUT / 3  # a site chooses by as few validation records as its default holdout would give it
_MIN_CHOOSING = 4
_CHECKPOINTS = 8
_SAME_PASSES = (f"training.epoch_parts={RECIPE_5.parts}", "splits_epochs=1")  # see _total_steps
_SETTING = ("model", "source", "records")


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the arms, and print all results of the file."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="the folder that holds the data sets")
    parser.add_argument("--model", choices=_HELD_OUT, default=testbed.MODEL)
    parser.add_argument("--source", choices=SOURCES, default="multidogo")
    parser.add_argument("--records", type=int, default=2000, help="at all sites together")
    parser.add_argument("--arms", nargs="*", default=["pooled 5e-4", "alone 1e-3", "alone-muon 1e-3", "default"])
    parser.add_argument("--results", type=Path, default=Path("runs/site-models.jsonl"))
    given = parser.parse_args(arguments)
    silence_libraries()
    set_up_logs("text", "error")
    setting = {name: getattr(given, name) for name in _SETTING}
    with TemporaryDirectory() as folder:
        bed = _load(given, Path(folder))
        print_tables(run_missing_arms(given.results, setting, given.arms, lambda arm: run(bed, arm)))


def run(bed: Testbed, arm: str) -> dict[str, Any]:
    """Return one arm's figures for each site."""
    kind, *words = arm.split()
    if "full-ranks" in words:
        bed = replace(bed, sites=[replace(site, rank=GLOBAL_RANK) for site in bed.sites])
    if kind in ("default", "fedavg"):
        return _federated(bed, kind, words)
    if kind == "base":
        return {"sites": {site.client_id: _trivial_figures(bed, site) for site in bed.sites}}
    rate, *passes = (float(word) for word in words if word != "full-ranks")
    steps = [_total_steps(site, *passes) for site in bed.sites]
    core_rank = GLOBAL_RANK if kind == "alone-muon" else 0
    checkpoints = _CHECKPOINTS if passes else 1
    train = partial(trained_alone, bed, rate=rate, core_rank=core_rank, checkpoints=checkpoints)
    if kind == "pooled":
        models = [_best(bed, bed.sites, train(pooled_client(bed.sites), steps=sum(steps)))]
    else:
        models = [_best(bed, [site], train(site, steps=own)) for site, own in zip(bed.sites, steps, strict=True)]
    return {"sites": {site.client_id: _figures(bed, site, model) for site, model in zip(bed.sites, cycle(models))}}


def site_sizes(available: Mapping[str, int], total: int) -> dict[str, int]:
    """Return sizes that fall geometrically, as far as the sites have the records, with about this sum."""
    names = sorted(available, key=lambda name: (-available[name], name))
    most = np.array([available[name] for name in names])
    most[-1] = min(most[-1], most[0] // _SIZE_RATIO)
    shares = np.geomspace(1, 1 / _SIZE_RATIO, len(names))
    for scale in range(_SIZE_RATIO * total):
        if (sizes := np.minimum(most, scale * shares).astype(int)).sum() >= total:
            return dict(zip(names, sizes.tolist(), strict=True))
    raise SystemExit(f"with these sizes, the source has {most.sum()} short records, but {total} are needed")


def _total_steps(site: SimulatedClient, passes: float = PASSES) -> int:
    """Return the site's steps with the default. Records that are too few for all parts of an epoch are repeated."""
    records = site.num_examples
    size = RECIPE_5.batch_size
    passes *= RECIPE_5.parts / len(parts_of(records, RECIPE_5.parts, size))
    return round(passes * ceil(records / size)) + local_steps(records, size)


def _best(bed: Testbed, sites: Sequence[SimulatedClient], checkpoints: Sequence[SiteAdapter]) -> SiteAdapter:
    def loss(model: SiteAdapter) -> float:
        return fmean(fmean(SimulatedSite(bed.work, site).scores(model, site.validation).losses) for site in sites)

    return min(checkpoints, key=loss) if checkpoints[1:] else checkpoints[0]


def _federated(bed: Testbed, kind: str, words: Sequence[str]) -> dict[str, Any]:
    words = [*words, *_SAME_PASSES] if kind == "fedavg" else words
    finished = federate(bed, kind, words, GLOBAL_RANK)
    default = manifest_of(bed, "default", (), GLOBAL_RANK)
    adapter = finished.checkpoint.adapter
    handout = AdapterDistributor(default, adapter if kind == "default" else _widened(bed, adapter))
    sites = {}
    for site in bed.sites:
        got = handout.for_rank(site.rank)
        received = SiteAdapter(got.adapter, got.remainder)
        rounds = rounds_of(finished, site)
        planned = plan_for(rounds if kind == "default" else [default.plan(1, "")], site.num_examples)
        sites[site.client_id] = {
            **_personalized(bed, site, received, planned.own, planned.alone if kind == "default" else None),
            "federated_steps": sum(plan.local_steps for plan in rounds),
        }
    return {**_costs(finished.checkpoint.state), "sites": sites}


def _personalized(
    bed: Testbed, site: SimulatedClient, received: SiteAdapter, stage: Stage, alone: Stage | None
) -> dict[str, Any]:
    few = site.validation[: max(_MIN_CHOOSING, ceil(_CHOOSING_SHARE * site.num_examples))]
    local = SimulatedSite(bed.work, replace(site, validation=few), uses_flashcards=True)
    choice, found = local.personalize(received, stage, alone)
    return {
        **_figures(bed, site, found[choice.kept]),
        "global": _figures(bed, site, received),
        "alone": _figures(bed, site, found[Kept.ALONE]) if Kept.ALONE in found else None,
        "kept": choice.kept,
        "fraction": choice.fraction,
        "pass_steps": stage.plan.local_steps,
    }


def _costs(state: State) -> dict[str, Any]:
    reports = [json.loads(record.report_json) for record in state.history]
    traffic = sum(each["simulation"]["download_bytes"] + each["simulation"]["upload_bytes"] for each in reports)
    return {
        "rounds": state.round,
        "passes": state.training and state.training.passes,
        "megabytes": round(traffic / 1e6, 1),
        "clipped": sum(len(each["report"]["clipping"]["clipped"]) for each in reports),
        "missed_facts": {r.number: round(r.knowledge.missed, 3) for r in state.history if r.knowledge.num_facts},
        "losses": {r.number: round(scores_of(r).federated.metrics[LOSS], 4) for r in state.history if r.evaluations},
    }


def _widened(bed: Testbed, adapter: Adapter) -> Adapter:
    """Return the same function with unit rows and the global rank, as the local pass expects it."""
    unused = untrained(bed.work.spec, rank=adapter.rank, global_rank=GLOBAL_RANK).remainder
    modules = {}
    for name, factors in adapter.modules.items():
        rows, triangle = np.linalg.qr(factors.lora_A.T)
        modules[name] = with_remainder(Factors(rows.T, factors.lora_B @ triangle.T), unused[name])
    return Adapter(modules, adapter.tensors)


def _trivial_figures(bed: Testbed, site: SimulatedClient) -> dict[str, float]:
    base = untrained(bed.work.spec, rank=site.rank, global_rank=site.rank)
    return {**_figures(bed, site, base), "constant": round(bed.constant_share(site), 4)}


def _figures(bed: Testbed, site: SimulatedClient, model: SiteAdapter) -> dict[str, float]:
    count = max(len(each.validation) for each in bed.sites) // 4
    others = np.concatenate([each.test[:count] for each in bed.sites if each is not site])
    splits = {"validation": site.validation, "test": site.test, "others": others}
    scores = {name: SimulatedSite(bed.work, site).scores(model, examples) for name, examples in splits.items()}
    means = {name: np.mean(each.losses) for name, each in scores.items()}
    means |= {"right": scores["test"].outcomes.mean(), "others_right": scores["others"].outcomes.mean()}
    return {"records": site.num_examples, "rank": site.rank, **{k: round(float(v), 4) for k, v in means.items()}}


def _load(given: argparse.Namespace, folder: Path) -> Testbed:
    train, *held_out = (pairs_by_site(given.model, records) for records in SOURCES[given.source](given.data))
    sizes = site_sizes({name: len(pairs) for name, pairs in train.items()}, given.records)
    splits = [train[name][:size] for name, size in sizes.items()]
    splits += [
        split[name][:most] for split, most in zip(held_out, _HELD_OUT[given.model], strict=True) for name in sizes
    ]
    ranks = dict(zip(sizes, cycle((GLOBAL_RANK, GLOBAL_RANK // 8))))
    return load_splits(splits, ranks, folder, given.model)


if __name__ == "__main__":
    main()
