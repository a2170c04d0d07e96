"""The checkpoints of a training, from which a restarted trainer goes on as if it had not been interrupted."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from raflora.worker.trainer.checkpoint_files import Checkpoint, CheckpointFiles, Resumable, Tensors
from raflora.worker.trainer.model.adapter import AdaptedModel


@dataclass(frozen=True)
class TrainingState:
    """The state of DP-SGD's training, or of a user's Trainer."""

    model: torch.nn.Module
    optimizer: Any
    schedule: Any

    def checkpoint(self, step: int, tensors: Tensors, values: Mapping[str, Any]) -> Checkpoint:
        """Return a checkpoint of this state, with these further tensors and values."""
        optimizer = self.optimizer.state_dict()
        state = {f"optimizer/{n}/{key}": each for n, own in optimizer["state"].items() for key, each in own.items()}
        parameters = _stored_parameters(self.model)
        moments = {name: each for name, each in state.items() if torch.is_tensor(each)}
        others = {name: each for name, each in state.items() if name not in moments}
        others |= {"groups": optimizer["param_groups"], "schedule": self.schedule.state_dict()}
        return Checkpoint(step, {**parameters, **moments, **tensors}, {**others, **values})

    def restore(self, saved: Checkpoint) -> None:
        """Take the state from a checkpoint."""
        for name, parameter in _stored_parameters(self.model).items():
            parameter.detach().copy_(saved.tensors[name])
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


class LoopCheckpoints:
    """The state of loop.py. Without files, it starts from step 0 and saves nothing."""

    def __init__(
        self,
        files: CheckpointFiles | None,
        model: AdaptedModel,
        optimizers: Sequence[torch.optim.Optimizer | None],
        parts: Sequence[Resumable],
    ) -> None:
        """Load the latest checkpoint. An optimizer's `state` must hold nothing but tensors."""
        self._files = files
        self._model = model
        self._optimizers = [each for each in optimizers if each is not None]
        self._parts = parts
        self.saved = files.load() if files else Checkpoint()
        self.earlier_seconds = files.earlier_seconds if files else 0.0

    def restore(self) -> float:
        """Take the state from the checkpoint, and return the sum of its steps' losses."""
        saved = self.saved
        if not saved.step:
            return 0.0
        parameters = _stored_parameters(self._model.live)
        for name, parameter in parameters.items():
            parameter.detach().copy_(saved.tensors[name])
        # A Trainer that had a group for weight decay has numbered its matrices first.
        has_matrices_first = bool(saved.values.get("groups", [{}])[0].get("params"))
        numbered = sorted(parameters.values(), key=lambda each: has_matrices_first and each.ndim <= 1)
        states = {each: one.state for one in self._optimizers for group in one.param_groups for each in group["params"]}
        for name in (name for name in saved.tensors if name.startswith("optimizer/")):
            _, number, key = name.split("/", 2)
            parameter = numbered[int(number)]
            states[parameter][parameter][key] = saved.tensors[name].to(parameter.device, copy=True)
        for part in self._parts:
            part.restore(saved.tensors)
        restore_generators(saved.tensors, self._model.device)
        return float(saved.values["loss_sum"])

    def save_if_due(self, step: int, loss_sum: float) -> None:
        """Save the state after so many steps, if the last checkpoint is old enough."""
        if self._files is None or not self._files.is_due():
            return
        parameters = _stored_parameters(self._model.live)
        tensors = parameters | generator_states(self._model.device)
        for number, parameter in enumerate(parameters.values()):
            for optimizer in self._optimizers:
                tensors |= {
                    f"optimizer/{number}/{key}": each for key, each in optimizer.state.get(parameter, {}).items()
                }
        for part in self._parts:
            tensors |= part.snapshot()
        self._files.save(Checkpoint(step, tensors, {"loss_sum": loss_sum}))


def generator_states(device: torch.device) -> dict[str, torch.Tensor]:
    """Return the states of the random generators from which dropout draws."""
    states = {"generator/cpu": torch.get_rng_state()}
    if device.type != "cpu":
        states[f"generator/{device.type}"] = torch.get_device_module(device).get_rng_state(device)
    return states


def restore_generators(tensors: Tensors, device: torch.device) -> None:
    """Take the `generator_states` from a checkpoint's tensors."""
    torch.set_rng_state(tensors["generator/cpu"])
    if device.type != "cpu" and f"generator/{device.type}" in tensors:
        torch.get_device_module(device).set_rng_state(tensors[f"generator/{device.type}"], device)


def _stored_parameters(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    return {f"parameter/{name}": each for name, each in model.named_parameters() if each.requires_grad}
