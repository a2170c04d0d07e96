"""Measure the speedup from running the frozen layers only once per record: `python -m benchmarks.frozen_part`.

A client trains on 98 x 98 images with a model of DINOv2-small's shape (random weights, so nothing is downloaded), LoRA
on the query and value projections of the last layers, and a new head. Both variants run alternately on one thread with
the worker's training code. Each ratio is the median CPU time ratio, with the lowest and highest value.
"""

import argparse
import gc
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from threadpoolctl import threadpool_limits
from transformers import Dinov2Config, Dinov2ForImageClassification

from benchmarks.common.report import print_table
from benchmarks.common.turns import MIN_REPETITIONS, Median, take_turns
from raflora.common.lora.training_plan import TrainingPlan
from raflora.worker.config import ModelConfig
from raflora.worker.data.loading import Example
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model
from raflora.worker.trainer.model.frozen_part import RECORD, CachedActivationCollator, batches_by_length, run_frozen
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer.tasks.task import Collator
from raflora.worker.trainer.training import train
from raflora.worker.trainer_protocol import ModelOrder

LAYERS = 12
CLASSES = 10
PIXELS = 98
RECORDS = 64
PLAN = TrainingPlan(
    learning_rate=1e-3,
    local_steps=5,
    local_epochs=0.0,
    batch_size=16,
    weight_decay=0.0,
    max_grad_norm=1.0,
    warmup_steps=0,
    seed=7,
)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--turns", type=int, default=MIN_REPETITIONS)
    given = parser.parse_args(arguments)
    silence_libraries()
    torch.set_num_threads(1)
    rows = []
    with tempfile.TemporaryDirectory() as folder, threadpool_limits(limits=1):
        _save_model(Path(folder))
        for trained in (1, 2):
            whole, kept = _turns(Path(folder), trained, given.turns)
            medians = (f"{1e3 * statistics.median(seconds) / PLAN.local_steps:.0f}" for seconds in (whole, kept))
            rows.append((f"{trained} of {LAYERS}", *medians, f"{Median.of_ratios(whole, kept):.1f}"))
    print_table(("layers with LoRA", "step, ms", "step with keep_frozen, ms", "speedup"), rows)
    return 0


def _turns(folder: Path, trained: int, turns: int) -> tuple[list[float], list[float]]:
    """Time a client's steps with the whole model, and with only the layers above the cached activations."""
    layers = range(LAYERS - trained, LAYERS)
    order = ModelOrder(
        task="image-classification",
        labels=tuple(map(str, range(CLASSES))),
        target_modules=tuple(f"{layer}.attention.{name}" for layer in layers for name in ("q_proj", "v_proj")),
        modules_to_save=("classifier",),
        lora_rank=16,
        seed=1,
    )
    model = load_model(ModelConfig(path=str(folder), device="cpu", offline=True), order)
    pixels = torch.rand(RECORDS, 3, PIXELS, PIXELS, generator=torch.Generator().manual_seed(0))
    examples: list[Example] = [{"pixel_values": one, "labels": n % CLASSES} for n, one in enumerate(pixels)]
    kept: dict[int, Any] = {}
    for numbers in batches_by_length(examples):
        kept.update(zip(numbers, run_frozen(model, _collate([examples[n] for n in numbers])), strict=True))
    numbered = [{**example, RECORD: number} for number, example in enumerate(examples)]
    gc.collect()
    gc.freeze()  # as in a worker
    taken = take_turns(
        {
            "whole": partial(_seconds, model, examples, _collate),
            "kept": partial(_seconds, model, numbered, CachedActivationCollator(model, _collate, kept)),
        },
        turns,
    )
    return taken["whole"], taken["kept"]


def _seconds(model: AdaptedModel, examples: Sequence[Example], collator: Collator) -> float:
    """Return the CPU seconds, which do not depend on other load on the machine."""
    started = time.process_time()
    train(model, examples, PLAN, collator=collator, report=lambda *_: None)
    return time.process_time() - started


def _collate(examples: list[Any]) -> dict[str, Any]:
    return {
        "pixel_values": torch.stack([one["pixel_values"] for one in examples]),
        "labels": torch.tensor([one["labels"] for one in examples]),
    }


def _save_model(folder: Path) -> None:
    torch.manual_seed(0)
    config = Dinov2Config(
        hidden_size=384, num_hidden_layers=LAYERS, num_attention_heads=6, image_size=518, patch_size=14
    )
    Dinov2ForImageClassification(config).save_pretrained(folder)


if __name__ == "__main__":
    sys.exit(main())
