"""Validation of uploaded files. This module runs as a separate process (see inspectors.py).

Each JSON line on standard input names a file and its expected layout, and each line on standard output gives the
result. This is the only place where untrusted bytes are parsed before they are accepted, so its memory use must not
grow with the size of the file.
"""

import json
import math
import resource
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
from numpy.typing import NDArray

from raflora.common.changes.upload import check_change
from raflora.common.errors import AdapterMismatch
from raflora.common.lora.adapter import CORE, AdapterSpec, ModuleShape, TensorShape
from raflora.common.lora.codec import (
    Layout,
    WireDtype,
    blocks_of,
    check_file,
    check_numbers,
    name_of_lora_A,
    name_of_lora_B,
    read_part,
)
from raflora.common.lora.core_matrix import slice_core_names

_BLOCK_NUMBERS = 1 << 18  # matrix elements read at a time; bounds the memory needed to compute a norm
_NO_LIMIT = resource.RLIM_INFINITY


@dataclass(frozen=True)
class Inspection:
    """A file to validate and the requirements that it must meet."""

    path: Path
    layout: Layout
    whose: str  # the sender, for messages
    handed_out: Path | None = None  # the slice whose lora_A the update must leave unchanged
    bounds: tuple[int, ...] = ()  # ascending upper bounds of the rank partitions whose norms are needed
    scaling: float = 1.0  # the factor applied to lora_B @ lora_A
    is_change: bool = False  # the file is the compressed change of an update with this layout


type InspectFunction = Callable[[Inspection], tuple[float, ...]]
type Matrix = NDArray[np.float64]
type Partitions = tuple[tuple[int, int], ...]  # ranges [low, high) of rank indices


def inspect_file(inspection: Inspection) -> tuple[float, ...]:
    """Validate the file and return the norm of each requested partition.

    Raises AdapterMismatch, WrongSize, NotFinite or OutOfBounds if the file is invalid.
    """
    if inspection.is_change:
        check_change(inspection.path, inspection.layout, inspection.whose)
        return ()
    check_file(inspection.path, inspection.layout, inspection.whose)
    if inspection.handed_out is not None:
        check_lora_A_is_kept(inspection.path, inspection.handed_out, inspection.layout, inspection.whose)
    return partition_norms(inspection)


def passes_quick_check(inspection: Inspection) -> bool:
    """Return whether `inspect_file` would accept the file and return no norms. Reads the file without parsing it.

    False means only that the file needs a full inspection.
    """
    layout = inspection.layout
    if inspection.handed_out is not None or inspection.bounds or inspection.is_change:
        return False
    try:
        with inspection.path.open("rb") as file:
            content = file.read(layout.size_bytes + 1)
    except OSError:  # deleted because the client announced another upload; the full inspection reports the error
        return False
    if len(content) != layout.size_bytes or not content.startswith(layout.header):
        return False
    try:
        check_numbers(content, layout, inspection.whose)
    except AdapterMismatch:  # includes NotFinite and OutOfBounds
        return False
    return True


def check_lora_A_is_kept(update: Path, handed_out: Path, layout: Layout, whose: str) -> None:
    """Raise AdapterMismatch unless every lora_A of an update equals that of the slice it was trained from.

    A worker that does not know the plan's `freezes_lora_a` would train lora_A, which makes the average meaningless.
    """
    with update.open("rb") as found, handed_out.open("rb") as kept:
        for module in layout.spec.modules:
            name = name_of_lora_A(module.name)
            pairs = zip(blocks_of(kept, layout, name), blocks_of(found, layout, name), strict=True)
            if not all(np.array_equal(before, after) for (_, before), (_, after) in pairs):
                raise AdapterMismatch(f"{whose}: {name} was trained, but this federation's method keeps lora_A frozen")


def partition_norms(inspection: Inspection) -> tuple[float, ...]:
    """Return each partition's Frobenius norm of scaling * lora_B[:, low:high] @ lora_A[low:high] over all modules.

    The squared norm of a product is the sum of the elementwise product of the factors' Gram matrices, so the full
    out x in matrix is never formed. The computation uses float64.

    A core-only update has one partition, and because its bases are orthonormal, the norm of the core matrices is the
    norm of the update. Core matrices trained alongside slices mix all partitions, so their norm is appended last.
    """
    bounds = inspection.bounds
    partitions = tuple(zip((0, *bounds), bounds, strict=False))
    squares: list[list[float]] = [[] for _ in partitions]
    with inspection.path.open("rb") as file:
        for module in inspection.layout.spec.modules if partitions else ():
            of_A = _grams_of_lora_A(file, inspection.layout, module, partitions)
            of_B = _grams_of_lora_B(file, inspection.layout, module, partitions)
            for terms, gram_A, gram_B in zip(squares, of_A, of_B, strict=True):
                terms.append(float(np.sum(gram_A * gram_B)))
        for name in inspection.layout.shapes if partitions else ():
            if name.endswith(CORE) and not inspection.layout.spec.modules:
                squares[0] += _squares(file, inspection.layout, name)
        norms = [abs(inspection.scaling) * math.sqrt(max(0.0, math.fsum(terms))) for terms in squares]
        spec = inspection.layout.spec
        beside = slice_core_names((m.name for m in spec.modules), (t.name for t in spec.tensors)) if partitions else ()
        if beside:
            of_cores = (square for name in sorted(beside) for square in _squares(file, inspection.layout, name))
            norms.append(math.sqrt(math.fsum(of_cores)))
    return tuple(norms)


def _squares(file: BinaryIO, layout: Layout, name: str) -> list[float]:
    return [float(np.sum(block.astype(np.float64) ** 2)) for _, block in blocks_of(file, layout, name)]


def serve(look: InspectFunction = inspect_file) -> None:
    """Run the process's main loop: answer one request per line until end of input. Only tests override `look`."""
    for line in sys.stdin.buffer:
        fields = json.loads(line)
        _limit(fields["seconds"], fields["memory_bytes"])
        try:
            answer: dict[str, Any] = {"norms": look(_inspection_of(fields))}
        except AdapterMismatch as error:
            answer = {"reason": error.reason, "message": str(error)}
        except MemoryError:
            answer = {"failed": ""}
        except Exception as error:  # report any failure; the parent then replaces this process
            answer = {"failed": f"failed with {type(error).__name__}: {str(error)[:200]}"}
        sys.stdout.buffer.write(json.dumps(answer).encode() + b"\n")
        sys.stdout.buffer.flush()


def line_of(inspection: Inspection, *, seconds: float, memory_bytes: int) -> bytes:
    """Encode an inspection request with its time and memory limits as one line."""
    layout = inspection.layout
    fields = {
        "seconds": seconds,
        "memory_bytes": memory_bytes,
        "path": str(inspection.path.absolute()),
        "whose": inspection.whose,
        "spec": _text_of(layout.spec),
        "rank": layout.rank,
        "dtype": layout.dtype.value,
        "handed_out": "" if inspection.handed_out is None else str(inspection.handed_out.absolute()),
        "bounds": inspection.bounds,
        "scaling": inspection.scaling,
        "is_change": inspection.is_change,
    }
    return json.dumps(fields).encode() + b"\n"


@lru_cache(maxsize=4)
def _text_of(spec: AdapterSpec) -> str:
    modules = [[m.name, m.out_features, m.in_features] for m in spec.modules]
    return json.dumps([modules, [[t.name, t.shape] for t in spec.tensors]])


@lru_cache(maxsize=4)
def _spec_in(text: str) -> AdapterSpec:
    modules, tensors = json.loads(text)
    return AdapterSpec(
        tuple(ModuleShape(name, out, into) for name, out, into in modules),
        tuple(TensorShape(name, tuple(shape)) for name, shape in tensors),
    )


def _inspection_of(fields: dict[str, Any]) -> Inspection:
    return Inspection(
        path=Path(fields["path"]),
        layout=Layout(_spec_in(fields["spec"]), fields["rank"], WireDtype(fields["dtype"])),
        whose=fields["whose"],
        handed_out=Path(fields["handed_out"]) if fields["handed_out"] else None,
        bounds=tuple(fields["bounds"]),
        scaling=fields["scaling"],
        is_change=fields["is_change"],
    )


def _limit(seconds: float, memory_bytes: int) -> None:
    """Set kernel resource limits, which apply even if the parent is no longer there to enforce the timeout."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    cpu_seconds = math.ceil(used.ru_utime + used.ru_stime + seconds) + 1
    resource.setrlimit(resource.RLIMIT_CPU, (cpu_seconds, _NO_LIMIT))
    resource.setrlimit(resource.RLIMIT_AS, (memory_bytes, _NO_LIMIT))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


def _grams_of_lora_A(file: BinaryIO, layout: Layout, module: ModuleShape, partitions: Partitions) -> list[Matrix]:
    grams = []
    for low, high in partitions:
        gram = np.zeros((high - low, high - low))
        step = max(1, _BLOCK_NUMBERS // (high - low))
        for start in range(0, module.in_features, step):
            columns = (start, min(start + step, module.in_features))
            part = read_part(file, layout, name_of_lora_A(module.name), rows=(low, high), columns=columns)
            gram += part @ part.T
        grams.append(gram)
    return grams


def _grams_of_lora_B(file: BinaryIO, layout: Layout, module: ModuleShape, partitions: Partitions) -> list[Matrix]:
    grams = [np.zeros((high - low, high - low)) for low, high in partitions]
    step = max(1, _BLOCK_NUMBERS // layout.rank)
    for start in range(0, module.out_features, step):
        rows = (start, min(start + step, module.out_features))
        part = read_part(file, layout, name_of_lora_B(module.name), rows=rows, columns=(0, layout.rank))
        for index, (low, high) in enumerate(partitions):
            grams[index] += part[:, low:high].T @ part[:, low:high]
    return grams


if __name__ == "__main__":
    serve()
