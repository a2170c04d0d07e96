"""A typical Flower or pfl-research client, with PEFT and a plain training loop. It runs in .venv-rivals."""

import json
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForImageClassification


class Client:
    """The model and all clients' images, loaded once per process."""

    def __init__(self, folder: Path) -> None:
        torch.set_num_threads(1)
        self.setting = json.loads((folder / "setting.json").read_text(encoding="utf-8"))
        found = np.load(folder / "pictures.npz")
        pixels = torch.from_numpy(found["pixel_values"])
        labels = torch.from_numpy(found["labels"])
        own = [found["indices"][found["owners"] == number] for number in range(self.setting["clients"])]
        self.pictures = [(pixels[indices], labels[indices]) for indices in own]
        base = AutoModelForImageClassification.from_pretrained(self.setting["model"])
        rank = self.setting["rank"]
        targets = self.setting["targets"]
        named = targets[0] if targets == ["all-linear"] else targets
        self.model: Any = get_peft_model(base, LoraConfig(r=rank, lora_alpha=rank, target_modules=named))
        self.trained = [parameter for parameter in self.model.parameters() if parameter.requires_grad]

    def weights(self) -> list[np.ndarray]:
        """Return copies of the LoRA factors."""
        return [parameter.detach().numpy().copy() for parameter in self.trained]

    def train(self, weights: list[np.ndarray], number: int) -> list[np.ndarray]:
        """Train one client for one epoch, starting from these factors."""
        with torch.no_grad():
            for parameter, weight in zip(self.trained, weights, strict=True):
                parameter.copy_(torch.from_numpy(np.array(weight)))
        optimizer = torch.optim.AdamW(self.trained, lr=self.setting["rate"], weight_decay=0.0)
        pixels, labels = self.pictures[number]
        self.model.train()
        for batch in torch.randperm(len(labels)).split(self.setting["batch"]):
            self.model(pixel_values=pixels[batch], labels=labels[batch]).loss.backward()
            torch.nn.utils.clip_grad_norm_(self.trained, 1.0)
            optimizer.step()
            optimizer.zero_grad()
        return self.weights()


@cache
def client_in(folder: str) -> Client:
    """Return this process's cached client."""
    return Client(Path(folder))
