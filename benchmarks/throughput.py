"""Measure trained tokens per CPU second on chats whose lengths differ 20-fold, beside trl with and without packing.

    python -m benchmarks.throughput    about seven minutes and 12 GB of memory

All arms make one pass over the same chats with LoRA of rank 8 on all linear layers, in float32. The model has the
tokenizer and the layer sizes of SmolLM2-135M. The worker also trains the default recipe's core matrices, with Muon and
input moments. With packing, trl gets about as many tokens per step as the others.
"""

import argparse
import statistics
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from peft import LoraConfig
from transformers import PrinterCallback

from benchmarks.common.chats import save_model, stock_trainer, write_chats
from benchmarks.common.report import print_table
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.telemetry.logs import set_up_logs
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.readers.reading import read_rows
from raflora.worker.trainer.dry_run import put_adapter
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.model.core_with_slice import collect_moments
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer.training import train
from raflora.worker.trainer_protocol import ModelOrder

RANK = 8
BATCH = 8
MAX_LENGTH = 1024


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, default in (("records", 16), ("layers", 30), ("global-rank", 128), ("turns", 1)):
        parser.add_argument(f"--{name}", type=int, default=default)
    given = parser.parse_args()
    silence_libraries()
    set_up_logs("text", "error")
    with tempfile.TemporaryDirectory() as scratch:
        folder = save_model(Path(scratch, "model"), num_hidden_layers=given.layers)
        chats = write_chats(Path(scratch, "chats.jsonl"), given.records, words=(20, 400))
        lengths = list(map(len, stock_trainer(folder, chats).train_dataset["input_ids"]))
        rows_per_step = max(1, round(BATCH * statistics.mean(lengths) / MAX_LENGTH))
        arms: dict[str, Callable[[Path, Path], float]] = {
            "raFLoRA": partial(_worker, global_rank=given.global_rank, by_length=True),
            "raFLoRA without batch_by_length": partial(_worker, global_rank=given.global_rank, by_length=False),
            "trl": partial(_trl, packing=False, batch=BATCH),
            "trl with packing": partial(_trl, packing=True, batch=rows_per_step),
        }
        turns = [{name: sum(lengths) / arm(folder, chats) for name, arm in arms.items()} for _ in range(given.turns)]
    rates = {name: statistics.median(turn[name] for turn in turns) for name in arms}
    best = max(rates["trl"], rates["trl with packing"])
    print(f"{sum(lengths):,} tokens, {min(lengths)} to {max(lengths)} per chat")
    rows = [[name, f"{rate:.0f}", f"{rate / best:.2f}"] for name, rate in rates.items()]
    print_table(("arm", "tokens/s", "over the faster trl"), rows)


def _worker(folder: Path, chats: Path, *, global_rank: int, by_length: bool) -> float:
    order = ModelOrder("causal-lm", (), ("all-linear",), (), RANK, 0, extra_core_rank=global_rank)
    model = load_model(ModelConfig(path=str(folder), device="cpu", dtype="float32"), order)
    config = DataConfig(max_length=MAX_LENGTH, batch_by_length=by_length)
    preparation = model.task.prepare(folder, model.base, (), config)
    examples = preparation.examples(list(read_rows(chats)), is_training=True).examples
    put_adapter(model, RANK, global_rank - RANK, has_extra_core=True)
    collect_moments(model.remainder)
    plan = TrainingPlan(1e-4, 0, 1.0, BATCH, 0.0, 1.0, 0, 0, muon_step=0.01, uses_moments=True)
    began = time.process_time()
    train(model, examples, plan, collator=preparation.collator, memory_batch=None, report=lambda *_: None)
    return time.process_time() - began


def _trl(folder: Path, chats: Path, *, packing: bool, batch: int) -> float:
    lora = LoraConfig(r=RANK, target_modules="all-linear")
    settings = {"max_length": MAX_LENGTH, "per_device_train_batch_size": batch, "num_train_epochs": 1}
    trainer = stock_trainer(folder, chats, lora, packing=packing, model_init_kwargs={"dtype": "float32"}, **settings)
    trainer.remove_callback(PrinterCallback)
    began = time.process_time()
    trainer.train()
    return time.process_time() - began


if __name__ == "__main__":
    main()
