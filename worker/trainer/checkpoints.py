"""Checkpoints within a round, from which a restarted trainer goes on as if it had not been interrupted.

    FOLDER/STEP-RANK-of-SIZE.safetensors    one for each process of the site

The Trainer's own checkpoints are pickles. It only skips the batches that are done, and this module restores the rest.
"""

import json
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Protocol

import structlog
import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save
from transformers import TrainerCallback, TrainerState, TrainingArguments
from transformers.trainer import TRAINER_STATE_NAME

from raflora.common.errors import RafloraError
from raflora.common.system.durable import write_durably
from raflora.common.system.failpoints import reach
from raflora.worker.trainer.attributes import override_attributes, with_callback
from raflora.worker.trainer.distributed.group import Group

Tensors = Mapping[str, torch.Tensor]

log = structlog.get_logger()


class Resumable(Protocol):
    """A part of the training step whose state lasts for a round."""

    def snapshot(self) -> Tensors:
        """Return the state, under names that no other part uses."""

    def restore(self, saved: Tensors) -> None:
        """Take the state from the snapshots of all parts."""


class Checkpoints(TrainerCallback):
    """A callback that saves one task's training at intervals. The folder must belong to that task alone."""

    def __init__(self, folder: Path, seconds: float, group: Group) -> None:
        self.earlier_seconds = 0.0  # of the training up to the checkpoint that it resumed
        self._folder = folder
        self._seconds = seconds
        self._group = group
        self._trainer: Any = None
        self._parts: list[Resumable] = []
        self._loss_sum = 0.0
        self._began_at = self._saved_at = 0.0

    @contextmanager
    def resuming(self, trainer: Any, parts: list[Resumable]) -> Iterator[str | None]:
        """Save the Trainer's state within the context. Yield its `resume_from_checkpoint`."""
        self._trainer = trainer
        self._parts = parts
        self._began_at = self._saved_at = time.monotonic()
        step, tensors, values = self._newest()
        self._loss_sum = values.get("loss_sum", 0.0)
        self.earlier_seconds = values.get("seconds", 0.0)
        loaders = {
            "_load_from_checkpoint": lambda *_: None,
            "_load_optimizer_and_scheduler": lambda _: self._restore(tensors, values),
            "_load_scaler": lambda _: None,
            "_load_rng_state": lambda _: self._restore_generators(tensors),
        }
        with with_callback(trainer, self):
            if not step:
                yield None
                return
            log.info("training goes on from a checkpoint", step=step)
            with TemporaryDirectory() as scratch, override_attributes(trainer, loaders):
                state = TrainerState(global_step=step, logging_steps=1, train_batch_size=trainer.args.train_batch_size)
                state.save_to_json(str(Path(scratch) / TRAINER_STATE_NAME))
                yield scratch

    @property
    def mean_loss(self) -> float:
        """The mean training loss of all steps, including those before a restart."""
        return float(self._loss_sum / self._trainer.state.global_step)

    def on_log(self, args: TrainingArguments, state: TrainerState, *_: Any, **named: Any) -> None:  # noqa: ARG002
        """Save a checkpoint if one is due. The Trainer logs after every step."""
        if "loss" not in named["logs"]:
            return
        self._loss_sum += named["logs"]["loss"]
        is_due = time.monotonic() - self._saved_at >= self._seconds
        if not self._trainer.control.should_training_stop and self._group.agree(int(is_due)):
            self._save(state.global_step)
            self._saved_at = time.monotonic()

    def _file(self, step: int | str, rank: int) -> Path:
        return self._folder / f"{step}-{rank}-of-{self._group.size}.safetensors"

    def _own_steps(self) -> list[int]:
        return [int(file.name.partition("-")[0]) for file in self._folder.glob(self._file("*", self._group.rank).name)]

    def _save(self, step: int) -> None:
        """Write a checkpoint, and delete the earlier one once every process has. A full disk does not end training."""
        has_failed = False
        try:
            write_durably(self._file(step, self._group.rank), self._content(), mode=0o600)
        except (OSError, RafloraError) as error:
            log.warning("the round's checkpoint was not saved", why=str(error))
            has_failed = True
        if not self._group.agree(int(has_failed)):
            for other in set(self._own_steps()) - {step}:
                self._file(other, self._group.rank).unlink()
            reach("checkpoint.saved")

    def _content(self) -> bytes:
        trainer = self._trainer
        device = trainer.args.device
        adamw = trainer.optimizer.state_dict()
        tensors = {f"parameter/{name}": each for name, each in trainer.model.named_parameters() if each.requires_grad}
        tensors |= {f"adamw/{n}/{key}": each for n, state in adamw["state"].items() for key, each in state.items()}
        tensors |= {name: each for part in self._parts for name, each in part.snapshot().items()}
        tensors["generator/cpu"] = torch.get_rng_state()
        if device.type != "cpu":
            tensors[f"generator/{device.type}"] = torch.get_device_module(device).get_rng_state(device)
        values = {
            "groups": adamw["param_groups"],
            "schedule": trainer.lr_scheduler.state_dict(),
            "scaler": trainer.accelerator.scaler and trainer.accelerator.scaler.state_dict(),
            "loss_sum": self._loss_sum,
            "seconds": self.earlier_seconds + time.monotonic() - self._began_at,
        }
        on_host = {name: each.detach().cpu().contiguous() for name, each in tensors.items()}
        return save(on_host, {"values": json.dumps(values)})

    def _newest(self) -> tuple[int, Tensors, Mapping[str, Any]]:
        """Return the latest step that all processes can read, with its tensors and other values. Step 0: none."""
        ranks = range(self._group.size)
        step = max((n for n in self._own_steps() if all(self._file(n, rank).exists() for rank in ranks)), default=0)
        tensors: Tensors = {}
        values = {}
        try:
            if step:
                with safe_open(self._file(step, self._group.rank), "pt") as file:
                    tensors = {name: file.get_tensor(name).clone() for name in file.keys()}  # noqa: SIM118 # no mapping
                    values = json.loads(file.metadata()["values"])
        except (OSError, SafetensorError, ValueError) as error:
            log.warning("the round's checkpoint is damaged, so the round starts again", why=str(error))
        return (0, {}, {}) if self._group.agree(int(not values)) else (step, tensors, values)

    def _restore(self, tensors: Tensors, values: Mapping[str, Any]) -> None:
        trainer = self._trainer
        for name, parameter in trainer.model.named_parameters():
            if parameter.requires_grad:
                parameter.detach().copy_(tensors[f"parameter/{name}"])
        states: dict[int, dict[str, torch.Tensor]] = {}
        for name in (name for name in tensors if name.startswith("adamw/")):
            _, number, key = name.split("/")
            states.setdefault(int(number), {})[key] = tensors[name]
        trainer.optimizer.load_state_dict({"state": states, "param_groups": values["groups"]})
        trainer.lr_scheduler.load_state_dict(dict(values["schedule"]))
        if values["scaler"] and trainer.accelerator.scaler:
            trainer.accelerator.scaler.load_state_dict(values["scaler"])
        for part in self._parts:
            part.restore(tensors)

    def _restore_generators(self, tensors: Tensors) -> None:
        device = self._trainer.args.device
        torch.set_rng_state(tensors["generator/cpu"])
        if device.type != "cpu" and f"generator/{device.type}" in tensors:
            torch.get_device_module(device).set_rng_state(tensors[f"generator/{device.type}"], device)
