"""One job per module: decode, merge and patch it. The round's files are written while later jobs still run."""

import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

from raflora.common.changes.replica import PatchedMatrix, Replica
from raflora.common.lora.adapter import Adapter, Array
from raflora.common.lora.codec import Layout, name_of_lora_A, name_of_lora_B, to_wire
from raflora.common.system.threads import single_threaded_blas
from raflora.coordinator.aggregation.merge import ModuleJob, merge_module
from raflora.coordinator.aggregation.method import MergedModule
from raflora.coordinator.stores.blobs import FileBlobs


@dataclass(frozen=True)
class FinishedModule:
    """The result of one job."""

    name: str
    merged: MergedModule
    patched: Mapping[str, PatchedMatrix]  # by wire name; empty without a replica
    cpu_seconds: float


def finish_module(replica: Replica | None, job: ModuleJob) -> FinishedModule:
    """Merge a module, and patch the replica while its factors are in memory."""
    started = time.thread_time()
    with single_threaded_blas():
        merged = merge_module(job)
        adapter = Adapter({job.name: merged.factors}, {})
        names = name_of_lora_A(job.name), name_of_lora_B(job.name)
        patched = {name: replica.patch_matrix(name, adapter) for name in names} if replica else {}
    return FinishedModule(job.name, merged, patched, time.thread_time() - started)


class FinishedModules:
    """The results of running jobs by module name, for several threads. An error of a job or a thread reaches all."""

    def __init__(self, running: Iterable[FinishedModule]) -> None:
        self._running = iter(running)
        self._finished: dict[str, FinishedModule] = {}
        self._error: Exception | None = None
        self._lock = threading.Lock()

    def wait_for(self, name: str) -> FinishedModule:
        """Return a module's result as soon as its job has finished."""
        while name not in self._finished:
            with self._lock:
                if self._error is not None:
                    raise self._error
                if name not in self._finished:
                    with self._sharing_errors():
                        module = next(self._running)
                    self._finished[module.name] = module
        return self._finished[name]

    def store(self, pieces: Iterable[bytes | memoryview], blobs: FileBlobs) -> str:
        """Store a file whose pieces wait for the jobs, and return its digest."""
        with self._sharing_errors():
            return blobs.put_pieces(pieces)

    @contextmanager
    def _sharing_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            self._error = self._error or error
            raise


def adapter_pieces(
    layout: Layout, modules: FinishedModules, tensors: Mapping[str, Array]
) -> Iterator[bytes | memoryview]:
    """Yield the adapter's file, each tensor as soon as its job has finished."""
    yield layout.header
    for name in layout.shapes:
        if name in tensors:
            values = tensors[name]
        else:
            module = name.rpartition(".")[0]
            factors = modules.wait_for(module).merged.factors
            values = factors.lora_A if name == name_of_lora_A(module) else factors.lora_B
        yield to_wire(values, layout.dtype, name)
