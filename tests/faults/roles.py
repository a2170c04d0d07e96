"""The harness's processes: `raflora coordinator` and `raflora worker`, sped up and with a recording client.

The commands are the product's own, with three substitutions. A thread that generates seeded factors replaces the
trainer process, because torch would add seconds to each restart. Pauses are shorter. Chunks and snapshot intervals are
smaller, so that small files pass through many failpoints. The worker's client records every answer, and sometimes
submits under the stale lease of a killed worker.
"""

import asyncio
import json
import os
import sys
from base64 import b64encode
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from io import BufferedIOBase
from pathlib import Path
from types import MappingProxyType
from typing import Any

import numpy as np
from faults import planted
from faults.notes import Note, Notebook

import raflora.cli.admin.access
import raflora.cli.admin.backup
import raflora.cli.admin.site
import raflora.cli.run.coordinator
import raflora.cli.run.worker
import raflora.cli.setup.init
import raflora.common.transport.channel
import raflora.common.transport.transfer
import raflora.coordinator.engine
import raflora.coordinator.failover.leadership
import raflora.coordinator.stores.database
import raflora.coordinator.stores.leader_lock
import raflora.worker.agent.run
import raflora.worker.agent.transport.client
import raflora.worker.agent.transport.retry
from raflora.cli.main import main
from raflora.common.errors import CorruptTransfer
from raflora.common.lora.adapter import Adapter, AdapterSpec, Factors, ModuleShape, TensorShape
from raflora.common.lora.codec import Layout, WireDtype, decode, digest_of, encode
from raflora.common.lora.core_matrix import with_zero_cores
from raflora.common.reports.counting import count_predictions, softmax
from raflora.common.reports.counts import CountLimits, encode_counts
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.common.settings import FAILPOINTS_VARIABLE
from raflora.common.system.failpoints import arm_as_planned, reach
from raflora.coordinator.server import run_coordinator
from raflora.coordinator.service import CoordinatorService
from raflora.worker.agent.messages import (
    Blob,
    Evaluation,
    HandshakeResult,
    MaskedTask,
    Outcome,
    PollResult,
    Task,
    TaskKind,
    Update,
)
from raflora.worker.agent.supervision.supervisor import OnProgress, TrainerProcess
from raflora.worker.agent.transport.client import CoordinatorClient
from raflora.worker.trainer.model.task_files import read_remainder
from raflora.worker.trainer_protocol import Evaluate, Evaluated, Load, Loaded, Train, Trained

SPEC = AdapterSpec(
    (ModuleShape("encoder.0.query", 24, 16), ModuleShape("encoder.1.dense", 16, 20)),
    (TensorShape("classifier.bias", (3,)),),
)
BASE_MODEL = "ba5e" * 16
SETTLED = {"group_by": "none", "max_length": 256}  # or each start would import torch to choose them
CHUNK_BYTES = 1 << 10
SYNC_BYTES = 2 << 10
SNAPSHOT_EVERY = 25
TIMES_FASTER = 20.0
SILENCE_SECONDS = 1.0  # the standby takes over when the leader has been silent for this long
BEGINS_ANEW = 75  # the exit status of a coordinator that has lost the leader lock
DONE = frozenset({Outcome.ACCEPTED, Outcome.DUPLICATE})

Tell = Callable[[str], None]


@dataclass(frozen=True)
class Order:
    """A request to start a process."""

    key: str  # the process name: "coordinator" or a client id
    role: str
    folder: str
    plan: str = ""  # the failpoint plan
    bug: str = ""  # the bug to inject; see planted.py
    arguments: tuple[str, ...] = ()  # for the role "command"
    plan_when_ready: str = ""  # for a coordinator: the failpoint plan that applies once it is listening
    is_cleanup: bool = False  # for a coordinator: it is ready only after its first sweep, which SIGTERM would cancel
    ahead_seconds: float = 0.0  # for a worker: how far its wall clock is ahead


def be_coordinator(order: Order, tell: Tell) -> None:
    """Run `raflora coordinator`, and report "ready" when it is listening."""
    _prepare(order)
    awaited = {"listening"}

    def note(event: str) -> None:
        awaited.remove(event)
        if not awaited:
            tell("ready")

    def on_listening(_address: str) -> None:
        arm_as_planned(order.plan_when_ready)
        note("listening")

    if order.is_cleanup:
        awaited.add("swept")
        start = CoordinatorService._start

        async def start_and_note(service: CoordinatorService) -> None:
            await start(service)
            note("swept")

        CoordinatorService._start = start_and_note

    listening: Any = partial(run_coordinator, on_listening=on_listening)
    command: Any = raflora.cli.run.coordinator
    command.run_coordinator = listening
    asyncio.run(raflora.cli.run.coordinator.coordinator(config=Path(order.folder) / "federation.toml"))


def be_one_of_two(order: Order, tell: Tell) -> None:
    """Run a coordinator with a PostgreSQL journal and a one-second failover. It exits instead of restarting."""
    for module in (
        raflora.coordinator.stores.database,
        raflora.coordinator.stores.leader_lock,
        raflora.coordinator.failover.leadership,
    ):
        patched: Any = module
        patched.SILENCE_SECONDS = SILENCE_SECONDS
    raflora.coordinator.failover.leadership.RENEW_SECONDS = SILENCE_SECONDS / 5
    command: Any = raflora.cli.run.coordinator
    command.restart_process = lambda: os._exit(BEGINS_ANEW)
    be_coordinator(order, tell)


def be_worker(order: Order, tell: Tell) -> None:
    """Run `raflora worker`. Report "ready" after the handshake and "receipt" for each acknowledged result."""
    _prepare(order)
    notebook = Notebook(Path(order.folder) / f"{order.key}.notes")
    module: Any = raflora.worker.agent.run  # typed as Any, so that its names can be replaced
    module.CoordinatorClient = partial(Witness, notebook=notebook, tell=tell, client_id=order.key)
    module.TrainerProcess = SeededTrainer
    clock = raflora.worker.agent.transport.retry.Clock()
    tempo = replace(
        clock,
        sleep=lambda seconds: clock.sleep(seconds / TIMES_FASTER),
        wall_time=lambda: clock.wall_time() + order.ahead_seconds,
    )
    module.work = partial(raflora.worker.agent.run.work, clock=tempo)
    asyncio.run(raflora.cli.run.worker.worker(config=(Path(order.folder) / f"{order.key}.toml",)))


def be_command(order: Order, _tell: Tell) -> None:
    """Run any CLI command and exit with its status."""
    arm_as_planned(order.plan)
    status = main(order.arguments)
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


ROLES: Mapping[str, Callable[[Order, Tell], None]] = MappingProxyType(
    {"coordinator": be_coordinator, "one of two": be_one_of_two, "worker": be_worker, "command": be_command}
)


def _prepare(order: Order) -> None:
    os.environ[FAILPOINTS_VARIABLE] = order.plan
    raflora.common.transport.transfer.CHUNK_BYTES = raflora.worker.agent.transport.client.CHUNK_BYTES = CHUNK_BYTES
    raflora.common.transport.transfer.SYNC_BYTES = SYNC_BYTES
    raflora.coordinator.engine.SNAPSHOT_EVERY = SNAPSHOT_EVERY
    patient = raflora.common.transport.channel.client_options
    quick = {"grpc.initial_reconnect_backoff_ms": 20, "grpc.min_reconnect_backoff_ms": 20}
    quick["grpc.max_reconnect_backoff_ms"] = 100
    raflora.common.transport.channel.client_options = lambda *of: [(k, quick.get(k, v)) for k, v in patient(*of)]
    if order.bug:
        planted.plant(order.bug)


class SeededTrainer(TrainerProcess):
    """Trains in a thread. The plan's seed and the frozen remainder determine what is added to the rank slice."""

    _num_examples = 0
    _has_test_file = False

    async def load(self, order: Load) -> Loaded:
        """Report the same model at every site, with `data.max_examples` examples."""
        data = json.loads(order.config_json)["data"]
        self._num_examples = int(data["max_examples"])
        self._has_test_file = bool(data.get("test"))
        return Loaded(
            base_model_digest=BASE_MODEL,
            modules=tuple((m.name, m.out_features, m.in_features) for m in SPEC.modules),
            tensors=tuple((t.name, t.shape) for t in SPEC.tensors),
            num_examples=self._num_examples,
            device="cpu",
            memory_bytes=1 << 30,
            num_test_examples=self._num_examples,
        )

    async def train(self, request: Train, on_progress: OnProgress) -> Trained:  # noqa: ARG002 - too quick for progress
        """Write the update as worker/trainer/process.py does."""
        await asyncio.to_thread(_train, request)
        if request.cursor is not None and request.lora_rank == 2:  # the smallest device runs out of time
            position = request.cursor.position + 0.5
            return Trained(self._num_examples, 1.0, {"train_loss": 0.25}, steps=4, planned_steps=8, position=position)
        return Trained(self._num_examples, seconds=1.0, metrics={"train_loss": 0.25})

    async def evaluate(self, request: Evaluate, on_progress: OnProgress) -> Evaluated:  # noqa: ARG002
        """Decode the slice and return a fixed accuracy, or with a test file, results that differ by site and round."""
        content = await asyncio.to_thread(Path(request.slice_path).read_bytes)
        decode(content, Layout(SPEC, request.lora_rank, WireDtype(request.wire_dtype)), "slice")
        if not self._has_test_file:
            return Evaluated(self._num_examples, {"accuracy": 0.5})
        scores = softmax(
            np.random.default_rng([self._num_examples, request.round]).normal(size=(self._num_examples, 3))
        )
        labels = np.arange(self._num_examples) % 3
        counts = encode_counts(count_predictions(scores, labels, request.counting or CountLimits()))
        accuracy = float(np.mean(scores.argmax(axis=1) == labels))
        return Evaluated(self._num_examples, {"accuracy": accuracy}, counts=b64encode(counts).decode())


def _train(request: Train) -> None:
    layout = Layout(SPEC, request.lora_rank, WireDtype(request.wire_dtype))
    start = decode(Path(request.slice_path).read_bytes(), layout, "slice")
    rest = read_remainder(request, SPEC)
    felt = [round(float(abs(factors.lora_A).sum()) * 1000) for factors in rest.values()]  # so that its bytes matter
    felt += [round(1000 * request.cursor.position)] if request.cursor else []
    noise = np.random.default_rng([request.plan.seed, *felt])
    modules = {
        name: Factors(_shaken(factors.lora_A, noise), _shaken(factors.lora_B, noise))
        for name, factors in start.modules.items()
    }
    given = with_zero_cores(start, request.extra_core_rank) if request.extra_core_rank else start
    tensors = {name: _shaken(tensor, noise) for name, tensor in given.tensors.items()}
    content = encode(Adapter(modules, tensors), layout.dtype)
    reach("result.writing")
    Path(request.update_path).write_bytes(content)
    reach("result.written")


def _shaken(array: np.ndarray, noise: np.random.Generator) -> np.ndarray:
    return array + noise.normal(0.0, 0.1, array.shape).astype(np.float32)


class Witness(CoordinatorClient):
    """A client that records every acknowledgment, and any answer that contradicts an earlier one."""

    def __init__(self, *args: Any, notebook: Notebook, tell: Tell, client_id: str, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._notebook = notebook
        self._tell = tell
        self._name = client_id

    async def handshake(self) -> HandshakeResult:
        """Report "ready" after the process's first answer."""
        handshake = await super().handshake()
        self._tell("ready")
        return handshake

    async def poll_task(self, *args: Any, **kwargs: Any) -> PollResult:
        """A task whose result was acknowledged must never come again."""
        polled = await super().poll_task(*args, **kwargs)
        for task in polled.tasks:
            note = self._note("task", task)
            if any(n.kind == "receipt" and n.which == note.which for n in self._notebook.notes):
                self._breach(f"an acknowledged upload was asked for again: {task.kind.value}, round {task.round}")
            self._notebook.write(note)
        return polled

    async def begin_upload(self, lease_token: int, blob: Blob) -> int:
        """Check that bytes reported as durable are still there."""
        committed = await super().begin_upload(lease_token, blob)
        self._check_committed(blob, committed)
        return committed

    async def upload(self, blob: Blob, offset: int, source: BufferedIOBase) -> int:
        """Treat corruption as a violation, because this network never corrupts bytes."""
        try:
            committed = await super().upload(blob, offset, source)
        except CorruptTransfer as error:
            self._breach(f"bytes arrived damaged though no line was cut: {error}")
            raise
        self._check_committed(blob, committed)
        return committed

    async def submit_update(self, update: Update) -> Outcome:
        """Submit the update, after a submission under the stale lease of this worker's previous run, if any."""
        await self._haunt(update)
        outcome = await super().submit_update(update)
        self._receive(update.task, update.blob.digest, update.num_examples, outcome)
        return outcome

    async def answer_step(self, task: Task, asked: MaskedTask, content: bytes) -> Outcome:
        """Record the acknowledgment, except for a late answer to a sum that other sites have already unmasked."""
        outcome = await super().answer_step(task, asked, content)
        if asked.step is not MaskedStep.OPEN or outcome in DONE:
            self._receive(task, digest_of(content), 0, outcome)
        return outcome

    async def submit_evaluation(self, evaluation: Evaluation) -> Outcome:
        """Record the acknowledgment of an evaluation."""
        outcome = await super().submit_evaluation(evaluation)
        self._receive(evaluation.task, evaluation.task.adapter.digest, evaluation.num_examples, outcome)
        return outcome

    async def fail_task(self, lease_token: int, reason: str, message: str, *, is_upload: bool = False) -> bool:
        """Record a violation, because a kill is no reason to fail a task."""
        self._breach(f"a task was given back: {reason}: {message}")
        return await super().fail_task(lease_token, reason, message, is_upload=is_upload)

    async def _haunt(self, update: Update) -> None:
        older = [
            n for n in self._notebook.notes if n.kind == "task" and n.which == self._note("task", update.task).which
        ]
        if not older or older[0].lease >= update.task.lease_token or update.task.kind is not TaskKind.TRAIN:
            return
        ghost = replace(
            update, task=replace(update.task, lease_token=older[0].lease), num_examples=update.num_examples - 1
        )
        if await super().submit_update(ghost) is Outcome.ACCEPTED:
            self._breach(f"round {update.task.round}: a submission under a lease that was lost was accepted")

    def _receive(self, task: Task, digest: str, num_examples: int, outcome: Outcome) -> None:
        if outcome not in DONE:
            self._breach(f"the result of round {task.round} was answered {outcome.value}")
        self._notebook.write(replace(self._note("receipt", task), digest=digest, number=num_examples))
        self._tell("receipt")

    def _check_committed(self, blob: Blob, committed: int) -> None:
        promised = [n.number for n in self._notebook.notes if n.kind == "committed" and n.digest == blob.digest]
        if committed < max(promised, default=0):
            self._breach(f"{max(promised)} bytes of {blob.digest[:12]} were durable, now {committed} are")
        self._notebook.write(Note("committed", self._name, digest=blob.digest, number=committed))

    def _note(self, kind: Any, task: Task) -> Note:
        usual = (
            MaskedStep.WORK if task.kind is TaskKind.EVALUATE else MaskedStep.MASK
        )  # the step with an RPC of its own
        is_small = task.masked is not None and task.masked.step is not usual
        asked = f"{task.kind.value} {task.masked.step}" if is_small and task.masked else task.kind.value
        return Note(kind, self._name, asked, task.round, task.attempt, task.lease_token)

    def _breach(self, sentence: str) -> None:
        self._notebook.write(Note("breach", self._name, sentence=sentence))
        self._tell("breach")


if __name__ == "__main__":  # run one process without the fork server: `python -m faults.roles ORDER_AS_JSON`
    order = Order(**json.loads(sys.argv[1]))
    ROLES[order.role](order, lambda what: print(what, flush=True))
