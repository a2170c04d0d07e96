"""Local training without torch: softmax regression on random points, with a frozen matrix plus LoRA.

The model is small but real: losses fall, high learning rates diverge, and the same task gives the same bytes. As a
program, this module executes a run and blocks at a given training call, so that a test can kill it there.
"""

import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from raflora.common.lora.adapter import Adapter, AdapterSpec, Factors, ModuleShape, TensorShape, shrunk_rank
from raflora.common.lora.remainder import NO_REMAINDER, Remainder
from raflora.coordinator.config import BaseModelConfig
from raflora.coordinator.federation.events import Event
from raflora.coordinator.stores.event_codec import event_of
from raflora.coordinator.stores.journal import SqlJournal
from raflora.simulation.clients.local_work import (
    BaseChange,
    EvaluationSet,
    ExampleScores,
    LocalEvaluation,
    LocalTask,
    LocalUpdate,
)
from raflora.simulation.data.contents import InputDigests
from raflora.simulation.data.partition import Indices
from raflora.simulation.engine.run import RunProgress, RunResources, execute_run
from raflora.simulation.experiment import ExperimentConfig
from raflora.simulation.results import RunKey
from raflora.simulation.schedule import RunPlan
from raflora.worker.trainer_protocol import Diverged

CLASSES = 8
FEATURES = 10
SPEC = AdapterSpec((ModuleShape("dense", CLASSES, FEATURES),), (TensorShape("bias", (CLASSES,)),))
DIGEST = "5eed" * 16
CONTENTS = InputDigests(train_examples="7ea1" * 16, test_examples="7e57" * 16, base_model=DIGEST)


class NumpyWork:
    """See raflora.simulation.clients.local_work.LocalWork."""

    spec = SPEC
    base_model_digest = DIGEST

    def __init__(self, num_train: int = 400, num_test: int = 200) -> None:
        generator = np.random.default_rng(7)
        truth = generator.standard_normal((CLASSES, FEATURES))
        self._original = truth + generator.standard_normal(truth.shape)
        self.weight = self._original.copy()
        self._points = generator.standard_normal((num_train + num_test, FEATURES))
        self._labels = np.argmax(self._points @ truth.T, axis=1)
        self._num_train = num_train
        self.trained: list[tuple[str, int]] = []  # client id, rank: in the order of training

    @property
    def train_labels(self) -> list[int]:
        return [int(label) for label in self._labels[: self._num_train]]

    def train(self, task: LocalTask) -> LocalUpdate:
        self.trained.append((task.client.client_id, task.adapter.rank))
        factors = task.adapter.modules["dense"]
        lora_A = factors.lora_A.astype(float)
        lora_B = factors.lora_B.astype(float)
        bias = task.adapter.tensors["bias"].astype(float)
        rest = product_of(task.remainder)
        steps = max(1, task.plan.local_steps)
        loss = 0.0
        for step in range(steps):
            rate = task.plan.learning_rate * (1 - step / steps if task.decays else 1)
            with np.errstate(all="ignore"):
                loss, slope, slope_bias = self._slope(task.client.train, lora_B @ lora_A * task.scaling + rest, bias)
                step_A = lora_B.T @ slope * task.scaling
                step_B = slope @ lora_A.T * task.scaling
                if not task.plan.freezes_lora_A:
                    lora_A -= rate * step_A
                lora_B -= rate * step_B
                bias -= rate * slope_bias
                _prune(task, lora_A, lora_B)
            if not np.isfinite(loss) or not np.isfinite(lora_B).all():
                raise Diverged(f"the loss is {loss}")
        adapter = Adapter({"dense": Factors(as_single(lora_A), as_single(lora_B))}, {"bias": as_single(bias)})
        return LocalUpdate(adapter, loss)

    def evaluate(
        self, adapter: Adapter, examples: EvaluationSet, *, scaling: float, remainder: Remainder = NO_REMAINDER
    ) -> LocalEvaluation:
        factors = adapter.modules["dense"]
        indices = np.arange(self._num_train, len(self._labels)) if examples.indices is None else examples.indices
        change = factors.lora_B.astype(float) @ factors.lora_A.astype(float) * scaling + product_of(remainder)
        logits = self._logits(indices, change, adapter.tensors["bias"].astype(float))
        loss = -np.log(_softmax(logits)[np.arange(len(indices)), self._labels[indices]]).mean()
        accuracy = np.mean(np.argmax(logits, axis=1) == self._labels[indices])
        return LocalEvaluation(float(accuracy), float(loss), len(indices))

    def judge(
        self, adapter: Adapter, examples: Indices, *, scaling: float, remainder: Remainder = NO_REMAINDER
    ) -> ExampleScores:
        factors = adapter.modules["dense"]
        change = factors.lora_B.astype(float) @ factors.lora_A.astype(float) * scaling + product_of(remainder)
        logits = self._logits(examples, change, adapter.tensors["bias"].astype(float))
        is_right = np.argmax(logits, axis=1) == self._labels[examples]
        return ExampleScores(is_right.astype(float), len(np.unique(self._labels[examples])))

    def put_base(self, change: BaseChange) -> None:
        self.weight = self._original + change.get("dense", 0.0)

    def _logits(self, indices: Any, change: Any, bias: Any) -> NDArray[np.float64]:
        logits: NDArray[np.float64] = self._points[indices] @ (self.weight + change).T + bias
        return logits

    def _slope(self, indices: Any, change: Any, bias: Any) -> tuple[float, Any, Any]:
        wrong = _softmax(self._logits(indices, change, bias))
        rows = np.arange(len(indices))
        loss = -np.log(wrong[rows, self._labels[indices]]).mean()
        wrong[rows, self._labels[indices]] -= 1.0
        return float(loss), wrong.T @ self._points[indices] / len(indices), wrong.mean(axis=0)


def product_of(remainder: Remainder) -> Any:
    """What the frozen directions add to the matrix."""
    return sum(factors.lora_B.astype(float) @ factors.lora_A.astype(float) for factors in remainder.values())


def as_single(array: NDArray[np.float64]) -> NDArray[np.float32]:
    return array.astype(np.float32)


def _prune(task: LocalTask, lora_A: NDArray[np.float64], lora_B: NDArray[np.float64]) -> None:
    """One step down HetLoRA's penalty on the high directions."""
    kept = shrunk_rank(lora_B.shape[1], task.method.prune_share)
    tail_A = float(np.linalg.norm(lora_A[kept:]))
    tail_B = float(np.linalg.norm(lora_B[:, kept:]))
    if task.method.prune_penalty > 0.0 and tail_A > 0.0 and tail_B > 0.0:
        step = task.plan.learning_rate * task.method.prune_penalty
        lora_A[kept:] *= max(0.0, 1.0 - step * tail_B / tail_A)
        lora_B[:, kept:] *= max(0.0, 1.0 - step * tail_A / tail_B)


def _softmax(logits: NDArray[np.float64]) -> NDArray[np.float64]:
    raised = np.exp(logits - logits.max(axis=1, keepdims=True))
    return np.asarray(raised / raised.sum(axis=1, keepdims=True))


def material_on(work: NumpyWork, groups: Sequence[str] | None = None) -> RunResources:
    model = BaseModelConfig(base_model="points", task="sequence-classification", labels=tuple("abcdefgh"))
    return RunResources(model, ("dense",), (), work.train_labels, groups, CONTENTS, lambda _: work)


def run_plan(
    *, method: Mapping[str, Any] = {"method": "raflora"}, stage: str = "same", seed: int = 3, **changes: Any
) -> RunPlan:
    """A run of 12 clients; `clients__per_round=6` changes one setting of the experiment."""
    settings: dict[str, Any] = {
        "name": "points",
        "model": {"path": "points", "task": "sequence-classification"},
        "data": {"train": "points.jsonl", "test": "points.jsonl", "labels": list("abcdefgh"), "validation": 0.2},
        "clients": {"count": 12, "ranks": [2, 4, 8], "per_round": 6, "min_examples": 4},
        "rounds": {"num_rounds": 4, "evaluate_every": 2},
        "training": {"learning_rate": 0.5, "local_steps": 3},
        "arms": [{"name": "arm", **method}],
    }
    for name, value in changes.items():
        section, _, key = name.partition("__")
        settings.setdefault(section, {})[key] = value
    experiment = ExperimentConfig.model_validate(settings)
    training = experiment.training
    return RunPlan(RunKey(stage, "arm", training.learning_rate, training.decay, seed), experiment.arms[0], experiment)


def journal_of(folder: Path) -> list[Event]:
    """Return the events of the run in this folder."""
    journal = SqlJournal(f"sqlite:///{folder / 'journal.sqlite'}")
    try:
        return [event_of(entry) for entry in journal.read("points")]
    finally:
        journal.close()


class Sleeper(NumpyWork):
    """Sleeps in the middle of a round, so that it can be killed there."""

    def __init__(self, at_training: int) -> None:
        super().__init__()
        self._at_training = at_training

    def train(self, task: LocalTask) -> LocalUpdate:
        if len(self.trained) == self._at_training:
            print("asleep", flush=True)
            time.sleep(600)
        return super().train(task)


def main(folder: str, method: str, at_training: str) -> None:
    plan = run_plan(method={"method": method})
    execute_run(plan, material_on(Sleeper(int(at_training))), Path(folder), told)


def told(progress: RunProgress) -> None:
    print(replace(progress, accuracy=0.0), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
