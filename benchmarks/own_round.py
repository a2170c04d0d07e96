"""Compare a round of a custom training script (`raflora.federate`) with the same round of `raflora worker`.

    python -m benchmarks.own_round                                    a small model on the CPU, a few minutes

Both variants use the same language model, texts, rank and steps. A coordinator and one worker run as real processes
over loopback, and the worker either uses the built-in trainer or starts the script. The variants run alternately. Each
repetition is a federation of several rounds, of which the first is excluded as a warm-up. A round lasts from its
opening until the adapter is published. The training time is that of `Trainer.train()`.
"""

import argparse
import asyncio
import json
import statistics
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch
from rich.console import Console

from benchmarks import own_trainer
from benchmarks.common import models
from benchmarks.common.report import print_table
from benchmarks.common.turns import MIN_REPETITIONS, Median, take_turns
from benchmarks.worker_round import RoundCost, built_in_training, write_federation, write_site
from raflora.cli.one_machine.federation import Files, run_federation
from raflora.cli.one_machine.processes import ForkServers
from raflora.cli.one_machine.screen import LocalScreen
from raflora.worker.trainer.quiet import silence_libraries

WORKER = "raflora worker"
OWN = "raflora.federate"
TASKS = {WORKER: "causal-lm", OWN: "custom"}


@dataclass(frozen=True)
class UsualRound:
    """The median times over one federation's rounds."""

    round_seconds: float
    training_seconds: float


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and print the results."""
    given = _parser().parse_args(arguments)
    silence_libraries()
    with tempfile.TemporaryDirectory() as name, Console(stderr=True).status("") as status:
        folder = Path(name)
        models.save_model(folder / "model", given.shape, given.device, torch.float32)
        models.write_texts(folder / "texts.jsonl", given.tokens)
        contenders = {who: partial(_turn, folder, who, given) for who in TASKS}
        turns = take_turns(contenders, given.turns, lambda who: status.update(f"{who} had a turn"), warm_ups=0)
    rows = []
    for who, rounds in turns.items():
        seconds, training = ([getattr(one, f"{what}_seconds") for one in rounds] for what in ("round", "training"))
        ratio = f"{Median.of_ratios(seconds, training):.3f}"
        rows.append((who, f"{statistics.median(seconds):.2f}", f"{statistics.median(training):.2f}", ratio))
    print_table(("", "round, s", "training, s", "round / training"), rows)
    longer = Median.of_ratios(*([one.round_seconds for one in turns[who]] for who in (OWN, WORKER)))
    print(f"a round of {OWN} takes {longer:.3f} times as long as one of {WORKER}")
    return 0


def _turn(folder: Path, who: str, given: argparse.Namespace) -> UsualRound:
    with tempfile.TemporaryDirectory(dir=folder) as place, LocalScreen(Console(quiet=True)) as nobody:
        files = _files(Path(place), who, given)
        # Each by itself, as at a site.
        story = asyncio.run(run_federation("raflora", files, nobody, loaded=ForkServers()))
        timed = files.folder / "seconds"
        own = [float(line) for line in timed.read_text().splitlines()] if timed.exists() else []
    costs = [RoundCost.of(summary) for summary in story.rounds]
    training = own or [cost.training_seconds for cost in costs]
    return UsualRound(statistics.median(cost.seconds for cost in costs[1:]), statistics.median(training[1:]))


def _files(folder: Path, who: str, given: argparse.Namespace) -> Files:
    model = folder.parent / "model"
    texts = folder.parent / "texts.jsonl"
    adapter = {"target_modules": ["q_proj", "v_proj"], "global_rank": given.rank}
    federation = write_federation(folder, given, adapter, task=TASKS[who], sites=1)
    training = built_in_training(given, model, texts, "float32")
    if who == OWN:
        told = {"model": str(model), "texts": str(texts), **vars(given)}
        (folder / "settings.json").write_text(json.dumps(told), encoding="utf-8")
        training = {"trainer": {"script": own_trainer.__file__, "arguments": [str(folder)]}}
    site = write_site(folder, "site", given.rank, training)
    return Files(folder, federation, {"site": site}, tasks=(TASKS[who],))


def _parser() -> argparse.ArgumentParser:
    parser = models.parser(__doc__, steps=10, batch=8, tokens=64)
    parser.add_argument("--rank", type=int, default=16)
    parser.add_argument("--rounds", type=int, default=6, help="rounds per repetition; the first is a warm-up")
    parser.add_argument("--turns", type=int, default=MIN_REPETITIONS)
    return parser


if __name__ == "__main__":
    sys.exit(main())
