"""Measure the overhead of a round beyond training, with five workers of heterogeneous ranks on one device.

    python -m benchmarks.worker_round                                   a small model on the CPU, about a minute
    python -m benchmarks.worker_round --shape llama-3.2-3b --device cuda --dtype bfloat16 --steps 60 --tokens 512

A coordinator and five `raflora worker` processes run over loopback. A round lasts from its opening until the adapter is
published. The overhead is that time minus the training time of the slowest worker. It covers slicing, transfers,
validation, durable storage and aggregation. The first round is a warm-up and is excluded from the mean.
"""

import argparse
import asyncio
import statistics
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch
from rich.console import Console

from benchmarks.common import models
from benchmarks.common.processes import toml_of
from benchmarks.common.report import print_table
from raflora.cli.one_machine.federation import Files, run_federation
from raflora.cli.one_machine.screen import LocalScreen
from raflora.v1 import status_pb2
from raflora.worker.trainer.quiet import silence_libraries

RANKS = (8, 16, 32, 48, 64)


@dataclass(frozen=True)
class RoundCost:
    """The timings of one round."""

    round: int
    seconds: float
    training_seconds: float  # of the slowest worker
    aggregation_seconds: float
    sent_bytes: int
    received_bytes: int

    @classmethod
    def of(cls, summary: status_pb2.RoundSummary) -> RoundCost:
        """Read the timings from a finished round's record."""
        return cls(
            round=summary.round,
            seconds=summary.training_seconds + summary.aggregation_seconds,
            training_seconds=max(contribution.training_seconds for contribution in summary.contributions),
            aggregation_seconds=summary.aggregation_seconds,
            sent_bytes=summary.bytes_sent,
            received_bytes=summary.bytes_received,
        )

    @property
    def share_not_training(self) -> float:
        """The overhead as a share of the round's time."""
        return 1.0 - self.training_seconds / self.seconds


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the federation and print its rounds. With --out, also write JSON."""
    given = _parser().parse_args(arguments)
    silence_libraries()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        model = models.save_model(folder / "model", given.shape, given.device, getattr(torch, given.dtype))
        if given.device.startswith("cuda"):
            torch.cuda.empty_cache()
        files = _files(folder, given, model)
        with LocalScreen(Console(stderr=True, markup=False, highlight=False)) as screen:
            story = asyncio.run(run_federation("raflora", files, screen))
    costs = [RoundCost.of(summary) for summary in story.rounds]
    _print(costs)
    models.write_out(given, rounds=[{**asdict(cost), "share_not_training": cost.share_not_training} for cost in costs])
    return 0


def _files(folder: Path, given: argparse.Namespace, model: Path) -> Files:
    targets = ["all-linear"] if given.all_linear else ["q_proj", "v_proj"]
    adapter = {"target_modules": targets, "global_rank": max(RANKS), "wire_dtype": given.dtype}
    federation = write_federation(folder, given, adapter, task="causal-lm", sites=len(RANKS))
    texts = models.write_texts(folder / "texts.jsonl", given.tokens)
    trained = built_in_training(given, model, texts, given.dtype)
    return Files(
        folder, federation, {f"rank-{rank}": write_site(folder, f"rank-{rank}", rank, trained) for rank in RANKS}
    )


def write_federation(
    folder: Path, given: argparse.Namespace, adapter: Mapping[str, Any], *, task: str, sites: int
) -> Path:
    """Write the coordinator's settings file."""
    settings = {
        "name": "benchmark",
        "state_dir": str(folder / "coordinator-state"),
        "log_format": "json",
        "server": {"listen": "127.0.0.1:0"},
        "model": {"base_model": given.shape, "task": task},
        "adapter": adapter,
        "training": {"learning_rate": 1e-4, "local_steps": given.steps, "batch_size": given.batch},
        "rounds": {
            "num_rounds": given.rounds,
            "min_clients": sites,
            "evaluate_every": 0,
            "round_deadline_seconds": 7200,
        },
    }
    path = folder / "federation.toml"
    path.write_text(toml_of(settings), encoding="utf-8")
    return path


def built_in_training(given: argparse.Namespace, model: Path, texts: Path, dtype: str) -> dict[str, Any]:
    """Return a site's model and data settings. They name test texts, so no training data is held out."""
    return {
        "threads": 1,
        "model": {"path": str(model), "dtype": dtype, "device": given.device, "offline": True},
        "data": {"train": str(texts), "test": str(texts), "format": "text", "max_length": given.tokens},
    }


def write_site(folder: Path, name: str, rank: int, training: Mapping[str, Any]) -> Path:
    """Write a worker's settings file."""
    path = folder / f"{name}.toml"
    who = {"name": name, "rank": rank, "home": "off", "state_dir": str(folder / f"{name}-state")}
    path.write_text(toml_of({**who, **training}), encoding="utf-8")
    return path


def _print(costs: Sequence[RoundCost]) -> None:
    rows = [
        (
            str(cost.round),
            f"{cost.seconds:.2f}",
            f"{cost.training_seconds:.2f}",
            f"{cost.share_not_training:.1%}",
            f"{cost.aggregation_seconds:.2f}",
            f"{cost.sent_bytes / 1e6:.1f}",
            f"{cost.received_bytes / 1e6:.1f}",
        )
        for cost in costs
    ]
    print_table(("round", "seconds", "training", "overhead", "aggregation", "down MB", "up MB"), rows)
    later = [cost.seconds - cost.training_seconds for cost in costs[1:]]
    if later:
        mean = statistics.mean(later)
        print(f"overhead after round 1: {mean:.2f} s per round; with one minute of training: {mean / (60 + mean):.1%}")


def _parser() -> argparse.ArgumentParser:
    parser = models.parser(__doc__, steps=10, batch=8, tokens=64)
    parser.add_argument("--dtype", choices=["float32", "bfloat16"], default="float32")
    parser.add_argument("--all-linear", action="store_true", help="adapt all linear modules instead of q and v")
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--out", type=Path)
    return parser


if __name__ == "__main__":
    sys.exit(main())
