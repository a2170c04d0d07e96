"""The checkpoints of a training, from which a restarted trainer goes on as if it had not been interrupted.

The Trainer's own checkpoints are pickles. It only skips the batches that are done, and this module restores the rest.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Protocol

import torch
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer import TRAINER_STATE_NAME

from raflora.worker.trainer.attributes import override_attributes, with_callback
from raflora.worker.trainer.checkpoint_files import Checkpoint, CheckpointFiles, Tensors


class Resumable(Protocol):
    """A part of the training step whose state lasts for a round."""

    def snapshot(self) -> Tensors:
        """Return the state, under names that no other part uses."""

    def restore(self, saved: Tensors) -> None:
        """Take the state from the snapshots of all parts."""


@dataclass(frozen=True)
class TrainingState:
    """What every training has, with a Trainer or without."""

    model: torch.nn.Module
    optimizer: Any
    schedule: Any

    def checkpoint(self, step: int, tensors: Tensors, values: Mapping[str, Any]) -> Checkpoint:
        """Return a checkpoint of this state, with these further tensors and values."""
        optimizer = self.optimizer.state_dict()
        state = {f"optimizer/{n}/{key}": each for n, own in optimizer["state"].items() for key, each in own.items()}
        parameters = {f"parameter/{name}": each for name, each in self.model.named_parameters() if each.requires_grad}
        moments = {name: each for name, each in state.items() if torch.is_tensor(each)}
        others = {name: each for name, each in state.items() if name not in moments}
        others |= {"groups": optimizer["param_groups"], "schedule": self.schedule.state_dict()}
        return Checkpoint(step, {**parameters, **moments, **tensors}, {**others, **values})

    def restore(self, saved: Checkpoint) -> None:
        """Take the state from a checkpoint."""
        for name, parameter in self.model.named_parameters():
            if parameter.requires_grad:
                parameter.detach().copy_(saved.tensors[f"parameter/{name}"])
        states: dict[int, dict[str, Any]] = {}
        devices = [parameter.device for group in self.optimizer.param_groups for parameter in group["params"]]
        for name in (*saved.tensors, *saved.values):
            if name.startswith("optimizer/"):
                _, number, key = name.split("/", 2)
                value = saved.values[name] if name in saved.values else saved.tensors[name]
                is_moment = torch.is_tensor(value) and value.ndim > 0  # together they would fill the host's memory
                states.setdefault(int(number), {})[key] = value.to(devices[int(number)]) if is_moment else value
        self.optimizer.load_state_dict({"state": states, "param_groups": saved.values["groups"]})
        self.schedule.load_state_dict(dict(saved.values["schedule"]))


class Checkpoints(TrainerCallback):
    """A callback that saves a Trainer's state at intervals."""

    def __init__(self, files: CheckpointFiles) -> None:
        self._files = files
        self._trainer: Any = None
        self._parts: list[Resumable] = []
        self._loss_sum = 0.0
        self._summed_steps = 0
        self._is_resumed = False
        self._is_due = False

    @contextmanager
    def resuming(self, trainer: Any, parts: list[Resumable]) -> Iterator[str | None]:
        """Save the Trainer's state within the context. Yield its `resume_from_checkpoint`."""
        self._trainer = trainer
        self._parts = parts
        saved = self._files.load()
        self._loss_sum = saved.values.get("loss_sum", 0.0)
        self._summed_steps = saved.step
        self._is_resumed = bool(saved.step)
        loaders = {
            "_load_from_checkpoint": lambda *_: None,
            "_load_optimizer_and_scheduler": lambda _: self._restore(saved),
            "_load_scaler": lambda _: None,
            "_load_rng_state": lambda _: self._restore_generators(saved.tensors),
        }
        with with_callback(trainer, self):
            if not saved.step:
                yield None
                return
            with TemporaryDirectory() as scratch, override_attributes(trainer, loaders):
                state = TrainerState(global_step=saved.step, train_batch_size=trainer.args.train_batch_size)
                state.logging_steps = saved.values["logging_steps"]
                state.save_to_json(str(Path(scratch) / TRAINER_STATE_NAME))
                yield scratch

    @property
    def mean_loss(self) -> float:
        """The mean loss of a resumed training, including the steps before the restart."""
        return float(self._loss_sum / self._summed_steps)

    @property
    def earlier_seconds(self) -> float:
        """The time of the training up to the checkpoint that it resumed."""
        return self._files.earlier_seconds

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:  # noqa: ARG002
        """Have the Trainer log its loss where that is needed. A user's Trainer does not log every step."""
        self._is_due = not control.should_training_stop and self._files.is_due()
        control.should_log |= self._is_due or (self._is_resumed and control.should_training_stop)

    def on_log(self, args: TrainingArguments, state: TrainerState, *_: Any, **named: Any) -> None:  # noqa: ARG002
        """Add up the loss, and save a checkpoint if one is due."""
        if "loss" not in named["logs"]:
            return
        self._loss_sum += float(named["logs"]["loss"]) * (state.global_step - self._summed_steps)
        self._summed_steps = state.global_step
        if self._is_due:
            self._is_due = False
            self._files.save(self._checkpoint(state))

    @property
    def _training(self) -> TrainingState:
        return TrainingState(self._trainer.model, self._trainer.optimizer, self._trainer.lr_scheduler)

    def _checkpoint(self, state: TrainerState) -> Checkpoint:
        device = self._trainer.args.device
        scaler = self._trainer.accelerator.scaler
        tensors = {name: each for part in self._parts for name, each in part.snapshot().items()}
        tensors["generator/cpu"] = torch.get_rng_state()
        if device.type != "cpu":
            tensors[f"generator/{device.type}"] = torch.get_device_module(device).get_rng_state(device)
        values = {
            "scaler": scaler and scaler.state_dict(),
            "loss_sum": self._loss_sum,
            "logging_steps": state.logging_steps,
        }
        return self._training.checkpoint(state.global_step, tensors, values)

    def _restore(self, saved: Checkpoint) -> None:
        self._training.restore(saved)
        scaler = self._trainer.accelerator.scaler
        if saved.values["scaler"] and scaler:
            scaler.load_state_dict(saved.values["scaler"])
        for part in self._parts:
            part.restore(saved.tensors)

    def _restore_generators(self, tensors: Tensors) -> None:
        device = self._trainer.args.device
        torch.set_rng_state(tensors["generator/cpu"])
        if device.type != "cpu" and f"generator/{device.type}" in tensors:
            torch.get_device_module(device).set_rng_state(tensors[f"generator/{device.type}"], device)
