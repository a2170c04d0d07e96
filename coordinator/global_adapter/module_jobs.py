"""One job per module: decode, merge and patch it. The adapter's file is written while later jobs still run."""

import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from raflora.common.changes.replica import PatchedMatrix, Replica
from raflora.common.lora.adapter import Adapter, Array
from raflora.common.lora.codec import Layout, name_of_lora_A, name_of_lora_B, to_wire
from raflora.common.system.blas import single_threaded_blas
from raflora.coordinator.aggregation.merge import ModuleJob, merge_module
from raflora.coordinator.aggregation.method import MergedModule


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


def adapter_pieces(
    layout: Layout, modules: Iterator[FinishedModule], tensors: Mapping[str, Array]
) -> Iterator[bytes | memoryview]:
    """Yield the adapter's file, each tensor as soon as its job has finished."""
    ready = dict(tensors)
    yield layout.header
    for name in layout.shapes:
        while name not in ready:
            module = next(modules)
            ready[name_of_lora_A(module.name)] = module.merged.factors.lora_A
            ready[name_of_lora_B(module.name)] = module.merged.factors.lora_B
        yield to_wire(ready.pop(name), layout.dtype, name)
