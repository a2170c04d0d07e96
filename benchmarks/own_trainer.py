"""The custom training script that `own_round` runs: `python own_trainer.py FOLDER`.

The script reads FOLDER/settings.json and writes the duration of each training call to FOLDER/seconds.
"""

import json
import sys
import time
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

import raflora


class Timed(Trainer):
    """A standard Trainer that records how long `train()` takes."""

    seconds: Path

    def train(self, *how: Any, **more: Any) -> Any:
        """Train and record the duration."""
        started = time.perf_counter()
        result = super().train(*how, **more)
        with self.seconds.open("a", encoding="utf-8") as lines:
            lines.write(f"{time.perf_counter() - started}\n")
        return result


def main(folder: str) -> None:
    """Take part in the federation until it finishes."""
    torch.set_num_threads(1)  # the same as in the built-in trainer's settings
    given = json.loads(Path(folder, "settings.json").read_text(encoding="utf-8"))
    tokenizer = AutoTokenizer.from_pretrained(given["model"])
    texts = [json.loads(line)["text"] for line in Path(given["texts"]).read_text(encoding="utf-8").splitlines()]
    rows = [tokenizer(text, truncation=True, max_length=given["tokens"])["input_ids"] for text in texts]
    arguments = TrainingArguments(
        f"{folder}/trainer",
        per_device_train_batch_size=given["batch"],
        use_cpu=given["device"] == "cpu",
        report_to="none",
        disable_tqdm=True,
    )
    trainer = Timed(
        model=AutoModelForCausalLM.from_pretrained(given["model"]),
        args=arguments,
        train_dataset=[{"input_ids": row, "labels": row} for row in rows],
    )
    trainer.seconds = Path(folder, "seconds")
    raflora.federate(trainer, "unused")  # the parent worker provides the settings


if __name__ == "__main__":
    main(*sys.argv[1:])
