"""Compare a worker's training step with a bare PEFT loop, and measure the time and memory at each rank.

    python -m benchmarks.worker_step                                   a small model on the CPU, about a minute
    python -m benchmarks.worker_step --shape llama-3.2-3b --device cuda --dtype bfloat16 --batch 8 --tokens 512 \
        --ranks 8 16 32 48 64 --quantization none 4bit                 on a GPU

Both sides train the same LoRA factors (q_proj, v_proj) in float32 on the same tokens, with AdamW, gradient clipping and
the same autocast. They run alternately in one process. A step time is the median after the warm-up, and a ratio is the
median over the repetitions. The bare loop does only the forward pass, backward pass, clipping and optimizer step.

"whole / slice" compares a step that includes the frozen remainder, up to the largest rank, with a step on the slice
only. "private" is the step with DP-SGD. Peak memory refers to the worker's steps: the memory that torch reserves on a
GPU, or the resident memory of the process on a CPU, which includes both models.
"""

import argparse
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from rich.console import Console
from transformers import AutoModelForCausalLM

from benchmarks.common import models
from benchmarks.common.report import print_table
from benchmarks.common.turns import MIN_REPETITIONS, Median, take_turns
from raflora.common.lora.adapter import initial_adapter
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.trainer.dry_run import WARM_UP_STEPS, DryRunSetup, load_dry_run_setup, measure
from raflora.worker.trainer.model.adapter import write_adapter
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer_protocol import DryRun, ModelOrder

TARGETS = ("q_proj", "v_proj")
MAX_GRAD_NORM = 1.0
LEARNING_RATE = 1e-4
SWAPS = 10


@dataclass(frozen=True)
class StepCost:
    """The measurements at one rank."""

    quantization: str
    lora_rank: int
    step_seconds: float
    tokens_per_second: float
    bare_step_seconds: float
    ratio: Median  # the worker's time / the bare loop's time
    whole_ratio: Median  # time with / without the frozen remainder; 1 for the largest rank
    private_ratio: Median  # time with / without DP-SGD
    peak_bytes: int
    whole_peak_bytes: int
    private_peak_bytes: int
    swap_seconds: float  # from another rank to this one


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and print the results. With --out, also write JSON."""
    given = _parser().parse_args(arguments)
    silence_libraries()
    costs: list[StepCost] = []
    with tempfile.TemporaryDirectory() as folder, Console(stderr=True).status(given.shape) as status:
        model = models.save_model(Path(folder) / "model", given.shape, given.device, getattr(torch, given.dtype))
        for quantization in given.quantization:
            for cost in measured(given, quantization, model):
                costs.append(cost)
                status.update(f"{given.shape}: rank {cost.lora_rank} is measured")
    print_table(tuple(_COLUMNS), [[cell(cost) for cell in _COLUMNS.values()] for cost in costs])
    models.write_out(given, rows=list(map(asdict, costs)))
    return 0


def measured(given: argparse.Namespace, quantization: str, folder: Path) -> Iterator[StepCost]:
    """Measure each rank."""
    settings = {"path": str(folder), "dtype": given.dtype, "device": given.device, "quantization": quantization}
    config = WorkerConfig(
        rank=max(given.ranks),
        model=ModelConfig.model_validate({**settings, "offline": True}),
        data=DataConfig(train="none", max_length=given.tokens),
    )
    bench = load_dry_run_setup(config, _order(max(given.ranks)))
    for rank in given.ranks:
        yield _cost(given, quantization, bench, folder, rank)


def _order(rank: int) -> ModelOrder:
    return ModelOrder("causal-lm", (), TARGETS, (), rank, 0)


def _cost(given: argparse.Namespace, quantization: str, bench: DryRunSetup, folder: Path, rank: int) -> StepCost:
    run = DryRun("", _order(rank), lora_rank=rank, micro_batch=given.batch, steps=given.steps + WARM_UP_STEPS)
    runs: dict[str, tuple[DryRunSetup, DryRun]] = {"ours": (bench, run), "private": (replace(bench, clip=1.0), run)}
    if ranks_above := max(given.ranks) - rank:
        runs["whole"] = (bench, replace(run, frozen_ranks=ranks_above))
    swap_seconds = _swap_seconds(bench, rank)
    contenders: dict[str, Callable[[], float]] = {name: partial(_step_seconds, *one) for name, one in runs.items()}
    # The bare model is freed before memory is measured.
    turns = take_turns(
        {**contenders, "bare": bare_loop(given, quantization, folder, rank, bench)}, given.turns, warm_ups=0
    )
    peaks = {name: measure(*one, lambda *_: None).peak_bytes for name, one in runs.items()}
    step = statistics.median(turns["ours"])
    return StepCost(
        quantization=quantization,
        lora_rank=rank,
        step_seconds=step,
        tokens_per_second=given.batch * given.tokens / step,
        bare_step_seconds=statistics.median(turns["bare"]),
        ratio=Median.of_ratios(turns["ours"], turns["bare"]),
        whole_ratio=Median.of_ratios(turns.get("whole", turns["ours"]), turns["ours"]),
        private_ratio=Median.of_ratios(turns["private"], turns["ours"]),
        peak_bytes=peaks["ours"],
        whole_peak_bytes=peaks.get("whole", peaks["ours"]),
        private_peak_bytes=peaks["private"],
        swap_seconds=swap_seconds,
    )


def _step_seconds(bench: DryRunSetup, run: DryRun) -> float:
    return measure(bench, run, lambda *_: None).seconds


def bare_loop(
    given: argparse.Namespace, quantization: str, folder: Path, rank: int, bench: DryRunSetup
) -> Callable[[], float]:
    """Build a separate PEFT model. The returned function trains it and returns the median step time."""
    from peft import LoraConfig, get_peft_model  # noqa: PLC0415 - after worker.trainer, which quietens what it imports

    model = get_peft_model(
        _base(given, quantization, folder), LoraConfig(r=rank, lora_alpha=rank, target_modules=list(TARGETS))
    )
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data = parameter.data.float()
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    example = torch.tensor([bench.example["input_ids"]] * given.batch, device=given.device)
    is_half = given.dtype != "float32"

    def train() -> float:
        optimizer = torch.optim.AdamW(trained, lr=LEARNING_RATE, weight_decay=0.0)
        model.train()
        seconds: list[float] = []
        for _ in range(given.steps + WARM_UP_STEPS):
            started = time.perf_counter()
            with torch.autocast(given.device.partition(":")[0], dtype=getattr(torch, given.dtype), enabled=is_half):
                loss = model(input_ids=example, labels=example).loss
            loss.backward()
            torch.nn.utils.clip_grad_norm_(trained, MAX_GRAD_NORM)
            optimizer.step()
            optimizer.zero_grad()
            loss.item()  # as every training loop reads its loss; waits for the device
            seconds.append(time.perf_counter() - started)
        return statistics.median(seconds[WARM_UP_STEPS:])

    return train


def _base(given: argparse.Namespace, quantization: str, folder: Path) -> Any:
    options: dict[str, Any] = {"dtype": getattr(torch, given.dtype), "local_files_only": True}
    if quantization == "none":
        return AutoModelForCausalLM.from_pretrained(folder, **options).to(given.device)
    from transformers import BitsAndBytesConfig  # noqa: PLC0415 - an extra

    is_four = quantization == "4bit"
    settings = BitsAndBytesConfig(
        load_in_4bit=is_four,
        load_in_8bit=not is_four,
        bnb_4bit_quant_type="nf4",
        bnb_4bit_use_double_quant=True,
        bnb_4bit_compute_dtype=getattr(torch, given.dtype),
    )
    return AutoModelForCausalLM.from_pretrained(
        folder, quantization_config=settings, device_map={"": given.device}, **options
    )


def _swap_seconds(bench: DryRunSetup, rank: int) -> float:
    """Return the median time to switch the live adapter from another rank to this one."""
    adapter, other = (initial_adapter(bench.model.spec, r, 0) for r in (rank, max(1, rank // 2)))
    seconds: list[float] = []
    for _ in range(SWAPS):
        write_adapter(bench.model, other, scaling=1.0)
        started = time.perf_counter()
        write_adapter(bench.model, adapter, scaling=1.0)
        if bench.model.device.type == "cuda":
            torch.cuda.synchronize()
        seconds.append(time.perf_counter() - started)
    return statistics.median(seconds)


_COLUMNS: Mapping[str, Callable[[StepCost], str]] = {
    "base": lambda cost: cost.quantization,
    "rank": lambda cost: str(cost.lora_rank),
    "step ms": lambda cost: f"{1e3 * cost.step_seconds:.1f}",
    "tokens/s": lambda cost: f"{cost.tokens_per_second:,.0f}",
    "bare ms": lambda cost: f"{1e3 * cost.bare_step_seconds:.1f}",
    "ours / bare": lambda cost: f"{cost.ratio:.2f}",
    "whole / slice": lambda cost: f"{cost.whole_ratio:.2f}",
    "private": lambda cost: f"{cost.private_ratio:.2f}",
    "peak MiB": lambda cost: f"{cost.peak_bytes / 2**20:,.0f}",
    "whole MiB": lambda cost: f"{cost.whole_peak_bytes / 2**20:,.0f}",
    "private MiB": lambda cost: f"{cost.private_peak_bytes / 2**20:,.0f}",
    "swap ms": lambda cost: f"{1e3 * cost.swap_seconds:.1f}",
}


def _parser() -> argparse.ArgumentParser:
    parser = models.parser(__doc__, steps=6, batch=4, tokens=128)
    parser.add_argument("--dtype", choices=["float32", "bfloat16"], default="float32")
    parser.add_argument("--quantization", nargs="+", choices=["none", "8bit", "4bit"], default=["none"])
    parser.add_argument("--ranks", nargs="+", type=int, default=[8, 64])
    parser.add_argument("--turns", type=int, default=MIN_REPETITIONS)
    parser.add_argument("--out", type=Path)
    return parser


if __name__ == "__main__":
    sys.exit(main())
