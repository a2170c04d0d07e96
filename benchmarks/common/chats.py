"""Synthetic chats, and a chat model with fewer or narrower layers, for the benchmarks of a site's data."""

import json
import random
import re
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


def write_chats(path: Path, count: int, *, words: tuple[int, int], answers: int = 1) -> Path:
    """Write chats of words from Python's manual. Their lengths are log-uniform, and two thirds are answers."""
    known = re.findall(r"[A-Za-z]+[.,]?", " ".join(topics.values()))
    chance = random.Random(0)  # noqa: S311
    with path.open("w") as file:
        for place in chance.sample(range(count), count):
            third = round(words[0] * (words[1] / words[0]) ** (place / (count - 1)) / 3 / answers)
            turns = (("user", third), ("assistant", 2 * third)) * answers
            messages = [{"role": role, "content": " ".join(chance.choices(known, k=size))} for role, size in turns]
            print(json.dumps({"messages": messages}), file=file)
    return path


def save_model(folder: Path, **sizes: Any) -> Path:
    """Save MODEL's tokenizer and architecture, with these sizes and random weights."""
    from transformers import AutoConfig, AutoTokenizer, LlamaForCausalLM, set_seed  # noqa: PLC0415 # slow

    set_seed(0)
    build: Any = LlamaForCausalLM
    build(AutoConfig.from_pretrained(MODEL, **sizes)).save_pretrained(folder)
    AutoTokenizer.from_pretrained(MODEL).save_pretrained(folder)
    return folder


def stock_trainer(model: Path, chats: Path, peft_config: Any = None, **settings: Any) -> Any:
    """Return trl's SFTTrainer for the file, by default on the CPU. Creating it prepares the chats."""
    from datasets import load_dataset  # noqa: PLC0415
    from trl.trainer.sft_config import SFTConfig  # noqa: PLC0415
    from trl.trainer.sft_trainer import SFTTrainer  # noqa: PLC0415

    class Silent(SFTTrainer):
        def _send_telemetry(self) -> None:
            return

    scratch = str(chats.with_suffix(".trl"))
    settings = {"use_cpu": True, "bf16": False, "activation_checkpointing": False, "disable_tqdm": True} | settings
    settings |= {"save_strategy": "no", "report_to": "none", "logging_strategy": "no"}
    records = load_dataset("json", data_files=str(chats), split="train", cache_dir=scratch)
    return Silent(str(model), SFTConfig(scratch, **settings), train_dataset=records, peft_config=peft_config)
