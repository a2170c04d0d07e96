"""A language model's recipes beside pooled training and two baselines: `python -m benchmarks.data_sizes DATA`.

The real sites of a source (real_sources.py) train the testbed (testbed.py) for three passes, to which recipe 5
may add. An arm is one of

  pooled RATE     one machine with all records at the global rank: AdamW with warmup and linear decay
  alone RATE      each site does that with its own records at its own rank, and is scored on its own records
  fedavg RATE     the mean of factors at the smallest site's rank, with AdamW in planned rounds
  recipe-4        what `raflora init --recipe 4` writes
  recipe-5        what `raflora init` writes

The last two take `secure`, changes such as `aggregation.momentum=0` or `weight_step=40`, and these controls:

  iid             the training records are shuffled among the sites
  dp-site         the largest site trains with DP-SGD at epsilon 8, which fixes the rounds at nine
  full-rate       with dp-site: its AdamW has the whole learning rate, as in release 0.7.0
  unit-rows       a slice's lora_A has rows of unit length, as in recipe 5
  then=PASSES     when the run has finished, the operator continues it up to so many
  slow-link       transfers take about as long, relative to training, as those and the aggregation of an 8B model

Otherwise, transfers take no time.
Results are appended to a file as they arrive, and a later run omits those that it finds there.
"""

import argparse
import tomllib
from collections.abc import Sequence
from dataclasses import replace
from itertools import cycle
from math import ceil
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from benchmarks import testbed
from benchmarks.common.report import print_table
from benchmarks.common.resumable_arms import run_missing_arms
from benchmarks.real_sources import SOURCES, Record
from benchmarks.testbed_sites import TASK, Testbed, load_splits
from raflora.common.lora.adapter import Adapter
from raflora.common.recipe.defaults import RecipeChoice
from raflora.common.telemetry.logs import set_up_logs
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.defaults import default_settings, round_lengths
from raflora.coordinator.federation.requests import ChangeTraining
from raflora.coordinator.federation.step import step
from raflora.coordinator.global_adapter.merging import report_from_json
from raflora.coordinator.manifest import Manifest, training_of
from raflora.simulation.clients.local_work import EvaluationSet, LocalTask, LocalUpdate
from raflora.simulation.data.population import SimulatedClient, pooled_client
from raflora.simulation.engine.federation import Setup, initialize_federation, privacy_of, publish_next
from raflora.simulation.engine.local_pass import SimulatedSite
from raflora.simulation.engine.personalization import FinishedFederation
from raflora.simulation.engine.timing import Speed
from raflora.simulation.experiment import PrivacySection
from raflora.worker.agent.personalization.local_pass.plan import SiteAdapter, interpolated, untrained
from raflora.worker.agent.personalization.recipe import local_only, single_run
from raflora.worker.trainer.quiet import silence_libraries

PASSES = 3
HOLDOUT = 0.1  # of a site's records, as by default
_THEN = "then="
_FIXED_ROUNDS = 9
_BATCH_SIZE = 8
_HELD_OUT = 600  # validation records, and as many test records
LAST_BLOCK = tuple(f"h.5.{name}" for name in ("attn.c_attn", "attn.c_proj", "mlp.c_fc", "mlp.c_proj"))
_MODELS = {  # the base model and its adapted layers; empty: all blocks
    testbed.MODEL: (testbed.MODEL, ()),
    "distilbert/distilgpt2": ("distilbert/distilgpt2", LAST_BLOCK),
    "distilgpt2-all-blocks": ("distilbert/distilgpt2", ()),
}
_SLOW_LINK = Speed(2.0, bytes_per_second=3600.0)
_SETTING = ("model", "source", "records", "global_rank", "ranks")
_SHOWN = (*_SETTING, "arm", "rounds", "validation", "test")


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the arms, and print all results of the file."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="the folder that holds the data sets")
    parser.add_argument("--model", choices=_MODELS, default=testbed.MODEL)
    parser.add_argument("--source", choices=SOURCES, default="multidogo")
    parser.add_argument("--records", type=int, default=2000, help="at all sites together")
    parser.add_argument("--global-rank", type=int, default=32)
    parser.add_argument("--ranks", type=int, nargs="+", default=[32], help="of the sites, in turn")
    parser.add_argument("--arms", nargs="+", default=["pooled 5e-4", "recipe-4", "recipe-5"])
    parser.add_argument("--results", type=Path, default=Path("runs/data-sizes.jsonl"))
    given = parser.parse_args(arguments)
    silence_libraries()
    set_up_logs("text", "error")
    setting = {name: getattr(given, name) for name in _SETTING}
    with TemporaryDirectory() as folder:
        bed = _load(given, Path(folder))
        rows = run_missing_arms(given.results, setting, given.arms, lambda arm: run(bed, arm, given.global_rank))
    print_table(_SHOWN, [[str(row.get(key, "")) for key in _SHOWN] for row in rows])


def run(bed: Testbed, arm: str, global_rank: int) -> dict[str, Any]:
    """Return the losses of one arm's last adapter."""
    kind, *words = arm.split()
    if kind in ("alone", "pooled"):
        learners = bed.sites if kind == "alone" else [replace(pooled_client(bed.sites), rank=global_rank)]
        return mean_losses(bed, [trained_alone(bed, site, float(words[0]))[-1].adapter for site in learners])
    checkpoint = federate(bed, kind, words, global_rank).checkpoint
    reports = [report_from_json(record.report_json)[0].clipping for record in checkpoint.state.history]
    clipping = {
        "clipped": sum(len(each.worst) for each in reports),
        "furthest": round(max(r.furthest for r in reports), 2),
    }
    return {"rounds": checkpoint.state.round, **mean_losses(bed, [checkpoint.adapter]), **clipping}


def federate(bed: Testbed, kind: str, words: Sequence[str], global_rank: int) -> FinishedFederation:
    """Run all rounds of a federated arm. If it is evaluated, the checkpoint has its best adapter, which sites get."""
    manifest = manifest_of(bed, kind, words, global_rank)
    sites = [replace(site, rank=min(site.rank, manifest.adapter.global_rank)) for site in bed.sites]
    sites = [replace(site, validation=site.validation[: ceil(HOLDOUT * site.num_examples)]) for site in sites]
    speeds = {site.client_id: _SLOW_LINK for site in sites} if "slow-link" in words else {}
    work: Any = _WithPrivateSite(bed, is_full_rate="full-rate" in words) if "dp-site" in words else bed.work
    setup = Setup(manifest, _shuffled(sites) if "iid" in words else sites, work, speeds=speeds)
    checkpoint = initialize_federation(setup).checkpoint
    evaluated = {}
    continued = [float(word.removeprefix(_THEN)) for word in words if word.startswith(_THEN)]
    while not checkpoint.is_over:
        checkpoint = publish_next(setup, checkpoint).checkpoint
        if checkpoint.state.is_evaluation_due:
            evaluated[checkpoint.state.round] = checkpoint.adapter
        if checkpoint.state.has_finished and continued:
            request = ChangeTraining(training_of(manifest.training), {}, passes=continued.pop())
            checkpoint = replace(checkpoint, state=step(checkpoint.state, request, checkpoint.now).state)
    if checkpoint.state.is_paused:
        raise SystemExit(f"{kind}: {checkpoint.state.pause_reason}")
    best = checkpoint.state.best
    return FinishedFederation(setup, replace(checkpoint, adapter=evaluated[best.round]) if best else checkpoint)


class _WithPrivateSite:
    """The testbed's training, with DP-SGD at its largest site."""

    def __init__(self, bed: Testbed, *, is_full_rate: bool) -> None:
        self._work = bed.work
        self._site = max(bed.sites, key=lambda site: site.num_examples)
        self._is_full_rate = is_full_rate

    def __getattr__(self, name: str) -> Any:
        return getattr(self._work, name)

    def train(self, task: LocalTask) -> LocalUpdate:
        if task.client.client_id != self._site.client_id:
            return self._work.train(task)
        privacy = privacy_of(PrivacySection(epsilon=8), task.plan, self._site.num_examples, _FIXED_ROUNDS)
        plan = replace(task.plan, uses_adapter_muon=False) if self._is_full_rate else task.plan
        return self._work.train(replace(task, plan=plan, privacy=privacy))


def _shuffled(sites: Sequence[SimulatedClient]) -> list[SimulatedClient]:
    records = np.random.default_rng(0).permutation(np.concatenate([site.train for site in sites]))
    shares = np.split(records, np.cumsum([site.num_examples for site in sites[:-1]]))
    return [replace(site, train=share) for site, share in zip(sites, shares, strict=True)]


def manifest_of(bed: Testbed, kind: str, words: Sequence[str], global_rank: int) -> Manifest:
    """Return the manifest of a federated arm."""
    settings = _settings(bed, kind, words, global_rank)
    settings["adapter"]["target_modules"] = ["all-linear"]
    settings["model"] = {"base_model": "testbed", "task": TASK}
    settings["rounds"] = {"min_clients": min(3, len(bed.sites)), "passes": PASSES}
    settings["rounds"] |= {"num_rounds": _FIXED_ROUNDS} if "dp-site" in words else {}
    settings["rounds"] |= tomllib.loads(round_lengths(TASK)) if kind == "recipe-5" else {}
    constants = []
    for name, change in tomllib.loads(
        "\n".join(word for word in words if "=" in word and not word.startswith(_THEN))
    ).items():
        if name in settings:
            settings[name] |= change
        else:
            constants.append(f"{name}={change}")
    if settings["rounds"].get("max_passes", 0) <= settings["rounds"]["passes"]:  # no evaluation could extend the run
        settings["rounds"].setdefault("evaluate_every", 0)
    config = CoordinatorConfig.model_validate({"name": "testbed", **settings})
    constants += ["unit_rows=1"] * ("unit-rows" in words)
    manifest = Manifest.of(config, bed.work.spec, bed.work.base_model_digest)
    return replace(manifest, recipe_name=" ".join([manifest.recipe_name or "1", *constants]))


def _settings(bed: Testbed, kind: str, words: Sequence[str], global_rank: int) -> dict[str, dict[str, Any]]:
    if kind == "fedavg":
        return {
            "adapter": {"global_rank": min(site.rank for site in bed.sites)},
            "aggregation": {"method": "fedit"},
            "training": {"learning_rate": float(words[0]), "batch_size": _BATCH_SIZE, "local_epochs": 1},
        }
    recipes: dict[str, RecipeChoice] = {"recipe-4": "4", "recipe-5": "5"}
    return default_settings(global_rank, TASK, masked="secure" in words, recipe=recipes[kind])


def trained_alone(
    bed: Testbed, site: SimulatedClient, rate: float, *, steps: int = 0, core_rank: int = 0, checkpoints: int = 1
) -> list[SiteAdapter]:
    """Train one site from the base model: plain LoRA with AdamW or, with a `core_rank`, the default's task.

    Returns so many evenly spaced checkpoints, of which the last is the run's end.
    """
    steps = steps or PASSES * ceil(site.num_examples / _BATCH_SIZE)
    plan = manifest_of(bed, "recipe-5", (), core_rank or site.rank).plan(1, "")
    stage = single_run(replace(plan, seed=0), rate, steps)
    start = untrained(bed.work.spec, rank=site.rank, global_rank=core_rank or site.rank)
    task = SimulatedSite(bed.work, site).task_for(start, stage if core_rank else local_only(stage))
    earlier = tuple(steps * number // checkpoints for number in range(1, checkpoints))
    update = bed.work.train(replace(task, checkpoint_steps=earlier))
    return [interpolated(start, each, 1.0) for each in (*update.checkpoints, update.adapter)]


def mean_losses(bed: Testbed, adapters: Sequence[Adapter]) -> dict[str, float]:
    """Return the mean of the sites' losses, weighted by records, with one adapter for all or one for each."""
    found = {}
    for split in ("validation", "test"):
        scores = [
            bed.work.evaluate(adapter, EvaluationSet("validation", getattr(site, split)), scaling=1.0)
            for site, adapter in zip(bed.sites, cycle(adapters))
        ]
        found[split] = round(float(np.average([s.loss for s in scores], weights=[s.num_examples for s in scores])), 4)
    return found


def _load(given: argparse.Namespace, folder: Path) -> Testbed:
    model, targets = _MODELS[given.model]
    sizes = given.records, _HELD_OUT, _HELD_OUT
    splits = [pairs_by_site(model, *each) for each in zip(SOURCES[given.source](given.data), sizes, strict=True)]
    ranks = dict(zip(sorted(splits[0]), cycle(given.ranks)))
    return load_splits([split[name] for split in splits for name in ranks], ranks, folder, model, targets)


def pairs_by_site(model: str, records: Sequence[Record], count: int | None = None) -> dict[str, list[testbed.Pair]]:
    """Return the tokens of the first `count` short records, or of all, by site."""
    pairs = testbed.tokenized([each.prompt for each in records], [each.response for each in records], model)
    short = [(each.site, pair) for each, pair in zip(records, pairs, strict=True) if testbed.is_short(pair)]
    if count and len(short) < count:
        raise SystemExit(f"the source has {len(short)} short records, but {count} are needed")
    sites: dict[str, list[testbed.Pair]] = {}
    for site, pair in short[:count]:
        sites.setdefault(site, []).append(pair)
    return sites


if __name__ == "__main__":
    main()
