"""Experiment tracking with the site's own TensorBoard, MLflow or Weights & Biases, independent of the coordinator.

The worker logs each step's training loss; each task's metrics, duration, number of examples, round and rank; and, as
run parameters, the run name, model name, rank and quantization. If the site policy withholds metrics, only trackers
that write to this machine are allowed.
"""

from collections.abc import Mapping
from pathlib import Path

import structlog

from raflora.common.errors import ConfigError
from raflora.common.telemetry.trackers import Run, Trackers, check_installed, destinations, leaves_this_machine
from raflora.worker.adapter_files.peft_format import public_name
from raflora.worker.agent.messages import Progress, Task, TaskKind
from raflora.worker.config import WorkerConfig

log = structlog.get_logger()


def trackers_of(config: WorkerConfig, client_id: str) -> Trackers:
    """Create the configured trackers and log what they receive. Raises ConfigError if the site policy forbids them."""
    tracking = config.tracking
    if leaves_this_machine(tracking) and not config.policy.may_send_metrics:
        raise ConfigError(
            "tracking: policy.may_send_metrics is false, so no losses leave this site; "
            "use tracking.tensorboard, which writes to a local folder, or remove [tracking]"
        )
    check_installed(tracking)
    settings = run_parameters(config)
    name = tracking.run_name or client_id
    if tracking.is_used:
        what = "train/loss of each step; metrics, seconds, examples, round and rank of each task"
        log.info("tracking", to=destinations(tracking), what=what, run=name, beside=settings)
    return Trackers.of(tracking, Run("raflora", name, config.state_dir, settings))


def run_parameters(config: WorkerConfig) -> dict[str, str]:
    """Return the run parameters. A local model path is reduced to its folder name, to keep the location private."""
    path = config.model.path
    name = Path(path).name if Path(path).expanduser().is_dir() else public_name(path)
    return {"model": name, "rank": str(config.rank), "quantization": config.model.quantization}


class CurveLogger:
    """A logger of training curves on one axis: this worker's optimizer steps, counted across all rounds."""

    def __init__(self, trackers: Trackers) -> None:
        self._trackers = trackers
        self._before = 0  # steps of the rounds before this one
        self._noted = 0
        self._task: tuple[int, int] = (0, 0)

    def at(self, task: Task, progress: Progress) -> None:
        """Log one step of a training task."""
        if task.kind is not TaskKind.TRAIN or not progress.total_steps:
            return
        if (task.round, task.attempt) != self._task:
            self._task = (task.round, task.attempt)
            self._before = max(self._noted, (task.round - 1) * progress.total_steps)
        self._noted = max(self._noted, self._before + progress.step)
        self._trackers.note(self._noted, {"train/loss": progress.train_loss})

    def done(self, task: Task, metrics: Mapping[str, float], more: Mapping[str, float]) -> None:
        """Log the metrics of a finished task."""
        kind = "train" if task.kind is TaskKind.TRAIN else "evaluate"
        values = {**metrics, **more, "round": float(task.round), "rank": float(task.lora_rank)}
        self._trackers.note(self._noted, {f"{kind}/{name}": value for name, value in values.items()})
