"""The data and model that all compared systems train on. raFLoRA writes them once, and every system reads them."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np

from raflora.simulation.data.population import make_population
from raflora.simulation.experiment import ExperimentConfig

RANK = 8
BATCH = 10
RATE = 4e-3
SEED = 0


@dataclass(frozen=True)
class Setting:
    """The size of the simulation."""

    clients: int
    per_round: int
    rounds: int


def experiment_of(setting: Setting) -> ExperimentConfig:
    """Express the setting as a raFLoRA experiment."""
    settings: dict[str, Any] = {
        "name": "clients",
        "seeds": [SEED],
        "model": {"path": "digits", "task": "image-classification", "device": "cpu", "offline": True},
        "data": {"train": "digits", "test": "digits", "validation": 0.0},
        "clients": {"count": setting.clients, "partition": "iid", "ranks": [RANK], "per_round": setting.per_round},
        "rounds": {"num_rounds": setting.rounds, "evaluate_every": setting.rounds},
        "training": {"learning_rate": RATE, "local_epochs": 1.0, "batch_size": BATCH},
        "arms": [{"name": "flexlora", "method": "flexlora"}],
    }
    return ExperimentConfig.model_validate(settings)


def write_material(setting: Setting, folder: Path) -> None:
    """Write the images, the labels, their assignment to clients, and the base model."""
    from raflora.simulation.data.prepare import Files, prepare  # noqa: PLC0415 - imports torch, which the timed run loads separately

    experiment = experiment_of(setting)
    prepared = prepare(experiment, Files(folder, folder / "cache", folder / "base"), lambda *_: None)
    clients = make_population(prepared.train_labels.tolist(), None, experiment.clients, validation=0.0, seed=SEED)
    np.savez(
        folder / "pictures.npz",
        pixel_values=np.stack([np.asarray(example["pixel_values"]) for example in prepared.train_examples]),
        labels=prepared.train_labels,
        owners=np.concatenate([np.full(client.train.size, number) for number, client in enumerate(clients)]),
        indices=np.concatenate([client.train for client in clients]),
    )
    about = {
        **asdict(setting),
        "model": prepared.model_config.path,
        "targets": list(prepared.target_modules),
        "rank": RANK,
        "batch": BATCH,
        "rate": RATE,
    }
    (folder / "setting.json").write_text(json.dumps(about), encoding="utf-8")


def read_setting(folder: Path) -> Setting:
    """Read only the size of the simulation."""
    about = json.loads((folder / "setting.json").read_text(encoding="utf-8"))
    return Setting(about["clients"], about["per_round"], about["rounds"])
