"""Worker metrics for the site's own Prometheus. They are never sent to the coordinator."""

from collections import Counter
from collections.abc import Callable
from time import monotonic

from raflora.common.telemetry.metrics import Reading, counter, gauge
from raflora.worker.agent.messages import Task
from raflora.worker.trainer_protocol import ProgressMade


class WorkerMetrics:
    """A collector of task progress for Prometheus scrapes. Each value is replaced atomically."""

    def __init__(self, clock: Callable[[], float] = monotonic, *, tells_loss: bool = True) -> None:
        self._clock = clock
        self._reports_loss = tells_loss  # false if the site policy withholds metrics
        self._now: tuple[int, int] = (0, 0)  # round and rank
        self._made = ProgressMade("", 0, 0, 0.0)
        self._made_at = 0.0
        self._step_seconds = 0.0
        self._finished: Counter[str] = Counter()
        self._seconds = 0.0

    def at(self, task: Task, made: ProgressMade) -> None:
        """Record a progress report."""
        before = self._made
        now = self._clock()
        steps = made.step - before.step
        if steps > 0 and (made.activity, task.round) == (before.activity, self._now[0]):
            self._step_seconds = (now - self._made_at) / steps
        self._now = (task.round, task.lora_rank)
        self._made = made
        self._made_at = now

    def done(self, task: Task, training_seconds: float = 0.0) -> None:
        """Record a finished task."""
        self._finished[task.kind.value] += 1
        self._seconds += training_seconds
        self._made = ProgressMade("", 0, 0, self._made.train_loss, self._made.gpu_memory_bytes)

    def read(self) -> list[Reading]:
        """Return the current metrics."""
        made = self._made
        (number, rank) = self._now
        kinds = ("train", "evaluate")
        return [
            gauge("raflora_worker_round", "Round of the latest task; 0 before the first task.", number),
            gauge("raflora_worker_rank", "LoRA rank of the latest task.", rank),
            gauge("raflora_worker_busy", "Whether the worker is training or evaluating.", bool(made.activity)),
            gauge("raflora_worker_step", "Current step of the running task.", made.step),
            gauge("raflora_worker_steps", "Total number of steps in the running task.", made.total_steps),
            gauge("raflora_worker_step_seconds", "Seconds per step, over the latest steps.", self._step_seconds),
            gauge("raflora_worker_gpu_memory_bytes", "GPU memory reserved by torch; 0 if none.", made.gpu_memory_bytes),
            Reading(
                "raflora_worker_tasks",
                "Tasks finished since the worker started.",
                {(kind,): self._finished[kind] for kind in kinds},
                ("kind",),
                "counter",
            ),
            counter("raflora_worker_training_seconds", "Seconds spent training since startup.", self._seconds),
            *(
                [gauge("raflora_worker_train_loss", "Training loss of the last reported step.", made.train_loss)]
                * (self._reports_loss and made.train_loss != 0)  # 0: no step has been reported
            ),
        ]
