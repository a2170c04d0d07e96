"""Trace the steps of a coordinator or worker process for benchmarks/rounds/timeline.py.

`python -m benchmarks.rounds.spans OUT coordinator SETTINGS` runs `raflora coordinator`, and `... OUT workers ARGUMENTS`
runs benchmarks/rounds/workers.py. Each step is a function that is wrapped by name. Each line of OUT holds a step's
name, start and end, in seconds of the monotonic clock that all processes on the machine share.
"""

import asyncio
import functools
import inspect
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

from benchmarks.rounds import workers
from raflora.cli.run.coordinator import coordinator

# The traced steps of each process: a label, a module, and a function or method in it. For an imported function,
# the importing module's reference is wrapped.
COORDINATOR = (
    ("poll answered", "raflora.coordinator.service", "CoordinatorService._claim"),
    ("slice sent", "raflora.coordinator.servicers.federation", "FederationServicer.DownloadAdapter"),
    ("upload announced", "raflora.coordinator.incoming.intake", "Intake.begin_upload"),
    ("upload received", "raflora.coordinator.incoming.intake", "Intake.receive"),
    ("submission", "raflora.coordinator.incoming.intake", "Intake.submit_update"),
    ("result recorded", "raflora.coordinator.incoming.intake", "Intake.submit_evaluation"),
    ("digest of upload", "raflora.coordinator.stores.uploads", "UploadSpool.checked_path"),
    ("inspection", "raflora.coordinator.incoming.inspectors", "Inspectors.inspect"),
    ("upload a blob", "raflora.coordinator.stores.uploads", "UploadSpool.commit"),
    ("journal commit", "raflora.coordinator.stores.journal", "SqlJournal.append"),
    ("merge", "raflora.coordinator.global_adapter.publishing", "merge"),
    ("digest of blob", "raflora.coordinator.stores.blobs", "FileBlobs.verify"),
    ("module merged", "raflora.coordinator.global_adapter.merging", "finish_module"),
    ("blob stored", "raflora.coordinator.stores.blobs", "FileBlobs.put_pieces"),
    ("round published", "raflora.coordinator.global_adapter.publishing", "Publisher._publish"),
    ("adapter read", "raflora.coordinator.global_adapter.slices", "read_global_adapter"),
    ("slice made", "raflora.coordinator.global_adapter.slices", "Slices._make"),
    ("news told", "raflora.coordinator.watching.progress_log", "_log_changes"),
    ("signs looked for", "raflora.coordinator.watching.progress_log", "_health_warnings"),
    ("sweep", "raflora.coordinator.global_adapter.publishing", "Publisher.sweep"),
    ("fsync", "os", "fsync"),
)
WORKERS = (
    ("slice fetched", "raflora.worker.agent.transport.downloads", "SliceCache.fetch"),
    ("update hashed", "benchmarks.common.stand_in", "Payload.of"),
    ("update sent", "raflora.worker.agent.transport.uploads", "send"),
    ("update submitted", "raflora.worker.agent.transport.client", "CoordinatorClient.submit_update"),
    ("task polled", "raflora.worker.agent.transport.client", "CoordinatorClient.poll_task"),
    ("round", "benchmarks.rounds.workers", "play_all"),
)


@dataclass(frozen=True)
class Span:
    """One step of one process, in seconds of the monotonic clock."""

    process: str
    name: str
    begun: float
    ended: float


def spans_in(out: Path) -> list[Span]:
    """Read one process's trace. The file is named after the process."""
    lines = [line.split("\t") for line in out.read_text(encoding="utf-8").splitlines()]
    return [Span(out.name, line[0], float(line[1]), float(line[2])) for line in lines if len(line) == 3]


def watch(out: Path, steps: tuple[tuple[str, str, str], ...]) -> None:
    """Start tracing these steps in this process."""
    file = out.open("w", encoding="utf-8", buffering=1)  # line-buffered, because the process may be killed

    @contextmanager
    def noted(name: str) -> Iterator[None]:
        begun = time.monotonic()
        try:
            yield
        finally:
            file.write(f"{name}\t{begun:.6f}\t{time.monotonic():.6f}\n")

    for name, module, path in steps:
        *owners, attribute = path.split(".")
        owner = functools.reduce(getattr, owners, import_module(module))
        setattr(owner, attribute, _watched(getattr(owner, attribute), functools.partial(noted, name)))


def _watched(step: Callable[..., Any], noted: Callable[[], AbstractContextManager[None]]) -> Callable[..., Any]:
    async def pieces(*args: Any, **kwargs: Any) -> Any:
        with noted():
            async for piece in step(*args, **kwargs):
                yield piece

    async def awaited(*args: Any, **kwargs: Any) -> Any:
        with noted():
            return await step(*args, **kwargs)

    def called(*args: Any, **kwargs: Any) -> Any:
        with noted():
            return step(*args, **kwargs)

    if inspect.isasyncgenfunction(step):
        return functools.wraps(step)(pieces)
    return functools.wraps(step)(awaited if inspect.iscoroutinefunction(step) else called)


def _main(out: str, role: str, *arguments: str) -> None:
    if role == "coordinator":
        watch(Path(out), COORDINATOR)
        asyncio.run(coordinator(config=Path(arguments[0])))
    else:
        watch(Path(out), WORKERS)
        workers.main(*arguments)


if __name__ == "__main__":
    _main(*sys.argv[1:])
