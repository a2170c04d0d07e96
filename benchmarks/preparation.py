"""Measure the preparation of chats of 1 KB beside trl's SFTTrainer, a restart until the first step, and peak memory.

    python -m benchmarks.preparation             100,000 chats, about ten minutes
    python -m benchmarks.preparation --as-is     without the search for identifiers, which trl does not have

Each row is a new process. The model has SmolLM2's tokenizer and chat template, and one narrow layer. All times are CPU
times. A preparation excludes the imports, and a start includes them. Only the patterns search for identifiers;
whole_way.py times the classifier.
"""

import argparse
import re
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from multiprocessing import get_context
from pathlib import Path

from benchmarks.common.chats import save_model, stock_trainer, write_chats
from benchmarks.common.report import print_table
from raflora.cli.joining.preview import record_lines
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.telemetry.logs import set_up_logs
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.site_state.split_rule import Use
from raflora.worker.trainer.data_loading import load_site_data
from raflora.worker.trainer.measuring.data_preview import preview_site, survey_lengths
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.progress import Stopped
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer.tasks.registry import task_named
from raflora.worker.trainer.training import train
from raflora.worker.trainer_protocol import Load, ModelOrder

ORDER = ModelOrder("causal-lm", (), ("q_proj", "v_proj"), (), 4, 0)
FEW = 100


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, default=100_000)
    parser.add_argument("--answers", type=int, default=1, help="per chat")
    parser.add_argument("--words", type=int, nargs=2, default=(120, 200), help="the fewest and the most per chat")
    parser.add_argument("--without-trl", action="store_true")
    parser.add_argument("--as-is", action="store_true", help="set data.replace_identifiers = false")
    given = parser.parse_args()
    rows = []
    with tempfile.TemporaryDirectory() as scratch:
        model = save_model(Path(scratch, "model"), num_hidden_layers=1, hidden_size=36, intermediate_size=36)
        for count in (FEW, given.records):
            state = Path(tempfile.mkdtemp(dir=scratch))
            chats = write_chats(state.with_suffix(".jsonl"), count, words=tuple(given.words), answers=given.answers)
            data = DataConfig(
                train=str(chats), max_length=512, replace_identifiers=not given.as_is, identifier_classifiers=()
            )
            config = WorkerConfig(state_dir=state, model=ModelConfig(path=str(model), device="cpu"), data=data)
            phases = {"preparation at joining": _join, "first start": _start, "restart": _start}
            phases |= {} if given.without_trl or count == FEW else {"preparation by trl": _trl}
            for name, phase in phases.items():
                with ProcessPoolExecutor(1, get_context("spawn")) as process:
                    rows.append([f"{count:,}", name, *process.submit(_measured, phase, config).result()])
        copy_bytes = sum(file.stat().st_size for file in state.rglob("*"))
        print(f"data: {chats.stat().st_size / 1e6:,.0f} MB, state folder: {copy_bytes / 1e6:,.0f} MB")
    print_table(("chats", "phase", "CPU s", "peak GB"), rows)


def _measured(phase: Callable[[WorkerConfig], None], config: WorkerConfig) -> tuple[str, str]:
    silence_libraries()
    set_up_logs("text", "error")
    task_named(ORDER.task)  # imports trl
    began = 0.0 if phase is _start else time.process_time()
    phase(config)
    (peak_kib,) = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
    cells = f"{time.process_time() - began:.1f}", f"{int(peak_kib) * 1024 / 1e9:.2f}"
    print(phase.__name__, *cells, file=sys.stderr)
    return cells


def _join(config: WorkerConfig) -> None:
    record_lines(config, ORDER.task, (), may_group=True)
    survey_lengths(config, ORDER)
    preview_site(config, ORDER)


def _start(config: WorkerConfig) -> None:
    """Do what a trainer does until the first step of a round over a third of its records."""

    def stop(*_: object) -> None:
        raise Stopped("after the first step")

    model = load_model(config.model, ORDER)
    preparation, data, records = load_site_data(config, model, Load("", ORDER), is_first=True)
    data.scored_items(ORDER.task)
    for per_person in (False, True):
        data.count_units(per_person=per_person)
    records.note(Use.TRAINED, 1)
    plan = TrainingPlan(1e-4, 0, 1.0, 2, 0.0, 1.0, 0, 0, epoch_parts=3)
    with suppress(Stopped):
        train(model, data.train, plan, collator=preparation.collator, report=stop)


def _trl(config: WorkerConfig) -> None:
    stock_trainer(Path(config.model.path), Path(config.data.train), max_length=config.data.max_length)


if __name__ == "__main__":
    main()
