"""A check that loads an exported adapter with stock PEFT, as a user would, and measures its accuracy.

    python -m raflora.simulation.check_adapter FOLDER DATA [--base PATH]

Prints one JSON object. No federation code loads the adapter, so the result shows how PEFT itself reads the folder.
"""

import argparse
import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

import raflora.simulation.executors.preload  # noqa: F401 - must precede the imports of transformers and PEFT
from raflora.simulation.data.digits import BASE_FOLDER
from raflora.worker.config import DataConfig
from raflora.worker.readers.reading import read_rows
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer.tasks.classification import ImageClassification


def check_adapter(folder: Path, data: Path, base: Path) -> dict[str, Any]:
    """Return the accuracy of the base model and of the adapter on a file of images, and the code that loads them."""
    from peft import PeftModel  # noqa: PLC0415 - after worker.trainer, which silences the libraries it imports
    from transformers import AutoModelForImageClassification  # noqa: PLC0415

    model = AutoModelForImageClassification.from_pretrained(base, local_files_only=True, use_safetensors=True)
    labels = [name for _, name in sorted(model.config.id2label.items())]
    preparation = ImageClassification().prepare(base, model, labels, DataConfig(train=str(data)))
    batch = preparation.collator([preparation.example(row) for row in read_rows(data)])
    base_accuracy = _accuracy(model.eval(), batch)
    adapted = PeftModel.from_pretrained(model, folder).eval()
    return {
        "accuracy": _accuracy(adapted, batch),
        "base_accuracy": base_accuracy,
        "num_examples": len(batch["labels"]),
        "load": [
            "from peft import PeftModel",
            "from transformers import AutoModelForImageClassification",
            f'base = AutoModelForImageClassification.from_pretrained("{base}")',
            f'model = PeftModel.from_pretrained(base, "{folder}")',
        ],
    }


def _accuracy(model: torch.nn.Module, batch: Mapping[str, torch.Tensor]) -> float:
    with torch.inference_mode():
        named = model(pixel_values=batch["pixel_values"]).logits.argmax(-1)
    return float((named == batch["labels"]).double().mean())


def main(arguments: list[str]) -> None:
    """Print the result of `check_adapter` as JSON."""
    parser = argparse.ArgumentParser(prog="python -m raflora.simulation.check_adapter")
    parser.add_argument("folder", type=Path, help="an exported PEFT folder")
    parser.add_argument("data", type=Path, help="a jsonl, json, csv or parquet file of images")
    parser.add_argument("--base", type=Path, default=BASE_FOLDER, help="the base model's folder")
    given = parser.parse_args(arguments)
    silence_libraries()
    print(json.dumps(check_adapter(given.folder, given.data, given.base)))


if __name__ == "__main__":
    main(sys.argv[1:])
