"""Federations and baselines of a language model on the testbed (testbed.py), for the other benchmarks.

A federated arm is `default`, which is what `raflora init --no-secure-aggregation` writes,
or `fedavg RATE`, which is the mean of factors at the
smallest site's rank, with AdamW. It takes further words:

  secure          with secure aggregation
  NAME=VALUE      a changed setting or constant, such as `training.replay=false` or `aggregation.shrinkage="unset"`

Transfers take no time.
"""

import tomllib
from collections.abc import Callable, Sequence
from dataclasses import replace
from math import ceil
from typing import Any

from benchmarks import testbed
from benchmarks.real_sources import Record
from benchmarks.testbed_sites import TASK, Testbed
from raflora.common.recipe.chat import RECIPE_5
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.defaults import default_settings, round_lengths
from raflora.coordinator.manifest import Manifest
from raflora.simulation.data.population import SimulatedClient
from raflora.simulation.engine.driver import Checkpoint, Setup
from raflora.simulation.engine.federation import initialize_federation, publish_next
from raflora.simulation.engine.local_pass import SimulatedSite
from raflora.simulation.engine.personalization import FinishedFederation
from raflora.worker.agent.personalization.local_pass.plan import SiteAdapter, interpolated, untrained
from raflora.worker.agent.personalization.recipe import local_only, single_run

PASSES = 3
HOLDOUT = 0.1  # of a site's records, as by default
_UNSET = "unset"


def federate(
    bed: Testbed,
    kind: str,
    words: Sequence[str],
    global_rank: int,
    on_evaluation: Callable[[Checkpoint], None] = lambda _: None,
) -> FinishedFederation:
    """Run all rounds of a federated arm. If it is evaluated, the checkpoint has its best adapter, which sites get."""
    manifest = manifest_of(bed, kind, words, global_rank)
    sites = [replace(site, rank=min(site.rank, manifest.adapter.global_rank)) for site in bed.sites]
    sites = [replace(site, validation=site.validation[: ceil(HOLDOUT * site.num_examples)]) for site in sites]
    setup = Setup(manifest, sites, bed.work)
    checkpoint = initialize_federation(setup).checkpoint
    while not checkpoint.is_over:
        checkpoint = publish_next(setup, checkpoint).checkpoint
        if checkpoint.state.is_evaluation_due:
            on_evaluation(checkpoint)
    if checkpoint.state.is_paused:
        raise SystemExit(f"{kind}: {checkpoint.state.pause_reason}")
    return FinishedFederation(setup, replace(checkpoint, adapter=checkpoint.result))


def manifest_of(bed: Testbed, kind: str, words: Sequence[str], global_rank: int) -> Manifest:
    """Return the manifest of a federated arm."""
    settings = _settings(bed, kind, words, global_rank)
    settings["adapter"]["target_modules"] = ["all-linear"]
    settings["model"] = {"base_model": "testbed", "task": TASK}
    settings["rounds"] = {"min_clients": min(3, len(bed.sites)), "passes": PASSES}
    settings["rounds"] |= round_lengths(TASK) if kind == "default" else {}
    constants = []
    for name, change in tomllib.loads("\n".join(word for word in words if "=" in word)).items():
        if name in settings:
            settings[name] = {key: value for key, value in (settings[name] | change).items() if value != _UNSET}
        else:
            constants.append(f"{name}={change}")
    if settings["rounds"].get("max_passes", 0) <= settings["rounds"]["passes"]:  # no evaluation could extend the run
        settings["rounds"].setdefault("evaluate_every", 0)
    config = CoordinatorConfig.model_validate({"name": "testbed", **settings})
    manifest = Manifest.of(config, bed.work.spec, bed.work.base_model_digest)
    return replace(manifest, recipe_name=" ".join([manifest.recipe_name or "1", *constants]))


def _settings(bed: Testbed, kind: str, words: Sequence[str], global_rank: int) -> dict[str, dict[str, Any]]:
    if kind == "fedavg":
        return fedavg_settings(min(site.rank for site in bed.sites), float(words[0]))
    return default_settings(global_rank, TASK, masked="secure" in words)


def fedavg_settings(rank: int, rate: float) -> dict[str, dict[str, Any]]:
    """Return the sections that make a federation FedAvg with AdamW."""
    return {
        "adapter": {"global_rank": rank, "target_modules": ["all-linear"]},
        "aggregation": {"method": "fedit"},
        "training": {"learning_rate": rate, "batch_size": RECIPE_5.batch_size, "local_epochs": 1},
    }


def trained_alone(bed: Testbed, site: SimulatedClient, rate: float, passes: int) -> SiteAdapter:
    """Train one site from the base model, as plain LoRA with AdamW."""
    plan = manifest_of(bed, "default", (), site.rank).plan(1, "")
    stage = single_run(replace(plan, seed=0), rate, passes * ceil(site.num_examples / RECIPE_5.batch_size))
    start = untrained(bed.work.spec, rank=site.rank, global_rank=site.rank)
    update = bed.work.train(SimulatedSite(bed.work, site).task_for(start, local_only(stage)))
    return interpolated(start, update.adapter, 1.0)


def pairs_by_site(model: str, records: Sequence[Record], count: int | None = None) -> dict[str, list[testbed.Pair]]:
    """Return the tokens of the first `count` short records, or of all, by site."""
    pairs = testbed.pairs_of(records, model)
    short = [(each.site, pair) for each, pair in zip(records, pairs, strict=True) if testbed.is_short(pair)]
    if count and len(short) < count:
        raise SystemExit(f"the source has {len(short)} short records, but {count} are needed")
    sites: dict[str, list[testbed.Pair]] = {}
    for site, pair in short[:count]:
        sites.setdefault(site, []).append(pair)
    return sites
