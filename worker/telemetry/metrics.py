"""What this worker does, in numbers for the site's own Prometheus; no coordinator knows of them."""

from collections import Counter
from collections.abc import Callable
from time import monotonic

from raflora.common.telemetry.metrics import Reading, counter, gauge
from raflora.worker.messages import Task, TaskKind
from raflora.worker.trainer_protocol import ProgressMade


class Meter:
    """Notes what a task tells, and gives it to whoever looks. Each value is replaced as a whole."""

    def __init__(self, clock: Callable[[], float] = monotonic, *, tells_loss: bool = True) -> None:
        self._clock = clock
        self._tells_loss = tells_loss  # as far as the site's policy lets metrics go
        self._now: tuple[int, int] = (0, 0)  # round and rank
        self._made = ProgressMade("", 0, 0, 0.0)
        self._made_at = 0.0
        self._step_seconds = 0.0
        self._finished: Counter[str] = Counter()
        self._seconds = 0.0

    def at(self, task: Task, made: ProgressMade) -> None:
        """A step was made."""
        before, now = self._made, self._clock()
        steps = made.step - before.step
        if steps > 0 and (made.activity, task.round) == (before.activity, self._now[0]):
            self._step_seconds = (now - self._made_at) / steps
        self._now, self._made, self._made_at = (task.round, task.lora_rank), made, now

    def done(self, task: Task, training_seconds: float = 0.0) -> None:
        """A task was finished."""
        kind = "train" if task.kind is TaskKind.TRAIN else "evaluate"
        self._finished[kind] += 1
        self._seconds += training_seconds
        self._made = ProgressMade("", 0, 0, self._made.train_loss, self._made.gpu_memory_bytes)

    def read(self) -> list[Reading]:
        """As it stands."""
        made, (number, rank) = self._made, self._now
        kinds = ("train", "evaluate")
        return [
            gauge("raflora_worker_round", "Of the last task; 0: there was none yet.", number),
            gauge("raflora_worker_rank", "At which it works.", rank),
            gauge("raflora_worker_busy", "Whether it trains or evaluates now.", bool(made.activity)),
            gauge("raflora_worker_step", "Of the task in hand.", made.step),
            gauge("raflora_worker_steps", "That the task in hand has.", made.total_steps),
            gauge("raflora_worker_step_seconds", "What the last steps took, each.", self._step_seconds),
            gauge(
                "raflora_worker_gpu_memory_bytes", "What torch has reserved on the GPU; 0: none.", made.gpu_memory_bytes
            ),
            Reading(
                "raflora_worker_tasks",
                "Tasks that were finished since the start.",
                {(kind,): self._finished[kind] for kind in kinds},
                ("kind",),
                "counter",
            ),
            counter("raflora_worker_training_seconds", "Spent with training since the start.", self._seconds),
            *(
                [gauge("raflora_worker_train_loss", "Of the last step that was told.", made.train_loss)]
                * self._tells_loss
            ),
        ]
