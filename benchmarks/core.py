"""Measure the cost of the core matrix relative to the full adapter: `python -m benchmarks.core`.

The baseline is a rank-8 site with a full adapter of rank 64: it trains its slice and uses the quantized remainder
frozen. It is compared with core-only training (size 128 or 256) and with a core matrix in addition to the slice (size
64 or 128), for layer widths of 768 and 3072:

step      a training step on the CPU, with a few layers of that width
memory    the peak resident memory during that step
bytes     download and upload in bfloat16, for 20, 8, 4, 4 and 4 sites of ranks 4, 8, 16, 32 and 64
merge     the coordinator's aggregation of eight updates

Times are CPU seconds, which are least affected by other load. The variants run alternately, and each ratio is the
median over the repetitions, with the lowest and highest value. Byte counts are exact.
"""

import argparse
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np
import torch

from benchmarks.common import models
from benchmarks.common.cohorts import learnt_adapter, trained_adapter
from benchmarks.common.processes import set_up
from benchmarks.common.report import print_table
from benchmarks.common.stand_in import layers_of
from benchmarks.common.turns import Median, Turn, cpu_ratio, take_turns, timed
from raflora.common.lora.adapter import Adapter
from raflora.common.lora.codec import encoded_pieces
from raflora.common.lora.core_matrix import with_zero_cores
from raflora.coordinator.config import (
    AdapterConfig,
    AggregationConfig,
    BaseModelConfig,
    CoordinatorConfig,
    RoundsConfig,
    TrainingConfig,
)
from raflora.coordinator.federation.rounds import Contribution, Update
from raflora.coordinator.federation.step import Aggregate
from raflora.coordinator.global_adapter.merging import make_pool, merge
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.trainer.dry_run import WARM_UP_STEPS, StepCost, load_dry_run_setup, measure
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer_protocol import DryRun, ModelOrder

WIDTHS = (768, 3072)
GLOBAL_RANK = 64  # of the full adapter
SITE_RANK = 8  # of the measured site
CENSUS = {4: 20, 8: 8, 16: 4, 32: 4, 64: 4}  # sites by rank
ROUND = (4, 4, 4, 4, 8, 16, 32, 64)  # the ranks of one round's cohort
LAYERS = 24


@dataclass(frozen=True)
class Core:
    """A core matrix that sites train in addition to their rank slices, or instead of them."""

    rank: int  # 0: no core matrix
    is_beside: bool = False

    def __str__(self) -> str:
        """Return the label for the table."""
        return f"{self.rank} {'beside slices' if self.is_beside else 'alone'}"


SLICES = Core(0)
CORES = (Core(128), Core(256), Core(64, is_beside=True), Core(128, is_beside=True))


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--widths", type=int, nargs="+", default=WIDTHS)
    given = parser.parse_args(arguments)
    set_up()
    silence_libraries()
    torch.set_num_threads(1)
    rows = []
    for width in given.widths:
        steps = step_costs(width, given.turns)
        merges = merge_turns(width, given.turns)
        for core in CORES:
            seconds, peaks = ([getattr(step, what) for step in steps[core]] for what in ("seconds", "peak_bytes"))
            whole = steps[SLICES]
            rows.append(
                (
                    str(width),
                    str(core),
                    f"{Median.of_ratios(seconds, [step.seconds for step in whole]):.2f}",
                    f"{Median.of_ratios(peaks, [step.peak_bytes for step in whole]):.2f}",
                    f"{traffic(width, core) / traffic(width, SLICES):.3f}",
                    f"{cpu_ratio(merges[core], merges[SLICES]):.2f}",
                )
            )
    print_table(
        ("width", "core matrix", "step", "memory", "bytes", "merge"), rows, title="relative to the full adapter"
    )
    return 0


def step_costs(width: int, turns: int) -> dict[Core, list[StepCost]]:
    """Measure a training step of each variant at a site of SITE_RANK."""
    with tempfile.TemporaryDirectory() as folder:
        path = models.save_model(Path(folder), f"wide-{width}", "cpu", torch.float32)
        config = WorkerConfig(
            rank=SITE_RANK,
            model=ModelConfig(path=str(path), device="cpu", offline=True),
            data=DataConfig(train="none", max_length=64),
        )
        order = ModelOrder("causal-lm", (), ("q_proj", "v_proj"), (), SITE_RANK, 0)
        bench = load_dry_run_setup(config, order)
    run = DryRun("", order, lora_rank=SITE_RANK, micro_batch=4, steps=WARM_UP_STEPS + 4)

    def run_of(core: Core) -> DryRun:
        if core.rank and not core.is_beside:
            return replace(run, lora_rank=core.rank, order=replace(order, trains_core=True))
        frozen_ranks = (core.rank or GLOBAL_RANK) - SITE_RANK
        return replace(run, frozen_ranks=frozen_ranks, order=replace(order, extra_core_rank=core.rank))

    def stepping(core: Core) -> StepCost:
        ends: list[float] = []
        cost = measure(bench, run_of(core), lambda *_: ends.append(time.process_time()))
        return replace(cost, seconds=statistics.median(np.diff(ends[WARM_UP_STEPS - 1 :]).tolist()))

    costs = take_turns({str(core): partial(stepping, core) for core in (SLICES, *CORES)}, turns)
    return {core: costs[str(core)] for core in (SLICES, *CORES)}


def traffic(width: int, core: Core) -> int:
    """Count the bytes that all sites download and upload in a round."""
    manifest = manifest_of(width, core)
    total = 0
    for own, count in CENSUS.items():
        rank = core.rank if manifest.trains_core else own
        down = manifest.layout(rank).size_bytes + manifest.remainder_bytes(rank)
        total += count * (down + manifest.update_bytes(rank))
    return total


def merge_turns(width: int, turns: int) -> dict[Core, list[Turn]]:
    """Time the aggregation of each variant."""
    with tempfile.TemporaryDirectory() as folder, make_pool(0) as pool:
        blobs = FileBlobs(Path(folder))

        def merging(core: Core) -> Callable[[], Turn]:
            manifest = manifest_of(width, core)
            command = uploaded(manifest, blobs)
            levels = (core.rank,) if manifest.trains_core else tuple(CENSUS)
            return timed(partial(merge, command, manifest, levels, blobs, pool))

        taken = take_turns({str(core): merging(core) for core in (SLICES, *CORES)}, turns)
        return {core: taken[str(core)] for core in (SLICES, *CORES)}


def uploaded(manifest: Manifest, blobs: FileBlobs) -> Aggregate:
    """Build a round in which all sites have uploaded their updates."""
    rng = np.random.default_rng(0)
    rank = manifest.adapter.global_rank
    first = manifest.first_adapter() if manifest.trains_core else learnt_adapter(manifest.spec, rank)

    def trained(own: int) -> Adapter:
        if not manifest.trains_core:
            slice_ = trained_adapter(first, own, rng)
            return shaken(with_zero_cores(slice_, rank)) if manifest.extra_core_rank else slice_
        return shaken(first)

    def shaken(adapter: Adapter) -> Adapter:
        cores = {n: 0.01 * rng.standard_normal(t.shape, np.float32) for n, t in adapter.tensors.items()}
        return Adapter(adapter.modules, cores)

    contributions = []
    for number, own in enumerate((rank,) * len(ROUND) if manifest.trains_core else ROUND, 1):
        pieces = encoded_pieces(trained(own), manifest.adapter.wire_dtype)
        update = Update(blobs.put_pieces(pieces), manifest.update_bytes(own), num_examples=100)
        contributions.append(Contribution(f"client-{number}", own, update))
    return Aggregate(1, 1, blobs.put_pieces(encoded_pieces(first)), tuple(contributions))


def manifest_of(width: int, core: Core) -> Manifest:
    """Build the manifest of a federation with this core matrix, or with only the full adapter."""
    is_alone = core.rank > 0 and not core.is_beside
    adapter = {"target_modules": ("layer",), "global_rank": core.rank or GLOBAL_RANK, "wire_dtype": "bfloat16"}
    config = CoordinatorConfig(
        model=BaseModelConfig(base_model="bench", task="causal-lm"),
        adapter=AdapterConfig.model_validate({**adapter, "download": "whole", "core": core.is_beside}),
        rounds=RoundsConfig(num_rounds=1),
        # Slices are aggregated with the settings of `raflora init`.
        aggregation=AggregationConfig(method="core")
        if is_alone
        else AggregationConfig(method="raflora", shrinkage="sqrt-share"),
        training=TrainingConfig(learning_rate=1e-3),
    )
    return Manifest.of(config, layers_of(LAYERS, width), "0" * 64)


if __name__ == "__main__":
    sys.exit(main())
