"""What privacy costs a language model: `python -m benchmarks.private_language DATA`.

The six industries of MultiDoGO train all blocks of the testbed (testbed.py). The global adapter is scored on their
original test records. An arm is one of

  base            no training; it also scores each site's most frequent training answer
  default         what `raflora init` writes, at rank 32, on the records as they are
  deidentified    the same, after each site's worker has replaced the identifiers in its training records
  own-noise       what `raflora init --epsilon 8` writes, where a record is a person
  shared-noise    the same, where each site adds only a part of the noise

The second and third take words of testbed_runs.py, such as `rounds.seed=1`, which also draw the invented values.
With a number after them, the last two estimate each round's sum from about so many records. Such a run has the noise of
all records but noisier gradients, so it understates the result, and it has no privacy guarantee.
Results are appended to a file as they arrive, and a later run omits those that it finds there.
"""

import argparse
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from hashlib import sha256
from itertools import groupby
from math import ceil
from operator import attrgetter, ne
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from torch.nn.attention import SDPBackend, sdpa_kernel
from transformers import AutoTokenizer

from benchmarks import testbed
from benchmarks.common.report import print_table
from benchmarks.common.resumable_arms import run_missing_arms
from benchmarks.real_sources import Record, multidogo
from benchmarks.testbed_runs import federate, pairs_by_site
from benchmarks.testbed_sites import GLOBAL_RANK, TASK, Testbed, load_splits
from raflora.common.lora.adapter import Adapter, initial_adapter
from raflora.common.lora.head_statistics import Numbers
from raflora.common.telemetry.logs import set_up_logs
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.defaults import private_rounds
from raflora.coordinator.manifest import Manifest
from raflora.simulation.clients.local_work import SumTask, SumWork
from raflora.simulation.engine.driver import Setup
from raflora.simulation.engine.federation import initialize_federation, publish_next
from raflora.simulation.experiment import PrivacySection
from raflora.simulation.presets import preset_settings
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.loading import Reading
from raflora.worker.data.site.splitting import SiteHistory
from raflora.worker.readers.rows import Row
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer.site_identifiers import SiteIdentifiers
from raflora.worker.trainer.tasks.withheld import without_withheld

_EPSILON = 8.0
_VALIDATION = 600  # records
_ARMS = ("base", "default", "deidentified", "own-noise", "shared-noise")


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
    parser.add_argument("--records", type=int, default=2000, help="at all sites together")
    parser.add_argument("--arms", nargs="*", default=_ARMS)
    parser.add_argument("--results", type=Path, default=Path("runs/private-language.jsonl"))
    given = parser.parse_args(arguments)
    silence_libraries()
    set_up_logs("text", "error")
    setting = {"model": testbed.MODEL, "source": "multidogo", "records": given.records}
    rows = run_missing_arms(given.results, setting, given.arms, partial(_run, given))
    shown = ("records", "arm", "loss", "right")
    print_table(shown, [[str(row[key]) for key in shown] for row in rows])


def _run(given: argparse.Namespace, arm: str) -> dict[str, Any]:
    train, *held_out = multidogo(given.data)
    original = [each for each, pair in zip(train, testbed.pairs_of(train), strict=True) if testbed.is_short(pair)]
    original = original[: given.records]
    original.sort(key=attrgetter("site"))
    trained, untrained = _replaced(original, arm) if "deidentified" in arm else (original, [])
    with TemporaryDirectory() as folder:
        bed = _load(trained, *held_out, folder=Path(folder), untrained=untrained)
        match arm.split():
            case ["base"]:
                return _figures(bed, initial_adapter(bed.work.spec, 1, 0)) | {"constant": _constant_share(bed)}
            case ["default" | "deidentified", *words]:
                adapter = federate(bed, "default", ["secure", *words], GLOBAL_RANK).checkpoint.adapter
                return _figures(bed, adapter) | {"changed_records": sum(map(ne, original, trained, strict=True))}
            case ["own-noise" | "shared-noise" as noise, *sample]:
                privacy = PrivacySection(epsilon=_EPSILON, shared_noise=noise == "shared-noise")
                return {"epsilon": _EPSILON, **_figures(bed, _private_adapter(bed, privacy, *map(int, sample)))}
    raise SystemExit(f"{arm!r} is no arm; see --help")


def _replaced(records: Sequence[Record], arm: str) -> tuple[list[Record], list[set[int]]]:
    """Return the records as their sites' workers train them, and the places of the tokens that are no targets."""
    tokenizer = AutoTokenizer.from_pretrained(testbed.MODEL)
    reading = Reading(TASK, (), 0, is_independent=False)
    identifiers = SiteIdentifiers(DataConfig(train="multidogo"), ModelConfig(path=""), reading, SiteHistory())
    search = replace(identifiers.search(), secret=sha256(arm.encode()).digest())
    new: list[Row] = []
    for site, own in groupby(records, attrgetter("site")):
        rows = [Row(site, Path(), {"prompt": each.prompt, "response": each.response}) for each in own]
        with search.run(rows) as found:
            new += [found.changed.get(number, row) for number, row in enumerate(rows)]
    replaced = [Record(row.where, row["prompt"], row["response"]) for row in new]
    tokens = [[*prompt, *response] for prompt, response in testbed.pairs_of(replaced)]
    labels = (without_withheld(row, tokenizer, ids, ids) for row, ids in zip(new, tokens, strict=True))
    return replaced, [{place for place, label in enumerate(own) if label < 0} for own in labels]


def _load(
    train: Sequence[Record],
    validation: Sequence[Record],
    test: Sequence[Record],
    *,
    folder: Path,
    untrained: Sequence[set[int]],
) -> Testbed:
    sites = sorted({each.site for each in train})
    splits = [testbed.pairs_of([each for each in train if each.site == site]) for site in sites]
    for held_out in (pairs_by_site(testbed.MODEL, validation, _VALIDATION), pairs_by_site(testbed.MODEL, test)):
        splits += [held_out[site] for site in sites]
    return load_splits(splits, dict.fromkeys(sites, GLOBAL_RANK), folder, untrained=untrained)


def _private_adapter(bed: Testbed, privacy: PrivacySection, sample: int = 0) -> Adapter:
    settings = preset_settings("init-private", TASK, bed.work.spec.largest_rank)
    settings["adapter"]["target_modules"] = ["all-linear"]
    settings["model"] = {"base_model": "testbed", "task": TASK}
    settings["rounds"] = private_rounds(0) | {"evaluate_every": 0, "min_clients": len(bed.sites)}
    config = CoordinatorConfig.model_validate({"name": "testbed", **settings})
    work: Any = bed.work
    if sample:
        work = _SampledWork(work, sample / sum(site.num_examples for site in bed.sites), np.random.default_rng(0))
    setup = Setup(Manifest.of(config, bed.work.spec, bed.work.base_model_digest), bed.sites, work, privacy=privacy)
    # With fused attention, all blocks of the testbed fail the trial for batches, and take three times as long.
    with sdpa_kernel(SDPBackend.MATH):
        checkpoint = initialize_federation(setup).checkpoint
        while not checkpoint.is_over:
            checkpoint = publish_next(setup, checkpoint).checkpoint
    if checkpoint.state.is_paused:
        raise SystemExit(checkpoint.state.pause_reason)
    return checkpoint.adapter


def _figures(bed: Testbed, adapter: Adapter) -> dict[str, float]:
    test = np.concatenate([site.test for site in bed.sites])
    scores = bed.work.judge(adapter, test, scaling=1.0, remainder={})
    return {"tested": len(test), "loss": round(fmean(scores.losses), 4), "right": round(fmean(scores.outcomes), 4)}


def _constant_share(bed: Testbed) -> float:
    shares = [bed.constant_share(site) for site in bed.sites]
    return round(fmean(shares, [len(site.test) for site in bed.sites]), 4)


if __name__ == "__main__":
    main()
