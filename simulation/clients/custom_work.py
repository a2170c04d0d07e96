"""Local training of simulated clients by a custom training script: one process trains every client in turn.

The script is started as `raflora worker` starts a site's script and receives the same requests. Each training request
also lists the rows of the experiment's training data that the client holds. This module does not import torch.
"""

import asyncio
import atexit
import tempfile
from collections.abc import Coroutine, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from raflora.common.errors import ConfigError
from raflora.common.lora.adapter import Adapter, AdapterSpec, Factors
from raflora.common.lora.codec import Layout, WireDtype, decode, encode
from raflora.common.lora.core_matrix import core_spec, slice_and_core_spec
from raflora.common.lora.remainder import NO_REMAINDER, Remainder, quantize_adapter
from raflora.simulation.clients.local_work import (
    BaseChange,
    EvaluationSet,
    ExampleScores,
    LocalEvaluation,
    LocalTask,
    LocalUpdate,
)
from raflora.worker.agent.supervision.process import TaskFailed
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.config import ScriptConfig, WorkerConfig
from raflora.worker.trainer_protocol import Diverged, End, Evaluate, Load, ModelOrder, RemainderFile, Train

_DTYPE = WireDtype.FLOAT32  # values reach the script and come back without rounding
_TASK_SECONDS = 86_400.0


class CustomScriptWork:
    """A LocalWork that delegates to a custom training script."""

    def __init__(self, script: Sequence[str], order: ModelOrder) -> None:
        """Start the script and wait until it joins. Raises ConfigError, TrainerDied or TaskFailed."""
        self._files = tempfile.TemporaryDirectory(prefix="raflora-")
        self._runner = asyncio.Runner()
        settings = ScriptConfig(script=script[0], arguments=tuple(script[1:]))
        self._trainer = TrainerProcess(_TASK_SECONDS, script=settings)
        atexit.register(self.close)
        config = WorkerConfig.model_validate({"trainer": settings.model_dump()})
        loaded = self._run(self._trainer.load(Load(config.model_dump_json(), order, "simulation")))
        self.base_model_digest = loaded.base_model_digest
        self.spec = loaded.spec

    def close(self) -> None:
        """Let the script finish, then remove the temporary files."""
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
            slice_path=self._write("slice", encode(task.adapter, _DTYPE)),
            update_path=str(update),
            lora_rank=rank,
            scaling=task.scaling,
            wire_dtype=_DTYPE.value,
            plan=task.plan,
            remainder=self._remainder(task.remainder, rank),
            trains_core=not task.adapter.modules,
            extra_core_rank=task.extra_core_rank,
            examples=tuple(task.client.train.tolist()),
            drift_path=self._write("drift", encode(Adapter({}, task.drift), _DTYPE)) if task.drift else "",
        )
        done = self._run(self._trainer.train(order, lambda _: None))
        trained = decode(update.read_bytes(), Layout(self._update_spec(task), rank, _DTYPE), task.client.client_id)
        return LocalUpdate(trained, done.metrics.get("train_loss", 0.0), done.metrics, done.seconds)

    def evaluate(
        self, adapter: Adapter, examples: EvaluationSet, *, scaling: float, remainder: Remainder = NO_REMAINDER
    ) -> LocalEvaluation:
        """See LocalWork. Raises ConfigError if the script cannot provide the metrics that an experiment compares."""
        if examples.split != "test":
            raise ConfigError(
                "model.script: tuning needs validation splits, which only built-in tasks support; leave [tuning] out"
            )
        order = Evaluate(
            slice_path=self._write("slice", encode(adapter, _DTYPE)),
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
                f"model.script: its evaluation reports no {' and no '.join(missing)}, which the comparison needs"
            )
        return LocalEvaluation(found.metrics["accuracy"], found.metrics["eval_loss"], found.num_examples)

    def judge(self, *_: Any, **__: Any) -> ExampleScores:
        """Raise ConfigError, because a script reports metrics only for its whole test data."""
        raise ConfigError("model.script: only built-in tasks report per-example results; leave [home] out")

    def put_base(self, change: BaseChange) -> None:
        """Raise ConfigError if there is a change, because the script owns the base model."""
        if change:
            raise ConfigError("model.script: this method changes the base model, which only the script can access")

    def _run[Result](self, work: Coroutine[Any, Any, Result]) -> Result:
        try:
            return self._runner.run(work)
        except TaskFailed as error:
            if error.word == Diverged.reason:
                raise Diverged(str(error)) from None
            raise

    def _update_spec(self, task: LocalTask) -> AdapterSpec:
        """Return the spec of the tensors in this task's update."""
        if not task.adapter.modules:
            return core_spec(self.spec, task.adapter.rank)
        return slice_and_core_spec(self.spec, task.extra_core_rank) if task.extra_core_rank else self.spec

    def _write(self, name: str, content: bytes) -> str:
        path = Path(self._files.name, name)
        path.write_bytes(content)
        return str(path)

    def _remainder(self, remainder: Remainder, rank: int) -> RemainderFile | None:
        """Write the remainder file that a real client would download; return None if there is no remainder."""
        if not remainder:
            return None
        modules = {}
        for name, above in remainder.items():
            lora_A = np.vstack([np.zeros((rank, above.lora_A.shape[1]), np.float32), above.lora_A])
            lora_B = np.hstack([np.zeros((above.lora_B.shape[0], rank), np.float32), above.lora_B])
            modules[name] = Factors(lora_A, lora_B)
        tensors = {tensor.name: np.zeros(tensor.shape, np.float32) for tensor in self.spec.tensors}
        whole = Adapter(modules, tensors)
        content = b"".join(quantize_adapter(whole, "fine").remainder(rank))
        return RemainderFile(self._write("remainder", content), whole.rank)
