"""Measure the cost of server momentum and Muon: `python -m benchmarks.recipe`.

merge     the aggregation of eight updates with momentum, relative to the same aggregation without it
step      local training with Muon for the cores, relative to AdamW, on batches of 8 texts of 64 tokens

The federation trains slices and a core matrix of size 128. Times are CPU seconds. The variants run alternately, and
each ratio is the median over the repetitions, with the lowest and highest value.
"""

import argparse
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import torch

from benchmarks.common import models
from benchmarks.common.cohorts import learnt_adapter
from benchmarks.common.processes import set_up
from benchmarks.common.report import print_table
from benchmarks.common.turns import Median, cpu_ratio, take_turns, timed
from benchmarks.core import CENSUS, SITE_RANK, Core, manifest_of, uploaded
from raflora.common.lora.adapter import Factors, slice_adapter
from raflora.common.lora.training_plan import TrainingPlan
from raflora.coordinator.global_adapter.merging import make_pool, merge
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.trainer.model.adapter import load_model, write_adapter
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer.training import train
from raflora.worker.trainer_protocol import ModelOrder

CORE = Core(128, is_beside=True)
PLAN = TrainingPlan(1e-3, 3, 0.0, batch_size=8, weight_decay=0.0, max_grad_norm=1.0, warmup_steps=0, seed=0)
TOKENS = 64


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--widths", type=int, nargs="+", default=(768,))
    given = parser.parse_args(arguments)
    set_up()
    silence_libraries()
    torch.set_num_threads(1)
    rows = [
        (str(width), f"{merge_ratio(width, given.turns):.2f}", f"{step_ratio(width, given.turns):.2f}")
        for width in given.widths
    ]
    print_table(("width", "merge", "step"), rows, title="relative to no momentum and AdamW")
    return 0


def merge_ratio(width: int, turns: int) -> Median:
    """Return the cost of an aggregation with momentum, relative to one without."""
    plain = manifest_of(width, CORE)
    with_momentum = replace(plain, aggregation=plain.aggregation.model_copy(update={"momentum": 0.6}))
    with tempfile.TemporaryDirectory() as folder, make_pool(0) as pool:
        blobs = FileBlobs(Path(folder))
        first = uploaded(plain, blobs)
        command = replace(
            first, number=3, earlier_digest=merge(first, plain, tuple(CENSUS), blobs, pool).adapter_digest
        )
        variants = {"plain": plain, "momentum": with_momentum}
        taken = take_turns(
            {name: timed(partial(merge, command, each, tuple(CENSUS), blobs, pool)) for name, each in variants.items()},
            turns,
        )
    return cpu_ratio(taken["momentum"], taken["plain"])


def step_ratio(width: int, turns: int) -> Median:
    """Return the cost of local training with Muon, relative to AdamW."""
    with tempfile.TemporaryDirectory() as folder:
        path = models.save_model(Path(folder), f"wide-{width}", "cpu", torch.float32)
        order = ModelOrder("causal-lm", (), ("all-linear",), (), SITE_RANK, 0)
        model = load_model(ModelConfig(path=str(path), device="cpu", offline=True), order)
        collator = model.task.prepare(model.folder, model.base, (), DataConfig(train="none")).collator
    whole = learnt_adapter(model.spec, CORE.rank)
    own = slice_adapter(whole, SITE_RANK, scaling=1.0)
    rest = {name: Factors(f.lora_A[SITE_RANK:], f.lora_B[:, SITE_RANK:]) for name, f in whole.modules.items()}
    texts = np.random.default_rng(0).integers(3, 20, (PLAN.local_steps * PLAN.batch_size, TOKENS)).tolist()
    examples = [{"input_ids": ids, "labels": ids} for ids in texts]

    def round_of(plan: TrainingPlan) -> None:
        write_adapter(model, own, scaling=1.0, remainder=rest, has_extra_core=True)
        train(model, examples, plan, collator=collator, report=lambda *_: None)

    plans = {"adamw": PLAN, "muon": replace(PLAN, muon_step=0.01)}
    taken = take_turns({name: timed(partial(round_of, plan)) for name, plan in plans.items()}, turns)
    return cpu_ratio(taken["muon"], taken["adamw"])


if __name__ == "__main__":
    sys.exit(main())
