"""A user's existing Trainer subclass with a custom loss."""

from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForSequenceClassification, Trainer, TrainingArguments

HEAD = {"target_modules": ["query", "value"], "modules_to_save": ["classifier"], "global_rank": 4}


def examples(count: int, seed: int) -> list[dict[str, Any]]:
    """Class 1 begins with word 5, class 0 with word 6."""
    draw = torch.Generator().manual_seed(seed)
    words = torch.randint(7, 10, (count, 6), generator=draw)
    labels = torch.arange(count) % 2
    words[:, 0] = 6 - labels
    return [{"input_ids": w, "labels": y} for w, y in zip(words, labels, strict=True)]


def model_in(folder: Path) -> Any:
    return AutoModelForSequenceClassification.from_pretrained(folder)


class Weighted(Trainer):
    """A Trainer with a class-weighted loss."""

    def compute_loss(self, model: Any, inputs: Any, return_outputs: bool = False, **_: Any) -> Any:
        outputs = model(input_ids=inputs["input_ids"])
        loss = torch.nn.functional.cross_entropy(outputs.logits, inputs["labels"], weight=torch.tensor([1.0, 2.0, 1.0]))
        return (loss, outputs) if return_outputs else loss


def trainer_of(folder: Path, out: Path, **more: Any) -> Trainer:
    arguments = TrainingArguments(
        output_dir=str(out), use_cpu=True, report_to="none", per_device_train_batch_size=3, disable_tqdm=True, seed=7
    )
    given = {"train_dataset": examples(24, 1), "eval_dataset": examples(10, 2), **more}
    return Weighted(model=model_in(folder), args=arguments, **given)
