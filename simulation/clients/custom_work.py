"""A researcher's own training script as the local work of a simulation: one process that plays every client in turn.

It is started as `raflora worker` starts a site's script, and gets the same orders; besides, each says which rows of the
experiment's training data the client holds. Nothing here imports torch.
"""

import asyncio
import atexit
import tempfile
from collections.abc import Coroutine, Sequence
from pathlib import Path
from typing import Any, TypeVar

import numpy as np

from raflora.common.errors import ConfigError
from raflora.common.lora.adapter import Adapter, AdapterSpec, Factors, ModuleShape, TensorShape
from raflora.common.lora.codec import Layout, WireDtype, decode, encode
from raflora.common.lora.core_matrix import core_spec, taught_spec
from raflora.common.lora.remainder import NO_REMAINDER, Remainder, coarsened
from raflora.simulation.clients.local_work import (
    BaseChange,
    EvaluationSet,
    Judged,
    LocalEvaluation,
    LocalTask,
    LocalUpdate,
    WorkDiverged,
)
from raflora.worker.config import ScriptConfig, WorkerConfig
from raflora.worker.supervision.process import TaskFailed
from raflora.worker.supervision.supervisor import TrainerProcess
from raflora.worker.trainer_protocol import End, Evaluate, Load, ModelOrder, RemainderFile, Train

_DTYPE = WireDtype.FLOAT32  # numbers go to the script and back as they are
_TASK_SECONDS = 86_400.0

Result = TypeVar("Result")


class OwnWork:
    """See LocalWork."""

    def __init__(self, script: Sequence[str], order: ModelOrder) -> None:
        """Starts the script and waits until it joins. Raises ConfigError, TrainerDied or TaskFailed."""
        self._files = tempfile.TemporaryDirectory(prefix="raflora-")
        self._runner = asyncio.Runner()
        settings = ScriptConfig(script=script[0], arguments=tuple(script[1:]))
        self._trainer = TrainerProcess(_TASK_SECONDS, script=settings)
        atexit.register(self.close)
        config = WorkerConfig.model_validate({"trainer": settings.model_dump()})
        loaded = self._run(self._trainer.load(Load(config.model_dump_json(), order, "simulation")))
        self.base_model_digest = loaded.base_model_digest
        self.spec = AdapterSpec(
            tuple(ModuleShape(*module) for module in loaded.modules),
            tuple(TensorShape(*tensor) for tensor in loaded.tensors),
        )

    def close(self) -> None:
        """Lets the script end."""
        atexit.unregister(self.close)
        self._run(self._trainer.conclude(End()))
        self._run(self._trainer.stop())
        self._runner.close()
        self._files.cleanup()

    def train(self, task: LocalTask) -> LocalUpdate:
        """See LocalWork."""
        update = Path(self._files.name, "update")
        rank = task.adapter.rank
        order = Train(
            slice_path=self._written("slice", encode(task.adapter, _DTYPE)),
            update_path=str(update),
            lora_rank=rank,
            scaling=task.scaling,
            wire_dtype=_DTYPE.value,
            plan=task.plan,
            remainder=self._remainder(task.remainder, rank),
            trains_core=not task.adapter.modules,
            core_beside=task.core_beside,
            examples=tuple(task.client.train.tolist()),
        )
        done = self._run(self._trainer.train(order, lambda _: None))
        trained = decode(update.read_bytes(), Layout(self._sent_of(task), rank, _DTYPE), task.client.client_id)
        return LocalUpdate(trained, done.metrics.get("train_loss", 0.0), done.metrics, done.seconds)

    def evaluate(
        self, adapter: Adapter, examples: EvaluationSet, *, scaling: float, remainder: Remainder = NO_REMAINDER
    ) -> LocalEvaluation:
        """See LocalWork. Raises ConfigError if the script cannot tell what an experiment compares."""
        if examples.split != "test":
            raise ConfigError(
                "model.script: rates are tuned on parts that only built-in tasks know; leave [tuning] out"
            )
        order = Evaluate(
            slice_path=self._written("slice", encode(adapter, _DTYPE)),
            lora_rank=adapter.rank,
            scaling=scaling,
            wire_dtype=_DTYPE.value,
            remainder=self._remainder(remainder, adapter.rank),
            trains_core=not adapter.modules,
        )
        found = self._run(self._trainer.evaluate(order, lambda _: None))
        missing = sorted({"accuracy", "eval_loss"} - found.metrics.keys())
        if missing:
            raise ConfigError(
                f"model.script: its evaluation measures no {' and no '.join(missing)}, which are compared"
            )
        return LocalEvaluation(found.metrics["accuracy"], found.metrics["eval_loss"], found.num_examples)

    def judge(self, *_: Any, **__: Any) -> Judged:
        """See LocalWork. Raises ConfigError: a script tells of its test data as a whole."""
        raise ConfigError("model.script: only built-in tasks tell record by record what is right; leave [home] out")

    def put_base(self, change: BaseChange) -> None:
        """See LocalWork."""
        if change:
            raise ConfigError("model.script: this method changes the base model, which the script has for itself")

    def _run(self, work: Coroutine[Any, Any, Result]) -> Result:
        try:
            return self._runner.run(work)
        except TaskFailed as error:
            if error.word == WorkDiverged.reason:
                raise WorkDiverged(str(error)) from None
            raise

    def _sent_of(self, task: LocalTask) -> AdapterSpec:
        """What the update of this task has inside."""
        if not task.adapter.modules:
            return core_spec(self.spec, task.adapter.rank)
        return taught_spec(self.spec, task.core_beside) if task.core_beside else self.spec

    def _written(self, name: str, content: bytes) -> str:
        path = Path(self._files.name, name)
        path.write_bytes(content)
        return str(path)

    def _remainder(self, remainder: Remainder, rank: int) -> RemainderFile | None:
        """The same file that a client would be sent."""
        if not remainder:
            return None
        modules = {}
        for name, above in remainder.items():
            lora_A = np.vstack([np.zeros((rank, above.lora_A.shape[1]), np.float32), above.lora_A])
            lora_B = np.hstack([np.zeros((above.lora_B.shape[0], rank), np.float32), above.lora_B])
            modules[name] = Factors(lora_A, lora_B)
        tensors = {tensor.name: np.zeros(tensor.shape, np.float32) for tensor in self.spec.tensors}
        whole = Adapter(modules, tensors)
        content = b"".join(coarsened(whole).remainder(rank))
        return RemainderFile(self._written("remainder", content), whole.rank)
