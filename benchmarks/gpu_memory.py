"""Measure the GPU memory of QLoRA at each level of offloading: `make bench-memory`.

The worker's own code takes a step on the emulated GPU of tests/stand_in_gpu: Llama's layer shapes and vocabulary, 4
bits, gradient checkpointing, micro-batches of 1,024 tokens, rank 64 of 64 with its core matrices, and replay. The
weights are zeros and matrix products are skipped, so this measures sizes and no times.

Each model is measured with a few blocks, and extended in a straight line to all of them.

memory    the peak of the live tensors, from loading on, plus what `raflora plan` counts for CUDA itself
planned   the same figure from `raflora plan`; the exit status is 1 if the two differ by more than 10 %
host      the main memory that `raflora plan` names; the emulation cannot measure it
bus       the bytes copied to and from the GPU in an optimizer step of one example, without replay
"""

import argparse
import csv
import io
import json
import sys
import tempfile
from collections.abc import Sequence
from contextlib import redirect_stdout
from dataclasses import asdict, dataclass, replace
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from transformers import LlamaForCausalLM

from benchmarks.common import models
from benchmarks.common.report import print_table
from raflora.cli.main import main as raflora
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.versions import LATEST_CHAT
from raflora.common.settings import disable_native_jit
from raflora.common.telemetry.logs import set_up_logs
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.device.footprint import FRAMEWORK_BYTES
from raflora.worker.device.offloading import OFFLOADS, Offload
from raflora.worker.trainer.dry_run import longest_conversations, longest_example, put_adapter
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.out_of_memory import free_memory
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer.training import train
from raflora.worker.trainer.training_options import TrainingOptions
from raflora.worker.trainer_protocol import ModelOrder

TIES_EMBEDDINGS = {"llama-3.1-8b": False, "llama-3.2-3b": True}
TOLERANCE = 0.1
TASK = "causal-lm"
# One step of two micro-batches, so that the second one finds the accumulated gradients in memory.
PLAN = TrainingPlan(0.0, 1, 0.0, 2, 0.0, 1.0, 0, 0, uses_adapter_muon=True, recipe_name=LATEST_CHAT)


@dataclass(frozen=True)
class Row:
    """The figures of one model, depth and level, in bytes."""

    model: str
    blocks: int
    offload: str
    basis: str  # "measured" or "extrapolated"
    memory_bytes: int
    planned_bytes: int
    planned_host_bytes: int
    bus_bytes: int


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark, print the results and write them to --out."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shapes", nargs="+", choices=list(models.SHAPES), default=list(TIES_EMBEDDINGS))
    parser.add_argument("--offloads", nargs="+", choices=OFFLOADS, default=("none", "optimizer", "blocks"))
    parser.add_argument("--blocks", nargs="+", type=int, default=(2, 3))
    parser.add_argument("--tokens", type=int, default=1024)
    parser.add_argument("--rank", type=int, default=64)
    parser.add_argument("--out", type=Path)
    given = parser.parse_args(arguments)
    if "stand_in_gpu" not in sys.modules:
        raise SystemExit("this benchmark needs the emulated GPU: run `make bench-memory`")
    disable_native_jit()
    set_up_logs("text", "error")
    silence_libraries()
    rows = [row for shape in given.shapes for offload in given.offloads for row in _rows(shape, offload, given)]
    shown = [
        [f"{value / 1e9:.2f}" if name.endswith("_bytes") else str(value) for name, value in asdict(row).items()]
        for row in rows
    ]
    print_table([name.removesuffix("_bytes") for name in asdict(rows[0])], shown, title="sizes in GB")
    if given.out:
        with given.out.open("w", encoding="utf-8") as file:
            writer = csv.DictWriter(file, list(asdict(rows[0])), lineterminator="\n")
            writer.writeheader()
            writer.writerows(map(asdict, rows))
    return int(any(abs(row.planned_bytes / row.memory_bytes - 1) > TOLERANCE for row in rows))


def _rows(shape: str, offload: Offload, given: argparse.Namespace) -> list[Row]:
    whole = models.config_of(shape).num_hidden_layers
    rows = []
    for blocks in sorted(given.blocks):
        with tempfile.TemporaryDirectory() as folder:
            model = _save_zeros(Path(folder), shape, blocks)
            memory, bus = _measured(model, offload, given)
            rows.append(Row(shape, blocks, offload, "measured", memory, *_planned(model, offload, given), bus))
        print(rows[-1], file=sys.stderr)
    low = rows[0]
    high = rows[-1]
    if high.blocks in (low.blocks, whole):
        return rows
    with tempfile.TemporaryDirectory() as folder:
        planned, host = _planned(_save_zeros(Path(folder), shape, whole), offload, given)
    further = (whole - high.blocks) / (high.blocks - low.blocks)
    last = replace(
        high,
        blocks=whole,
        basis="extrapolated",
        memory_bytes=round(high.memory_bytes + further * (high.memory_bytes - low.memory_bytes)),
        planned_bytes=planned,
        planned_host_bytes=host,
        bus_bytes=round(high.bus_bytes + further * (high.bus_bytes - low.bus_bytes)),
    )
    return [*rows, last]


def _save_zeros(folder: Path, shape: str, blocks: int) -> Path:
    """Save a model whose weights are a sparse file of zeros, which takes no disk space."""
    models.save_model(folder, "tiny", "cpu", torch.float32)  # for its tokenizer
    config = models.config_of(shape)
    config.update({"num_hidden_layers": blocks, "tie_word_embeddings": TIES_EMBEDDINGS.get(shape, False)})
    config.update({"dtype": "bfloat16", "architectures": [LlamaForCausalLM.__name__]})
    config.save_pretrained(folder)
    with torch.device("meta"):
        weights = dict(LlamaForCausalLM(config).named_parameters())
    header = {}
    end = 0
    for name, weight in weights.items():
        size_bytes = torch.bfloat16.itemsize * weight.numel()
        header[name] = {"dtype": "BF16", "shape": list(weight.shape), "data_offsets": [end, end + size_bytes]}
        end += size_bytes
    encoded = json.dumps(header).encode()
    encoded += b" " * (-len(encoded) % 8)
    with (folder / "model.safetensors").open("wb") as file:
        file.write(len(encoded).to_bytes(8, "little") + encoded)
        file.truncate(file.tell() + end)
    return folder


def _measured(folder: Path, offload: Offload, given: argparse.Namespace) -> tuple[int, int]:
    """Return the peak of the GPU's memory, and the bytes that cross the bus for one example and the optimizer."""
    gpu: Any = import_module("stand_in_gpu")
    gpu.skip_products(True)
    free_memory()
    torch.cuda.reset_peak_memory_stats()
    config = ModelConfig(path=str(folder), quantization="4bit", gradient_checkpointing=True, offload=offload)
    order = ModelOrder(TASK, (), ("all-linear",), (), given.rank, seed=0, extra_core_rank=given.rank)
    model = load_model(config, order)
    collator = model.task.prepare(folder, model.base, (), DataConfig(max_length=given.tokens)).collator
    put_adapter(model, given.rank, has_extra_core=True)
    copied = []  # after the first example, and after the second and the optimizer
    text = longest_example(model, given.tokens)

    def note(*_: object) -> None:
        copied.append(sum(gpu.bus_bytes()))

    options = TrainingOptions(memory_batch=1, replay=longest_conversations(text))
    train(model, [text] * PLAN.batch_size, PLAN, collator=collator, report=note, options=options)
    return torch.cuda.max_memory_reserved() + FRAMEWORK_BYTES, copied[1] - copied[0]


def _planned(folder: Path, offload: Offload, given: argparse.Namespace) -> tuple[int, int]:
    """Return the GPU memory and the main memory that `raflora plan` names."""
    worker = folder / "worker.toml"
    worker.write_text(f'model.path = "unused"\nmodel.offload = "{offload}"\ndata.train = "unused"\n', encoding="utf-8")
    options = [f"--model={folder}", f"--task={TASK}", f"--worker={worker}", f"--max-length={given.tokens}"]
    options += [f"--sites={given.rank}x3", f"--set=adapter.global_rank={given.rank}", "--set=training.optimizer=muon"]
    with redirect_stdout(io.StringIO()) as output:
        if raflora(["plan", *options, "--quantization=4bit", "--gradient-checkpointing", "--format=json"]):
            raise SystemExit("raflora plan failed")
    (level,) = json.loads(output.getvalue())["levels"]
    return level["estimated"]["least_memory_bytes"], level["estimated"]["host_bytes"]


if __name__ == "__main__":
    sys.exit(main())
