"""Measure trained tokens per CPU second on chats whose lengths differ 20-fold, beside trl with and without packing.

    python -m benchmarks.throughput    several minutes

All arms make one pass over the same chats with LoRA of rank 8 on all linear layers, in float32, and train on the same
tokens: those of the answers. The model has the tokenizer and the layer sizes of SmolLM2-135M, and `--layers 30` gives
it all layers. The worker takes the default's steps, with core matrices and Muon. With packing, trl
gets about as many tokens per step as the others.
"""

import argparse
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import NamedTuple

from peft import LoraConfig
from transformers import PrinterCallback

from benchmarks.common.chats import save_model, stock_trainer, write_chats
from benchmarks.common.report import print_table
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.versions import LATEST_CHAT
from raflora.common.system.memory import keep_freed_tensors
from raflora.common.telemetry.logs import set_up_logs
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.readers.reading import read_rows
from raflora.worker.trainer.dry_run import put_adapter
from raflora.worker.trainer.general_chat import general_chat
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer.replay.source import ReplaySource
from raflora.worker.trainer.tasks.task import tokenizer_in
from raflora.worker.trainer.training import train
from raflora.worker.trainer.training_options import TrainingOptions
from raflora.worker.trainer_protocol import ModelOrder

RANK = 8
BATCH = 8
MAX_LENGTH = 1024
# SmolLM2's format with the marks by which trl finds the answers. Its default system prompt would even out the lengths.
TEMPLATE = (
    "{% for turn in messages %}{{ '<|im_start|>' + turn.role + '\\n' }}"
    "{% if turn.role == 'assistant' %}{% generation %}{{ turn.content + '<|im_end|>' }}{% endgeneration %}"
    "{% else %}{{ turn.content + '<|im_end|>' }}{% endif %}{{ '\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"
)


class Pass(NamedTuple):
    """One arm's pass over the chats."""

    trained_tokens: int
    seconds: float


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, default in (("records", 48), ("layers", 4), ("global-rank", 128), ("turns", 1)):
        parser.add_argument(f"--{name}", type=int, default=default)
    given = parser.parse_args()
    _quiet()
    with tempfile.TemporaryDirectory() as scratch:
        folder = save_model(Path(scratch, "model"), num_hidden_layers=given.layers)
        (folder / "chat_template.jinja").write_text(TEMPLATE)
        chats = write_chats(Path(scratch, "chats.jsonl"), given.records, words=(9, 400))
        lengths = list(map(len, stock_trainer(folder, chats).train_dataset["input_ids"]))
        rows_per_step = max(1, round(BATCH * statistics.mean(lengths) / MAX_LENGTH))
        arms: dict[str, Callable[[Path, Path], Pass]] = {
            "raFLoRA": partial(_worker, global_rank=given.global_rank, has_replay=False),
            "raFLoRA with replay": partial(_worker, global_rank=given.global_rank, has_replay=True),
            "trl": partial(_trl, packing=False, batch=BATCH),
            "trl with packing": partial(_trl, packing=True, batch=rows_per_step),
        }
        turns = [{name: _in_own_process(arm, folder, chats) for name, arm in arms.items()} for _ in range(given.turns)]
    rates = {name: statistics.median(turn[name].trained_tokens / turn[name].seconds for turn in turns) for name in arms}
    best = max(rates["trl"], rates["trl with packing"])
    print(f"{sum(lengths):,} tokens, {min(lengths)} to {max(lengths)} per chat")
    rows = [
        [name, str(turns[0][name].trained_tokens), f"{rate:.0f}", f"{rate / best:.2f}"] for name, rate in rates.items()
    ]
    print_table(("arm", "trained tokens", "per second", "over the faster trl"), rows)


def _in_own_process(arm: Callable[[Path, Path], Pass], folder: Path, chats: Path) -> Pass:
    """The worker tunes the memory allocator of its process."""
    with ProcessPoolExecutor(1, get_context("spawn"), _quiet) as process:
        return process.submit(arm, folder, chats).result()


def _quiet() -> None:
    silence_libraries()
    set_up_logs("text", "error")


def _worker(folder: Path, chats: Path, *, global_rank: int, has_replay: bool) -> Pass:
    keep_freed_tensors()
    order = ModelOrder("causal-lm", (), ("all-linear",), (), RANK, 0, extra_core_rank=global_rank)
    model = load_model(ModelConfig(path=str(folder), device="cpu", dtype="float32"), order)
    config = DataConfig(max_length=MAX_LENGTH)
    preparation = model.task.prepare(folder, model.base, (), config)
    examples = preparation.examples(list(read_rows(chats)), is_training=True).examples
    put_adapter(model, RANK, global_rank - RANK, has_extra_core=True)
    chat = general_chat(model, tokenizer_in(folder)) if has_replay else None
    replay = ReplaySource(model, chat, "site", examples).write() if chat else None
    options = TrainingOptions(replay=replay, shares_tokens=True)
    plan = TrainingPlan(1e-3, 0, 1.0, BATCH, 0.0, 1.0, 0, 0, uses_adapter_muon=True, recipe_name=LATEST_CHAT)
    began = time.process_time()
    train(model, examples, plan, collator=preparation.collator, report=lambda *_: None, options=options)
    seconds = time.process_time() - began
    return Pass(sum(label >= 0 for example in examples for label in example["labels"]), seconds)


def _trl(folder: Path, chats: Path, *, packing: bool, batch: int) -> Pass:
    lora = LoraConfig(r=RANK, target_modules="all-linear")
    settings = {"max_length": MAX_LENGTH, "per_device_train_batch_size": batch, "num_train_epochs": 1}
    settings |= {"assistant_only_loss": True}
    trainer = stock_trainer(folder, chats, lora, packing=packing, model_init_kwargs={"dtype": "float32"}, **settings)
    trainer.remove_callback(PrinterCallback)
    began = time.process_time()
    trainer.train()
    seconds = time.process_time() - began
    return Pass(sum(int((each["labels"] >= 0).sum()) for each in trainer.get_train_dataloader()), seconds)


if __name__ == "__main__":
    main()
