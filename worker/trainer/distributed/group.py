"""Process group coordination: process 0 distributes the agent's requests, and all processes run them in lockstep.

The processes rendezvous in torch's store. Before any operation that could block on a missing process, they exchange
their status in one small collective: whether any of them was stopped, ran out of memory or failed. Nothing is pickled,
and the libraries are not told about the group: to transformers, each process looks standalone. In a group, they would
average over the padding of short batches, and an error in one process would leave the others waiting. That rules out
DDP and Megatron.
"""

import ctypes
import os
import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, ClassVar, NoReturn

import numpy as np
import torch
from torch import distributed

from raflora.common.errors import ConfigError, RafloraError
from raflora.common.settings import LaunchContext
from raflora.worker.trainer_protocol import Answer, Failed, Loaded, answer_from_line, to_line

MAX_LAG_SECONDS = 1800.0  # how far the slowest process may lag behind the fastest before it counts as lost
_STORE_POLL_SECONDS = 0.02  # polling interval for the next request or an answer
_POLL_SECONDS = 0.2  # polling interval for a stop
_DIE_WITH_PARENT = 1  # PR_SET_PDEATHSIG of linux/prctl.h

_MEMORY = "out_of_memory"
_STOPPED = "stopped"
_FAILED = "failed"
_FORWARD = "forward"  # the status of a process that is about to run a forward pass of a sharded base model
_STATUSES = (_STOPPED, _MEMORY, _FAILED, _FORWARD)
_END = "end"  # the store key under which a process reports why it stops the group
_IS_REPORTED = "is_told_to_the_group"

_C10D: Any = distributed  # torch exports its store classes, but type checkers cannot see them


class GroupBroken(RafloraError):
    """A process of the group has exited or hangs, so the group cannot be used any more."""

    reason = "trainer_died"
    is_the_end: ClassVar[bool] = True


class NoMemoryWithinPass(GroupBroken):
    """Memory ran out during a pass, while other processes were waiting for this process's shard of a layer."""

    reason = "out_of_memory"


class FailedElsewhere(RafloraError):
    """Another process of the group failed, so this process abandons the request too."""

    reason = "elsewhere"


class StoppedElsewhere(FailedElsewhere):
    """Another process of the group received the stop request first."""

    reason = _STOPPED


class NoMemoryElsewhere(MemoryError):
    """Another process of the group ran out of memory, so this process must apply the same remedy."""


class Group:
    """This process's view of its process group. A group of one never communicates."""

    def __init__(self, rank: int = 0, size: int = 1, local_rank: int = 0, store: Any = None) -> None:
        self.rank = rank
        self.size = size
        self.local_rank = local_rank
        self.is_to_shard = False  # whether the launcher requests a sharded base model
        self.accompany: Callable[[], None] | None = None  # if sharded: runs only the all-gathers of a forward pass
        self._store = store  # main thread only: a store client serves one thread at a time
        self._number = 0  # sequence number of the current request

    @property
    def is_first(self) -> bool:
        """Whether this is process 0, which talks to the agent and writes results."""
        return self.rank == 0

    @property
    def is_sharded(self) -> bool:
        """Whether the processes share one base model, so that they must make their passes together."""
        return self.accompany is not None

    def together[Result](self, work: Callable[[], Result], word_of: Callable[[Exception], str]) -> Result:
        """Run `work` in step with the other processes. If it fails in one process, it fails in all.

        Raises the error of `work`, or FailedElsewhere, NoMemoryElsewhere or GroupBroken.
        """
        try:
            result = work()
        except FailedElsewhere, NoMemoryElsewhere, GroupBroken:
            raise  # every process already knows
        except Exception as error:
            if not getattr(error, _IS_REPORTED, False):
                setattr(error, _IS_REPORTED, True)  # calls can be nested; report each error to the others only once
                self._check_between_passes(error, word_of(error))
                self._exchange(word_of(error), 0)
            raise
        self.agree()
        return result

    def agree(self, amount: int = 0) -> int:
        """Wait for all processes and return the sum of their amounts. Raises like `together`."""
        while True:
            counts = self._exchange_or_raise("", amount)
            if not counts[_FORWARD] or self.accompany is None:
                return counts[""]
            # Other processes still run forward passes, and every process must take part in gathering a layer.
            self.accompany()

    def agree_to_pass(self) -> None:
        """Announce a forward pass of a sharded base model, which all processes must join. Raises like `together`."""
        self._exchange_or_raise(_FORWARD, 0)

    def add_up(self, tensor: torch.Tensor) -> None:
        """Sum a tensor over all processes, in place. Call `agree` first."""
        if self.size > 1:
            _run_collective(lambda: distributed.all_reduce(tensor))

    def gather_rows(self, rows: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
        """Concatenate the rows of all processes in rank order. Row counts may differ; other axes are padded with -100.

        Supports only boolean and numeric arrays. Raises like `together`.
        """
        if self.size == 1:
            return rows
        self.agree()
        axes = max(rows.ndim, 1)
        shapes = torch.zeros(self.size, axes, dtype=torch.int64)
        shapes[self.rank] = torch.tensor(rows.shape)
        self.add_up(shapes)
        widest = shapes.max(dim=0).values.tolist()
        padded = np.full(widest, -100, dtype=rows.dtype) if rows.dtype != bool else np.zeros(widest, dtype=bool)
        padded[tuple(slice(0, length) for length in rows.shape)] = rows
        mine = torch.from_numpy(np.ascontiguousarray(padded).view(np.uint8).reshape(-1))
        gathered = [torch.empty_like(mine) for _ in range(self.size)]
        _run_collective(lambda: distributed.all_gather(gathered, mine))
        parts = [other.numpy().view(rows.dtype).reshape(widest) for other in gathered]
        return np.concatenate([part[: int(shapes[rank, 0])] for rank, part in enumerate(parts)])

    def hand_out(self, line: bytes) -> None:
        """Publish the next request to the other processes. Called by process 0."""
        self._number += 1
        self._store.set(f"request/{self._number}", line)

    def next_request(self) -> bytes:
        """Block until the next request is published. Exits the process if the group has ended."""
        self._number += 1
        return _wait_for_key(self._store, f"request/{self._number}")

    def conclude(self, answer: Answer) -> Answer:
        """Publish this process's answer. In process 0, wait for all answers and return the group's combined answer."""
        self._store.set(f"answer/{self._number}/{self.rank}", to_line(answer))
        if not self.is_first:
            return answer
        if isinstance(answer, Failed) and answer.fatal:
            return answer  # the others may be blocked waiting for this process, and would never answer
        answers = [answer, *(self._answer_of(rank) for rank in range(1, self.size))]
        # If several processes failed, report the original failure rather than one that it triggered.
        failed = [(rank, one) for rank, one in enumerate(answers) if isinstance(one, Failed)]
        if failed:
            rank, first = min(failed, key=lambda one: _is_secondary(one[1]))
            message = first.message if first.reason == _STOPPED else f"process {rank} of {self.size}: {first.message}"
            return Failed(first.reason, message, fatal=any(one.fatal for _, one in failed))
        if isinstance(answer, Loaded):
            return _same_everywhere(answer, answers)
        return answer

    def check_devices(self, device: torch.device) -> None:
        """Raise ConfigError if two processes would share a GPU."""
        if self.size == 1 or device.type != "cuda":
            return
        unique = str(torch.cuda.get_device_properties(device).uuid)
        mine = f"{socket.gethostname()} {unique}".encode()
        self._store.set(f"device/{self._number}/{self.rank}", mine)
        keys = [f"device/{self._number}/{rank}" for rank in range(self.size)]
        taken = [_wait_for_key(self._store, key, MAX_LAG_SECONDS) for key in keys]
        others = [rank for rank, one in enumerate(taken) if one == mine and rank != self.rank]
        if others:
            raise ConfigError(
                f"launch: processes {self.rank} and {others[0]} of {self.size} would share a GPU; torch sees "
                f"{torch.cuda.device_count()} here. Launch as many processes on a machine as it has GPUs, or look "
                "at CUDA_VISIBLE_DEVICES"
            )

    def give_up(self, failed: Failed) -> None:
        """Report this process's fatal failure to process 0, which may be blocked and not reading answers."""
        report = Failed(failed.reason, f"process {self.rank} of {self.size}: {failed.message}", fatal=True)
        self._store.set(_END, to_line(report))

    def _answer_of(self, rank: int) -> Answer:
        return answer_from_line(_wait_for_key(self._store, f"answer/{self._number}/{rank}", MAX_LAG_SECONDS))

    def _check_between_passes(self, error: Exception, word: str) -> None:
        """Raise GroupBroken if the error may have interrupted a pass in which other processes wait for a layer."""
        # A RafloraError is raised only between passes, where all processes agree on the next step.
        if self.accompany is None or isinstance(error, RafloraError):
            return
        traceback.print_exception(error)
        if word == _MEMORY:
            raise NoMemoryWithinPass(
                f"{type(error).__name__}; with a sharded base model this stops all processes: halve batch_size in "
                "worker.toml, or set model.gradient_checkpointing = true"
            ) from None
        raise GroupBroken(f"{type(error).__name__}; the worker's log says more") from None

    def _exchange_or_raise(self, word: str, amount: int) -> dict[str, int]:
        counts = self._exchange(word, amount)
        if counts[_STOPPED]:
            raise StoppedElsewhere("another process of the group was stopped")
        if counts[_MEMORY]:
            raise NoMemoryElsewhere("another process of the group")
        if counts[_FAILED]:
            raise FailedElsewhere("another process of the group failed")
        return counts

    def _exchange(self, word: str, amount: int) -> dict[str, int]:
        """Exchange statuses. Return the number of processes per status and, under "", the sum of the amounts."""
        if self.size == 1:
            return {**dict.fromkeys(_STATUSES, 0), "": amount}
        known = word if word in _STATUSES else _FAILED
        counts = torch.tensor([*(int(bool(word) and known == each) for each in _STATUSES), amount], dtype=torch.int64)
        _run_collective(lambda: distributed.all_reduce(counts))
        return dict(zip((*_STATUSES, ""), counts.tolist(), strict=True))


SINGLE_PROCESS = Group()


class StopRelay:
    """A relay of stop requests from process 0 to the others. It also exits the process when the group has ended."""

    def __init__(self, group: Group, store: Any, stopping: threading.Event) -> None:
        self._group = group
        self._store = store  # a separate store client, not shared with the main thread
        self._stopping = stopping
        self._lock = threading.Lock()
        self._store_lock = threading.Lock()  # two threads of process 0 use the store
        self._number = 0

    def began(self) -> None:
        """Mark the start of a new request, and clear any stop meant for the previous one."""
        with self._lock:
            self._number += 1
            self._stopping.clear()

    def say(self, number: int) -> None:
        """Ask the other processes to abandon the request with this sequence number. Called by process 0."""
        with self._store_lock:
            self._store.set("stop", str(number))

    def await_end(self, say: Callable[[Answer], None]) -> NoReturn:
        """Wait for another process's fatal failure, forward it and exit. Runs in a background thread of process 0."""
        pause = threading.Event()
        while True:
            pause.wait(_POLL_SECONDS)
            try:
                with self._store_lock:
                    line = self._store.get(_END) if self._store.check([_END]) else b""
            except RuntimeError:
                _end("the group has ended")
            if line:
                say(answer_from_line(bytes(line)))
                _end("another process of the group gave up")

    def listen(self) -> NoReturn:
        """Poll for stop requests until the process exits. Runs in a background thread."""
        pause = threading.Event()
        while True:
            pause.wait(_POLL_SECONDS)
            try:
                number = int(self._store.get("stop")) if self._store.check(["stop"]) else 0
            except RuntimeError, ValueError:
                _end("the group has ended")
            with self._lock:
                if number == self._number and number:
                    self._stopping.set()


def join_group(launched: LaunchContext, stopping: threading.Event) -> tuple[Group, StopRelay]:
    """Rendezvous with the other processes. Raises ConfigError, or GroupBroken if they do not arrive."""
    if launched.is_foreign:
        raise ConfigError(
            "launch: accelerate is configured to hand the model to DeepSpeed or Megatron; set its file as "
            "launch.accelerate_config instead of launching it through launch.command"
        )
    _end_with_launcher()

    def store(*, serves: bool) -> Any:
        return _C10D.TCPStore(
            launched.host,
            launched.port,
            is_master=serves,
            timeout=timedelta(seconds=MAX_LAG_SECONDS),
            wait_for_workers=False,
            multi_tenant=serves,
        )

    def meet() -> tuple[Any, Any]:
        own = store(serves=launched.rank == 0 and not launched.has_store)
        distributed.init_process_group(
            backend="cpu:gloo,cuda:nccl" if torch.cuda.is_available() else "gloo",
            store=_C10D.PrefixStore("raflora/collectives", own),
            rank=launched.rank,
            world_size=launched.size,
            timeout=timedelta(seconds=MAX_LAG_SECONDS),
        )
        return own, store(serves=False)

    own, watched = _run_collective(meet)
    group = Group(launched.rank, launched.size, launched.local_rank, _C10D.PrefixStore("raflora/requests", own))
    group.is_to_shard = launched.is_sharded
    return group, StopRelay(group, _C10D.PrefixStore("raflora/requests", watched), stopping)


def process_device(wanted: str, group: Group) -> str:
    """Return this process's device, given the site's model.device. Raises ConfigError."""
    if group.size == 1:
        return wanted
    if wanted not in {"auto", "cuda", "cpu"}:
        raise ConfigError(
            f'model.device {wanted!r}: each process needs its own GPU; use "auto" or "cuda", and set '
            "CUDA_VISIBLE_DEVICES to restrict the GPUs"
        )
    if wanted == "cpu" or not torch.cuda.is_available():
        return "cpu" if wanted == "auto" else wanted
    # If a scheduler exposes only one GPU to each process, that GPU has index 0 in every process.
    device = f"cuda:{group.local_rank % torch.cuda.device_count()}"
    group.check_devices(torch.device(device))
    return device


def _is_secondary(failed: Failed) -> bool:
    return failed.reason == FailedElsewhere.reason or NoMemoryElsewhere.__name__ in failed.message


def _same_everywhere(first: Loaded, answers: Sequence[Answer]) -> Answer:
    """Return the answer to Load if all processes loaded the same model and data, otherwise a fatal Failed."""
    for rank, other in enumerate(answers):
        if not isinstance(other, Loaded) or other.base_model_digest != first.base_model_digest:
            return Failed("model_error", f"process {rank} loaded a different base model than process 0", fatal=True)
        if (other.modules, other.tensors, other.num_examples) != (first.modules, first.tensors, first.num_examples):
            return Failed("data_error", f"process {rank} has different layers or examples than process 0", fatal=True)
    return first


def _run_collective[Result](work: Callable[[], Result]) -> Result:
    """Run a collective operation. Raises GroupBroken if it fails."""
    try:
        return work()
    except RuntimeError as error:  # includes torch's subclasses
        if isinstance(error, torch.OutOfMemoryError):
            raise
        print(f"group: {error}".partition("\n")[0], file=sys.stderr)
        raise GroupBroken("a process of the group exited or did not respond; the worker's log says more") from None


def _wait_for_key(store: Any, key: str, limit_seconds: float = float("inf")) -> bytes:
    """Wait for a key in the store and return its value. Exits the process if the store, and so the group, is gone."""
    # Not store.wait: with a timeout short enough to notice the group's end, it would log a warning on every timeout.
    pause = threading.Event()
    began = time.monotonic()
    try:
        while not store.check([key]):
            if time.monotonic() - began > limit_seconds:
                raise GroupBroken(f"a process of the group did not respond within {limit_seconds:g} s")
            pause.wait(_STORE_POLL_SECONDS)
        return bytes(store.get(key))
    except RuntimeError:
        _end("the group has ended")


def _end(why: str) -> NoReturn:
    print(f"trainer: {why}", file=sys.stderr, flush=True)
    os._exit(1)  # a nonzero status makes the launcher stop the other processes


def _end_with_launcher() -> None:
    """Ask the kernel to kill this process when its parent exits, for whatever reason."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_DIE_WITH_PARENT, signal.SIGKILL, 0, 0, 0)
