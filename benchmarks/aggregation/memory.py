"""Measure the memory growth of aggregating K clients from files: `python -m benchmarks.aggregation.memory FOLDER K`.

Modules are aggregated in parallel threads, as in a coordinator with default settings. The layers are LLaMA-3B's q_proj
and v_proj. The folder holds two distinct files per rank, and further clients reuse these paths.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import numpy as np

from benchmarks.common.cohorts import GLOBAL_RANK, RANKS, learnt_adapter, trained_adapter
from benchmarks.common.usage import MIB, forget_peak, usage_of
from raflora.common.lora.adapter import AdapterSpec, ModuleShape
from raflora.common.lora.codec import WireDtype, encode
from raflora.common.system.memory import keep_memory_flat
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.aggregation.round import AggregationInput, AggregationJob, aggregate
from raflora.coordinator.global_adapter.merging import make_pool

LAYERS = 2  # of LLaMA-3B's 28: a thousand clients take ten seconds then
VARIANTS = 2
_SECONDS = 600.0
_WIDTH = 3072
_SHAPES = (("q_proj", 3072), ("v_proj", 1024))


def spec_of(layers: int) -> AdapterSpec:
    """The adapted modules."""
    return AdapterSpec(
        tuple(ModuleShape(f"layers.{i}.{name}", out, _WIDTH) for i in range(layers) for name, out in _SHAPES)
    )


def write_inputs(folder: Path, layers: int = LAYERS) -> None:
    """Write the global adapter and the clients' updates."""
    learnt = learnt_adapter(spec_of(layers), GLOBAL_RANK)
    rng = np.random.default_rng(0)
    (folder / "previous").write_bytes(encode(learnt))
    for rank in RANKS:
        for variant in range(VARIANTS):
            (folder / f"{rank}-{variant}").write_bytes(encode(trained_adapter(learnt, rank, rng)))


def job_of(folder: Path, clients: int, layers: int = LAYERS) -> AggregationJob:
    """Build the aggregation job for this many clients."""
    inputs = []
    for k in range(clients):
        rank = RANKS[k % len(RANKS)]
        path = folder / f"{rank}-{k // len(RANKS) % VARIANTS}"
        inputs.append(AggregationInput(f"client-{k:05}", path, rank, scaling=1.0, num_examples=100 + k % 7))
    options = MethodOptions("raflora")
    spec = spec_of(layers)
    previous = folder / "previous"
    return AggregationJob(spec, WireDtype.FLOAT32, GLOBAL_RANK, previous, tuple(inputs), options, RANKS)


def growth_mib(folder: Path, clients: int) -> float:
    """Return the peak memory growth of a fresh process during one aggregation."""
    command = [sys.executable, "-m", "benchmarks.aggregation.memory", str(folder), str(clients)]
    answer = subprocess.run(command, capture_output=True, check=True, timeout=_SECONDS)
    return float(json.loads(answer.stdout))


def main() -> None:
    """Aggregate one round and print the memory growth of this process in MiB."""
    keep_memory_flat()  # as a coordinator does at its start
    job = job_of(Path(sys.argv[1]), int(sys.argv[2]))
    np.linalg.svd(np.ones((256, 256)) @ np.ones((256, 256)))  # BLAS takes its own buffers at first use
    forget_peak(os.getpid())
    before = usage_of(os.getpid())
    with make_pool(0) as pool:
        aggregate(job, pool.map)
    print(json.dumps((usage_of(os.getpid()).peak_bytes - before.rss_bytes) / MIB))


if __name__ == "__main__":
    main()
