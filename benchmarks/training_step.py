"""The cost of the default's optimizer step on GSM8K, beside trl's SFTTrainer with plain LoRA.

    python -m benchmarks.training_step count GSM8K_JSONL    operators and waits per step; on a CPU, a few minutes
    python -m benchmarks.training_step time GSM8K_JSONL     trained tokens per second; on a GPU, a few minutes

The model has random weights and the shape of Llama 3.2 3B. `count` keeps its 28 blocks at a tiny width, on which the
count hardly depends, and divides the batch as a GPU does. All arms train rank 16 on all linear layers, in batches of
eight chats. The worker's rank is a slice of 128, with core matrices and Muon. Two further chats stand for replay's
conversations, and the flashcards are those of invented prices, three for each record, which is the most.

`time --shape 8b --quantization 4bit --offload blocks --micro-batch 1` measures offloading. trl is then left out.
"""

import argparse
import json
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM, PrinterCallback, TrainerCallback

from benchmarks import invented_facts
from benchmarks.common.chats import MODEL, stock_trainer
from benchmarks.common.operators import Operators
from benchmarks.common.report import print_table
from benchmarks.throughput import TEMPLATE
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.versions import LATEST_CHAT
from raflora.common.settings import no_hub_kernels
from raflora.common.telemetry.logs import set_up_logs
from raflora.worker.adapter_files.prompting import PromptFormat
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.facts import Dialogue
from raflora.worker.data.flashcards import flashcards_of
from raflora.worker.device.footprint import tile_tokens
from raflora.worker.readers.reading import read_rows
from raflora.worker.trainer.attributes import override_attributes
from raflora.worker.trainer.dry_run import longest_conversations, put_adapter
from raflora.worker.trainer.flashcard_deck import Deck
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.out_of_memory import free_memory
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer.tasks.language import logit_tiles, passes
from raflora.worker.trainer.tasks.language.tokens import Tokens
from raflora.worker.trainer.training import train
from raflora.worker.trainer.training_options import TrainingOptions
from raflora.worker.trainer_protocol import ModelOrder

RANK = 16
GLOBAL_RANK = 128
BATCH = 8
MAX_LENGTH = 1024
_WARM_UP_STEPS = 3
_LLAMA_3 = {"vocab_size": 128256, "num_key_value_heads": 8, "max_position_embeddings": 8192}
SHAPES: dict[str, dict[str, Any]] = {
    "3b": _LLAMA_3 | {"hidden_size": 3072, "intermediate_size": 8192, "num_attention_heads": 24},
    "8b": _LLAMA_3 | {"hidden_size": 4096, "intermediate_size": 14336, "num_attention_heads": 32},
    "tiny": {"vocab_size": 49152, "hidden_size": 128, "intermediate_size": 128, "num_attention_heads": 4},
}
SHAPES["3b"] |= {"num_hidden_layers": 28, "tie_word_embeddings": True}
SHAPES["8b"] |= {"num_hidden_layers": 32}
SHAPES["tiny"] |= {"num_hidden_layers": 28, "num_key_value_heads": 2, "head_dim": 64}

type Arm = Callable[[Callable[[], None]], None]  # trains one pass, and calls its argument after each step


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mode", choices=("count", "time"))
    parser.add_argument("problems", type=Path, help="GSM8K's train.jsonl")
    parser.add_argument("--shape", choices=SHAPES, help="default: tiny for count, 3b for time")
    parser.add_argument("--dtype", help="default: bfloat16 on a GPU, otherwise float32")
    parser.add_argument("--steps", type=int, help="that are measured; default: 1 for count, 20 for time")
    parser.add_argument("--tokenizer", default=MODEL)
    parser.add_argument("--quantization", default="none", help="with any, gradients are checkpointed too")
    parser.add_argument("--offload", default="none")
    parser.add_argument("--micro-batch", type=int)
    given = parser.parse_args()
    no_hub_kernels()
    silence_libraries()
    set_up_logs("text", "error")
    counts = given.mode == "count"
    given.device = "cpu" if counts or not torch.cuda.is_available() else "cuda"
    given.dtype = given.dtype or ("float32" if given.device == "cpu" else "bfloat16")
    given.steps = given.steps or (1 if counts else 20)
    given.warm_up = 1 if counts else _WARM_UP_STEPS
    with tempfile.TemporaryDirectory() as scratch:
        folder = _save_model(Path(scratch, "model"), given.shape or ("tiny" if counts else "3b"), given)
        chats = _write_chats(Path(scratch, "chats.jsonl"), given.problems, BATCH * (given.warm_up + given.steps))
        (_print_counts if counts else _print_times)(_arms(folder, chats, given), given)


def _print_counts(arms: Iterator[tuple[str, Arm, int]], given: argparse.Namespace) -> None:
    found = {}
    for name, arm, _ in arms:
        marks: list[tuple[int, int]] = []
        with _as_on_a_gpu(), Operators() as operators:
            arm(lambda: marks.append((operators.counts.total(), operators.waits)))  # noqa: B023 - called at once
        found[name] = [(last - first) / given.steps for first, last in zip(marks[0], marks[-1], strict=True)]
    rows = [[name, f"{n:.0f}", f"{n / found['trl'][0]:.2f}", f"{waits:g}"] for name, (n, waits) in found.items()]
    print_table(("arm", "operators per step", "over trl's", "waits"), rows)


@contextmanager
def _as_on_a_gpu() -> Iterator[None]:
    """Make the passes of a GPU, and as many tiles of logits as it makes for Llama 3."""

    def tile_on_a_gpu(_: int, pass_tokens: int, **__: Any) -> int:
        return tile_tokens(_LLAMA_3["vocab_size"], pass_tokens, is_cpu=False)

    with (
        override_attributes(passes, {"CPU": passes.GPU}),
        override_attributes(logit_tiles, {"tile_tokens": tile_on_a_gpu}),
    ):
        yield


def _print_times(arms: Iterator[tuple[str, Arm, int]], given: argparse.Namespace) -> None:
    rows = []
    for name, arm, tokens_per_step in arms:
        with _peak_memory(given.device) as peak:
            marks: list[float] = []
            arm(lambda: marks.append(_time_when_idle(given.device)))  # noqa: B023 - called at once
        seconds = (marks[-1] - marks[given.warm_up - 1]) / (len(marks) - given.warm_up)
        rows.append([name, f"{1000 * seconds:.0f}", f"{tokens_per_step / seconds:.0f}", *peak])
    print(torch.cuda.get_device_name() if given.device == "cuda" else "CPU", f"torch {torch.__version__}")
    print_table(("arm", "step, ms", "trained tokens per second", "peak, GiB"), rows)


def _time_when_idle(device: str) -> float:
    if device == "cuda":
        torch.cuda.synchronize()
    return time.perf_counter()


@contextmanager
def _peak_memory(device: str) -> Iterator[list[str]]:
    peak: list[str] = []
    free_memory()
    if device == "cuda":
        torch.cuda.reset_peak_memory_stats()
    yield peak
    peak.append(f"{torch.cuda.max_memory_allocated() / (1 << 30):.2f}" if device == "cuda" else "-")


def _arms(folder: Path, chats: Path, given: argparse.Namespace) -> Iterator[tuple[str, Arm, int]]:
    """Yield each arm with its name and its trained tokens per step. Only one model is loaded at a time."""
    for name, arm, tokens_per_step in _worker_arms(folder, chats, given):
        yield name, arm, tokens_per_step
    del arm
    if given.quantization == "none":
        yield "trl", partial(_train_with_trl, folder, chats, given), tokens_per_step


def _worker_arms(folder: Path, chats: Path, given: argparse.Namespace) -> Iterator[tuple[str, Arm, int]]:
    settings = {name: getattr(given, name) for name in ("device", "dtype", "quantization", "offload")}
    config = ModelConfig(path=str(folder), gradient_checkpointing=given.quantization != "none", **settings)
    model = load_model(config, ModelOrder("causal-lm", (), ("all-linear",), (), RANK, 0, extra_core_rank=GLOBAL_RANK))
    preparation: Any = model.task.prepare(folder, model.base, (), DataConfig(max_length=MAX_LENGTH))
    examples = list(preparation.examples(list(read_rows(chats)), is_training=True).examples)
    put_adapter(model, RANK, GLOBAL_RANK - RANK, has_extra_core=True)
    plan = TrainingPlan(1e-4, 0, 1.0, BATCH, 0.0, 1.0, 0, 0, uses_adapter_muon=True, recipe_name=LATEST_CHAT)

    def arm(options: TrainingOptions, after_step: Callable[[], None]) -> None:
        ended = {0}

        def report(step: int, *_: Any) -> None:
            if step not in ended:
                ended.add(step)
                after_step()

        train(model, examples, plan, collator=preparation.collator, report=report, options=options)

    replay = longest_conversations(examples[0])
    replay = replace(replay, tokens=torch.stack([replay.tokens[0].flip(0), replay.tokens[0].roll(1)]))
    prices = invented_facts.price_lists(0, 6 * len(examples), 1)[0]
    cards = flashcards_of([Dialogue(((each.prompt, False), (each.response, True))) for each in prices])
    tokenizer = preparation.tokenizer
    deck = Deck(cards, tokenizer, Tokens(tokenizer, folder), PromptFormat(True, "{prompt}"), MAX_LENGTH)
    plain = TrainingOptions(given.micro_batch, shares_tokens=True)
    tokens_per_step = BATCH * sum(label >= 0 for each in examples for label in each["labels"]) // len(examples)
    yield "raFLoRA", partial(arm, plain), tokens_per_step
    yield "with replay", partial(arm, replace(plain, replay=replay)), tokens_per_step
    yield "with replay and flashcards", partial(arm, replace(plain, replay=replay, flashcards=deck)), tokens_per_step


def _train_with_trl(folder: Path, chats: Path, given: argparse.Namespace, after_step: Callable[[], None]) -> None:
    class AfterStep(TrainerCallback):
        def on_step_end(self, *_: Any, **__: Any) -> None:
            after_step()

    settings = {"per_device_train_batch_size": BATCH, "num_train_epochs": 1, "assistant_only_loss": True}
    settings |= {"use_cpu": given.device == "cpu", "bf16": given.dtype == "bfloat16"}
    lora = LoraConfig(r=RANK, target_modules="all-linear")
    trainer = stock_trainer(folder, chats, lora, model_init_kwargs={"dtype": given.dtype}, **settings)
    trainer.remove_callback(PrinterCallback)
    trainer.add_callback(AfterStep())
    trainer.train()


def _save_model(folder: Path, shape: str, given: argparse.Namespace) -> Path:
    tokenizer = AutoTokenizer.from_pretrained(given.tokenizer)
    tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained(folder)
    torch.manual_seed(0)
    build: Any = LlamaForCausalLM
    with torch.device(given.device):
        model = build(LlamaConfig(**SHAPES[shape], eos_token_id=tokenizer.eos_token_id))
    model.to(getattr(torch, given.dtype)).save_pretrained(folder)
    return folder


def _write_chats(path: Path, problems: Path, count: int) -> Path:
    with problems.open() as lines, path.open("w") as file:
        for row in map(json.loads, islice(lines, count)):
            turns = [{"role": "user", "content": row["question"]}, {"role": "assistant", "content": row["answer"]}]
            print(json.dumps({"messages": turns}), file=file)
    return path


if __name__ == "__main__":
    main()
