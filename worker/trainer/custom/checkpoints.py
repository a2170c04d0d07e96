"""The checkpoints of a user's Trainer, from which a restarted script goes on as if it had not been interrupted.

The Trainer's own checkpoints are pickles. It only skips the batches that are done, and this module restores the rest.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer import TRAINER_STATE_NAME

from raflora.worker.trainer.attributes import override_attributes, with_callback
from raflora.worker.trainer.checkpoint_files import Checkpoint, CheckpointFiles, Resumable
from raflora.worker.trainer.checkpoints import TrainingState, generator_states, restore_generators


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
            "_load_rng_state": lambda _: restore_generators(saved.tensors, trainer.args.device),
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
        scaler = self._trainer.accelerator.scaler
        tensors = {name: each for part in self._parts for name, each in part.snapshot().items()}
        tensors |= generator_states(self._trainer.args.device)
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
