"""Exported folders with random adapters, written with stock PEFT."""

import json
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, get_peft_model

from raflora.common.reports.preprocessing import Preprocessing
from raflora.worker.trainer.model.base_model import digest_of_weights
from raflora.worker.trainer.tasks.registry import auto_class_of


def exported(folder: Path, task: str, labels: Sequence[str], used: Preprocessing | None) -> Any:
    """Write a random adapter for `folder/base` to `folder/adapter`, and return the stock PEFT model."""
    torch.manual_seed(1)
    head = {"num_labels": len(labels), "ignore_mismatched_sizes": True} if labels else {}
    base = auto_class_of(task).from_pretrained(folder / "base", **head)
    saved = ["classifier"] if labels else []
    targets = [n for n, m in base.named_modules() if isinstance(m, torch.nn.Linear) and n not in (*saved, "lm_head")]
    model = get_peft_model(base, LoraConfig(r=2, target_modules=targets, modules_to_save=saved)).eval()
    for parameter in model.parameters():
        if parameter.requires_grad:
            torch.nn.init.normal_(parameter, std=0.1 if task == "token-classification" else 0.3)
    model.save_pretrained(str(folder / "adapter"))
    record: dict[str, Any] = {"task": task, "labels": labels, "modules": targets, "modules_to_save": saved}
    record |= {"base_model": "base", "base_model_digest": digest_of_weights(folder / "base")}
    record |= dict.fromkeys(("federation", "manifest_digest", "adapter_digest", "method", "software_version"), "")
    record |= dict.fromkeys(("round", "num_rounds", "global_rank", "rank"), 2)
    (folder / "adapter/raflora.json").write_text(json.dumps(record | ({"preprocessing": asdict(used)} if used else {})))
    return model
