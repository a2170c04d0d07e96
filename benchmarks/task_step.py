"""Compare a worker's training step with a bare transformers or trl step, for six tasks with pretrained models.

    python -m benchmarks.task_step                     all tasks on the CPU, about half an hour
    python -m benchmarks.task_step --tasks dpo --device cuda --batch 8 --tokens 256

Both sides train LoRA factors of the same rank on the same layers and inputs, with AdamW and gradient clipping. The bare
side is a loop around the model's own loss, for DPO it is trl's DPOTrainer, and for images with text its SFTTrainer.
They run alternately in one process. On a CPU, the times are CPU times, which other programs do not disturb.
"""

import argparse
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from typing import Any

import torch
from transformers import PrinterCallback, TrainerCallback

from benchmarks.common.report import print_table
from benchmarks.common.turns import MIN_REPETITIONS, Median, take_turns
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.tasks import IMAGE_TEXT
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.trainer.dry_run import DryRunSetup, load_dry_run_setup
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer.training import train
from raflora.worker.trainer_protocol import ModelOrder

RANK = 8
IMAGE_SIZE = 128
LEARNING_RATE = 1e-4
_BERT = "distilbert/distilbert-base-uncased"
_HEAD = ("pre_classifier", "classifier")
_PROJECTIONS = ("q_proj", "v_proj")
# The model, the labels, the adapted layers and the head of each task.
SETTINGS: Mapping[str, tuple[str, tuple[str, ...], tuple[str, ...], tuple[str, ...]]] = {
    "multi-label-classification": (_BERT, tuple("abcdefgh"), ("q_lin", "v_lin"), _HEAD),
    "regression": (_BERT, ("y=0..1",), ("q_lin", "v_lin"), _HEAD),
    "seq2seq": ("google/flan-t5-small", (), ("q", "v"), ()),
    "speech-to-text": ("openai/whisper-tiny", ("en",), _PROJECTIONS, ()),
    "dpo": ("HuggingFaceTB/SmolLM2-135M-Instruct", (), _PROJECTIONS, ()),
    IMAGE_TEXT: ("HuggingFaceTB/SmolVLM-256M-Instruct", (), _PROJECTIONS, ()),
}

Tick = Callable[[], None]  # called after each step


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", nargs="+", choices=list(SETTINGS), default=list(SETTINGS))
    parser.add_argument("--device", default="cpu")
    for name, default in (("batch", 4), ("tokens", 64), ("steps", 3), ("turns", MIN_REPETITIONS)):
        parser.add_argument(f"--{name}", type=int, default=default)
    given = parser.parse_args(arguments)
    silence_libraries()
    rows = []
    for task in given.tasks:
        rows.append(measured(task, given))
        print(f"{task}: {rows[-1][-1]}", file=sys.stderr)
    print_table(("task", "step ms", "bare ms", "ours / bare"), rows)
    return 0


def measured(task: str, given: argparse.Namespace) -> list[str]:
    """Return the cells of a task's row."""
    path, *parts = SETTINGS[task]
    model = ModelConfig(path=path, device=given.device, dtype="float32")
    config = WorkerConfig(model=model, data=DataConfig(train="none", max_length=given.tokens, image_size=IMAGE_SIZE))
    bench = load_dry_run_setup(config, ModelOrder(task, parts[0], parts[1], parts[2], RANK, 0))
    plan = TrainingPlan(LEARNING_RATE, given.steps + 1, 0.0, given.batch, 0.0, 1.0, 0, 0)
    clock = time.process_time if given.device == "cpu" else time.perf_counter

    def timed(run: Callable[[DryRunSetup, TrainingPlan, Tick], None]) -> float:
        ends: list[float] = []
        run(bench, plan, lambda: ends.append(clock()))
        return statistics.median(after - before for before, after in pairwise(ends))

    bare = _trl_steps if task in ("dpo", IMAGE_TEXT) else _bare_steps
    turns = take_turns({"ours": lambda: timed(_worker_steps), "bare": lambda: timed(bare)}, given.turns, warm_ups=0)
    times = (f"{1e3 * statistics.median(turns[side]):.0f}" for side in ("ours", "bare"))
    return [task, *times, f"{Median.of_ratios(turns['ours'], turns['bare']):.2f}"]


def _worker_steps(bench: DryRunSetup, plan: TrainingPlan, tick: Tick) -> None:
    examples = [bench.example] * (plan.local_steps * plan.batch_size)
    train(bench.model, examples, plan, collator=bench.collator, report=lambda *_: tick())


def _bare_steps(bench: DryRunSetup, plan: TrainingPlan, tick: Tick) -> None:
    model = bench.model.live.train()
    batch = bench.collator([bench.example] * plan.batch_size)
    inputs = {name: value.to(bench.model.device) for name, value in batch.items()}
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=LEARNING_RATE, weight_decay=0.0)
    for _ in range(plan.local_steps):
        loss = model(**inputs).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(trained, plan.max_grad_norm)
        optimizer.step()
        optimizer.zero_grad()
        loss.item()  # waits for the device
        tick()


def _trl_steps(bench: DryRunSetup, plan: TrainingPlan, tick: Tick) -> None:
    import trl  # noqa: PLC0415 - after worker.trainer, which quietens what it imports
    from datasets import Dataset  # noqa: PLC0415
    from peft import LoraConfig  # noqa: PLC0415

    is_dpo = bench.model.task.name == "dpo"
    stock: Any = trl.DPOTrainer if is_dpo else trl.SFTTrainer

    class Bare(stock):  # type: ignore[misc]
        def _prepare_dataset(self, dataset: Any, *_: Any, **__: Any) -> Any:
            return dataset

        def _send_telemetry(self) -> None:
            return

    class Ticking(TrainerCallback):
        def on_step_end(self, *_: Any, **__: Any) -> None:
            tick()

    ids = bench.example["input_ids"]
    more: dict[str, Any] = {}
    if is_dpo:
        middle = bench.example["middle"]
        record = {"prompt_ids": ids[:1], "chosen_ids": ids[1:middle], "rejected_ids": ids[middle + 1 :]}
    else:
        record = {"input_ids": ids}
        more["data_collator"] = lambda records: bench.collator([bench.example] * len(records))
    with tempfile.TemporaryDirectory() as folder:
        settings: Any = {"use_cpu": bench.model.device.type == "cpu", "bf16": False, "activation_checkpointing": False}
        settings |= {"max_steps": plan.local_steps, "per_device_train_batch_size": plan.batch_size}
        settings |= {"save_strategy": "no", "report_to": "none", "disable_tqdm": True, "logging_strategy": "no"}
        trainer = Bare(
            str(bench.model.folder),
            args=(trl.DPOConfig if is_dpo else trl.SFTConfig)(
                folder, **settings, model_init_kwargs={"dtype": "float32"}
            ),
            train_dataset=Dataset.from_list([record] * (plan.local_steps * plan.batch_size)),
            peft_config=LoraConfig(r=RANK, target_modules=list(bench.model.layers)),
            callbacks=[Ticking()],
            **more,
        )
        trainer.remove_callback(PrinterCallback)
        trainer.train()


if __name__ == "__main__":
    sys.exit(main())
