"""Measure the cost of the full adapter download relative to rank slices: `python -m benchmarks.whole_adapter`.

Byte counts are exact, for 24 layers in bfloat16 and 20, 8, 4, 4 and 4 clients of ranks 4, 8, 16, 32 and 64. The time
is the coordinator's, from the last of eight uploads until all files for the next round are durable. The part after
aggregation is also reported separately. The variants run alternately, and each ratio is the median over the
repetitions, with the lowest and highest value. `worker_step` measures the cost of a training step.
"""

import argparse
import asyncio
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import numpy as np

from benchmarks.common.cohorts import learnt_adapter, trained_adapter
from benchmarks.common.processes import set_up
from benchmarks.common.report import print_table
from benchmarks.common.stand_in import layers_of
from benchmarks.common.turns import Median, take_turns
from raflora.common.lora.codec import encoded_pieces
from raflora.coordinator.config import AdapterConfig, BaseModelConfig, CoordinatorConfig, RoundsConfig, TrainingConfig
from raflora.coordinator.federation.rounds import Contribution, Update
from raflora.coordinator.federation.step import Aggregate
from raflora.coordinator.global_adapter.merging import make_pool, merge
from raflora.coordinator.global_adapter.slices import Slices
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.stores.blobs import FileBlobs

CENSUS = {4: 20, 8: 8, 16: 4, 32: 4, 64: 4}  # clients by rank
ROUND = (4, 4, 4, 4, 8, 16, 32, 64)  # the ranks of one round's cohort
LAYERS = 24
WIDTHS = (768, 3072)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--turns", type=int, default=7)
    given = parser.parse_args(arguments)
    set_up()
    rows = []
    for width in WIDTHS:
        contenders = {download: partial(_turn, width, download) for download in ("slice", "whole")}
        turns = take_turns(contenders, given.turns)
        for what, part in (("upload to files", 0), ("merged to files", 1)):
            alone, whole = ([seconds[part] for seconds in turns[download]] for download in ("slice", "whole"))
            medians = (f"{1e3 * statistics.median(seconds):.0f}" for seconds in (alone, whole))
            ratio = f"{Median.of_ratios(whole, alone):.2f}"
            rows.append((f"{LAYERS} x {width}", f"{download_ratio(width):.2f} x", what, *medians, ratio))
    print_table(("layers", "download", "interval", "slices, ms", "full adapter, ms", "full / slices"), rows)
    return 0


def download_ratio(width: int) -> float:
    """Return the ratio of all clients' downloads with the remainder to those without it."""
    manifest = _manifest(width, "whole")
    slices = sum(count * manifest.layout(rank).size_bytes for rank, count in CENSUS.items())
    return 1 + sum(count * manifest.remainder_bytes(rank) for rank, count in CENSUS.items()) / slices


def _turn(width: int, download: str) -> tuple[float, float]:
    return asyncio.run(_round(_manifest(width, download)))


async def _round(manifest: Manifest) -> tuple[float, float]:
    """Return the seconds until all files are written, from the last upload and from the end of aggregation."""
    with tempfile.TemporaryDirectory() as folder, make_pool(0) as pool:
        blobs = FileBlobs(Path(folder))
        slices = Slices(blobs, manifest, lambda: set(CENSUS))
        command = _uploaded(manifest, blobs)
        started = time.perf_counter()
        merged = merge(command, manifest, tuple(CENSUS), blobs, pool)
        is_merged = time.perf_counter()
        with slices.holding(merged.adapter_digest, merged.adapter):
            await slices.make(merged.adapter_digest, CENSUS)
        ended = time.perf_counter()
        return ended - started, ended - is_merged


def _uploaded(manifest: Manifest, blobs: FileBlobs) -> Aggregate:
    """Build a round in which all clients have uploaded their updates."""
    learnt = learnt_adapter(manifest.spec, max(CENSUS))
    rng = np.random.default_rng(0)
    contributions = []
    for number, rank in enumerate(ROUND, 1):
        pieces = encoded_pieces(trained_adapter(learnt, rank, rng), manifest.adapter.wire_dtype)
        update = Update(blobs.put_pieces(pieces), manifest.layout(rank).size_bytes, num_examples=100)
        contributions.append(Contribution(f"client-{number}", rank, update))
    return Aggregate(1, 1, blobs.put_pieces(encoded_pieces(learnt)), tuple(contributions))


def _manifest(width: int, download: str) -> Manifest:
    config = CoordinatorConfig(
        model=BaseModelConfig(base_model="bench", task="causal-lm"),
        adapter=AdapterConfig.model_validate(
            {"target_modules": ("layer",), "global_rank": max(CENSUS), "wire_dtype": "bfloat16", "download": download}
        ),
        rounds=RoundsConfig(num_rounds=1),
        training=TrainingConfig(learning_rate=1e-3),
    )
    return Manifest.of(config, layers_of(LAYERS, width), "0" * 64)


if __name__ == "__main__":
    sys.exit(main())
