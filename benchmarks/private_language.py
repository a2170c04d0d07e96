"""What limits a private language model: `python -m benchmarks.private_language DATA`.

The real sites of a source (real_sources.py) train the testbed (testbed.py), each with its own noise. An arm is one of

  untrained     the base model
  orthogonal    what `raflora init --epsilon 8` writes
  normalized    what it writes for other tasks without a head, and wrote for language models up to 0.6.0

The last two take changes to the fields of `Arm`, such as `epsilon=0` or `rank=64`. With `sample` or `copies`, a run is
only a proxy: it has the noise of all records, but the gradients of few, and no privacy guarantee.
Results are appended to a file as they arrive, and a later run omits those that it finds there.
"""

import argparse
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import ceil
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from torch.nn.attention import SDPBackend, sdpa_kernel

from benchmarks import testbed
from benchmarks.common.report import print_table
from benchmarks.common.resumable_arms import run_missing_arms
from benchmarks.data_sizes import LAST_BLOCK, mean_losses, pairs_by_site
from benchmarks.real_sources import SOURCES
from benchmarks.testbed_sites import TASK, Testbed, load_splits
from raflora.common.lora.adapter import initial_adapter
from raflora.common.lora.head_statistics import Numbers
from raflora.common.tasks import SEQ2SEQ
from raflora.common.telemetry.logs import set_up_logs
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.manifest import Manifest
from raflora.simulation.clients.local_work import SumTask, SumWork
from raflora.simulation.engine.federation import Setup, initialize_federation, publish_next
from raflora.simulation.experiment import PrivacySection
from raflora.simulation.presets import preset_settings
from raflora.worker.trainer.quiet import silence_libraries

_HELD_OUT = 300  # validation records, and as many test records
_TESTBED_LAYERS = ("attention.query_key_value", "attention.dense", "mlp.dense_h_to_4h", "mlp.dense_4h_to_h")
_LAST_BLOCKS = {
    testbed.MODEL: tuple(f"layers.5.{name}" for name in _TESTBED_LAYERS),
    "distilbert/distilgpt2": LAST_BLOCK,
}
_SETTING = ("model", "blocks", "source", "records")
_SHOWN = (*_SETTING, "arm", "validation", "test")


@dataclass(frozen=True)
class Arm:
    """The changes to what `raflora init` writes."""

    epsilon: float = 8.0  # 0: the gradients are clipped, but get no noise
    rounds: int = 15
    rank: int | None = None
    rate: float | None = None
    seed: int = 0
    sample: int | None = None  # each round estimates its sum from about so many records
    copies: int = 1  # each record counts so many times


@dataclass(frozen=True)
class _SampledWork:
    """Work that estimates each sum from a new sample of the site's records."""

    work: SumWork
    share: float
    random: np.random.Generator

    def clipped_sum(self, task: SumTask) -> Numbers:
        records = task.client.train
        sample = self.random.choice(records, ceil(self.share * len(records)), replace=False)
        found = self.work.clipped_sum(replace(task, client=replace(task.client, train=sample)))
        return found * (len(records) / len(sample))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.work, name)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the arms, and print all results of the file."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="the folder that holds the data sets")
    parser.add_argument("--model", choices=_LAST_BLOCKS, default=testbed.MODEL)
    parser.add_argument("--blocks", choices=("last", "all"), default="last", help="that have core matrices")
    parser.add_argument("--source", choices=SOURCES, default="e2e")
    parser.add_argument("--records", type=int, default=2000, help="at all sites together")
    parser.add_argument("--arms", nargs="+", default=["untrained", "normalized", "orthogonal"])
    parser.add_argument("--results", type=Path, default=Path("runs/private-language.jsonl"))
    given = parser.parse_args(arguments)
    silence_libraries()
    set_up_logs("text", "error")
    setting = {name: getattr(given, name) for name in _SETTING}
    # With fused attention, all blocks of the testbed fail the trial for batches, and take three times as long.
    with TemporaryDirectory() as folder, sdpa_kernel(SDPBackend.MATH):
        bed = _load(given, Path(folder))
        rows = run_missing_arms(given.results, setting, given.arms, lambda arm: run(bed, arm))
    print_table(_SHOWN, [[str(row[key]) for key in _SHOWN] for row in rows])


def run(bed: Testbed, name: str) -> dict[str, float]:
    """Return the losses of one arm's last adapter."""
    kind, *changes = name.split()
    if kind == "untrained":
        return mean_losses(bed, [initial_adapter(bed.work.spec, 1, 0)])
    arm = Arm(**tomllib.loads("\n".join(changes)))
    sites = [replace(site, train=np.tile(site.train, arm.copies)) for site in bed.sites]
    work: Any = bed.work
    if arm.sample:
        share = min(1.0, arm.sample / sum(site.num_examples for site in sites))
        work = _SampledWork(work, share, np.random.default_rng(arm.seed))
    setup = Setup(_manifest(bed, kind, arm), sites, work, privacy=PrivacySection(epsilon=arm.epsilon))
    checkpoint = initialize_federation(setup).checkpoint
    while not checkpoint.is_over:
        checkpoint = publish_next(setup, checkpoint).checkpoint
    if checkpoint.state.is_paused:
        raise SystemExit(f"{name}: {checkpoint.state.pause_reason}")
    return mean_losses(bed, [checkpoint.adapter])


def _manifest(bed: Testbed, kind: str, arm: Arm) -> Manifest:
    like_task = {"orthogonal": TASK, "normalized": SEQ2SEQ}[kind]
    settings = preset_settings("init-private", like_task, bed.work.spec.largest_rank)
    settings["adapter"]["target_modules"] = ["all-linear"]
    settings["model"] = {"base_model": "testbed", "task": TASK}
    settings["rounds"] = {
        "evaluate_every": 0,
        "min_clients": len(bed.sites),
        "num_rounds": arm.rounds,
        "seed": arm.seed,
    }
    if arm.rank:
        settings["adapter"]["global_rank"] = arm.rank
    if arm.rate:
        settings["training"]["learning_rate"] = arm.rate
    config = CoordinatorConfig.model_validate({"name": "testbed", **settings})
    return Manifest.of(config, bed.work.spec, bed.work.base_model_digest)


def _load(given: argparse.Namespace, folder: Path) -> Testbed:
    sizes = given.records, _HELD_OUT, _HELD_OUT
    splits = [pairs_by_site(given.model, *each) for each in zip(SOURCES[given.source](given.data), sizes, strict=True)]
    ranks = dict.fromkeys(sorted(splits[0]), 1)  # they play no part
    targets = _LAST_BLOCKS[given.model] if given.blocks == "last" else ()
    return load_splits([split[name] for split in splits for name in ranks], ranks, folder, given.model, targets)


if __name__ == "__main__":
    main()
