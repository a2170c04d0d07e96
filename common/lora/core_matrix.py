"""Core matrices: one small square matrix per layer, trained by every site in place of LoRA factors of its own rank.

A layer computes W x + U K V x. U and V are frozen orthonormal bases that every site derives from the layer's name and
shape. Only the core matrix K [rank, rank] is trained, sent and averaged. The layer is linear in K, so averaging the
core matrices equals averaging the updates, and every site trains every rank index. Such an adapter holds tensors but
no LoRA factors, and is converted to LoRA for export.

A site can also train a core matrix alongside its rank slice. U and V are then the normalized directions of the global
adapter (see `directions_of`).

Prior work: in Fed-SB (arXiv 2502.15436), clients train an r x r matrix between frozen factors, which averages exactly.
"""

import hashlib
from collections.abc import Iterable, Mapping
from math import ceil
from typing import Any, cast

import numpy as np

from raflora.common.lora.adapter import (
    CORE,
    Adapter,
    AdapterSpec,
    Array,
    Factors,
    ModuleShape,
    TensorShape,
    check_rank,
    initial_tensors,
)
from raflora.common.modes import TrainedParts
from raflora.common.system.threads import single_threaded_blas

MIN_STRENGTH = 1e-4  # the minimum strength of a direction
# Below this norm, client and server could disagree on the direction of a lora_B column.
_MIN_COLUMN_NORM = np.float32(1e-6)


def core_spec(spec: AdapterSpec, rank: int) -> AdapterSpec:
    """Return the spec of a core-only adapter: one core matrix per module, plus the non-LoRA tensors."""
    cores = tuple(TensorShape(name_of_core(module.name), (rank, rank)) for module in spec.modules)
    return AdapterSpec((), (*cores, *spec.tensors))


def slice_and_core_spec(spec: AdapterSpec, rank: int) -> AdapterSpec:
    """Return the spec of an update that holds a rank slice and core matrices of the global rank `rank`."""
    return AdapterSpec(spec.modules, core_spec(spec, rank).tensors)


def slice_spec(spec: AdapterSpec, parts: TrainedParts, core_rank: int) -> AdapterSpec:
    """Return the spec of what a site downloads, which is also what the coordinator aggregates into."""
    return core_spec(spec, core_rank) if parts is TrainedParts.CORE else spec


def update_spec(spec: AdapterSpec, parts: TrainedParts, core_rank: int) -> AdapterSpec:
    """Return the spec of what a site trains and uploads."""
    if parts is TrainedParts.FACTORS_AND_CORE:
        return slice_and_core_spec(spec, core_rank)
    return slice_spec(spec, parts, core_rank)


def without_cores(spec: AdapterSpec) -> AdapterSpec:
    """Return the spec of the global adapter for updates of this spec, which may hold cores beside their slices."""
    cores = slice_core_names((module.name for module in spec.modules), (tensor.name for tensor in spec.tensors))
    return AdapterSpec(spec.modules, tuple(each for each in spec.tensors if each.name not in cores)) if cores else spec


def name_of_core(module: str) -> str:
    """Return the wire name of a module's core matrix."""
    return f"{module}{CORE}"


def initial_cores(spec: AdapterSpec, rank: int, seed: int) -> Adapter:
    """Create the core-only adapter of round 0: zero core matrices, and non-LoRA tensors initialized as for LoRA.

    Raises WrongRank if a module is too narrow, or InvalidRequest if the adapter is too large.
    """
    check_rank(spec, rank)
    return Adapter({}, {**_zeros(rank, [module.name for module in spec.modules]), **initial_tensors(spec, seed)})


def core_spectra(tensors: Mapping[str, Array]) -> list[np.ndarray[tuple[int], np.dtype[np.float64]]]:
    """Return the singular values of each core matrix, which equal those of its layer's update."""
    cores = [tensor.astype(np.float64) for name, tensor in tensors.items() if name.endswith(CORE)]
    # This takes a quarter of the time of an SVD and is accurate enough for a report.
    return [np.sqrt(np.maximum(np.linalg.eigvalsh(core.T @ core)[::-1], 0.0)) for core in cores]


def as_lora(adapter: Adapter, spec: AdapterSpec, *, scaling: float) -> Adapter:
    """Convert a core-only adapter to effective LoRA factors (scaling 1), with the strongest directions first.

    `scaling` is the factor by which clients multiply U K V.
    """
    modules = {}
    tensors = dict(adapter.tensors)
    with single_threaded_blas():  # the result can depend on the number of BLAS threads
        for module in spec.modules:
            core = tensors.pop(name_of_core(module.name)).astype(np.float64)
            left, strengths, right = np.linalg.svd(core)
            fixed = directions(module, len(core))
            lora_B = fixed.lora_B @ (left * (scaling * strengths))
            modules[module.name] = Factors((right @ fixed.lora_A).astype(np.float32), lora_B.astype(np.float32))
    return Adapter(modules, tensors)


def from_lora(adapter: Adapter, spec: AdapterSpec) -> Adapter:
    """Convert factors made by `as_lora` back to core matrices of the same rank, for use with the same scaling."""
    cores = {}
    for module in spec.modules:
        fixed = directions(module, adapter.rank)
        factors = adapter.modules[module.name]
        core = (fixed.lora_B.T @ factors.lora_B) @ (factors.lora_A @ fixed.lora_A.T)
        cores[name_of_core(module.name)] = core.astype(np.float32)
    return Adapter({}, {**cores, **adapter.tensors})


def lora_rank_like(spec: AdapterSpec, rank: int) -> int:
    """Return the smallest LoRA rank with at least as many parameters as core matrices of this rank."""
    return ceil(len(spec.modules) * rank**2 / sum(m.out_features + m.in_features for m in spec.modules))


def directions(module: ModuleShape, rank: int) -> Factors:
    """Return a module's fixed bases, with V as lora_A and U as lora_B."""
    into, out = (f"{module.name}/{side}" for side in ("in", "out"))
    return Factors(_orthonormal(into, rank, module.in_features), _orthonormal(out, rank, module.out_features).T)


def with_zero_cores(update: Adapter, rank: int) -> Adapter:
    """Add zero core matrices to the update of a site that trained only its slice."""
    return Adapter(update.modules, {**update.tensors, **_zeros(rank, update.modules)})


def directions_of(module: str, factors: Factors) -> Factors:
    """Return the adapter's directions normalized to unit length: the bases of a core matrix trained with a slice.

    A column of lora_B that is still zero is replaced by the fixed direction with the same index.
    """
    lengths: Array = np.linalg.norm(factors.lora_B, axis=0).astype(np.float32)
    is_there = lengths > _MIN_COLUMN_NORM
    own = np.asarray(factors.lora_B / np.maximum(lengths, _MIN_COLUMN_NORM), np.float32)
    rows = factors.lora_A / np.linalg.norm(factors.lora_A, axis=1, keepdims=True)
    if not is_there.all():
        shape = ModuleShape(module, len(factors.lora_B), factors.lora_A.shape[1])
        own = np.where(is_there, own, directions(shape, factors.rank).lora_B)
    return Factors(rows, own)


def with_remainder(own: Factors, rest: Factors | None) -> Factors:
    """Return a module's slice followed by its remainder, if it has one."""
    return own if rest is None else Factors(np.vstack([own.lora_A, rest.lora_A]), np.hstack([own.lora_B, rest.lora_B]))


def strengths_of(factors: Factors) -> Array:
    """Return the strength of each direction: the norm of its lora_A row times the norm of its lora_B column."""
    lengths = np.linalg.norm(factors.lora_A, axis=1) * np.linalg.norm(factors.lora_B, axis=0)
    return np.asarray(lengths, np.float32)


def balanced(module: str, factors: Factors) -> Factors:
    """Split each direction's strength evenly between its two factors, which helps training with a core matrix.

    A direction of zero strength gets a small positive one, because two zero factors could never learn.
    """
    units = directions_of(module, factors)
    roots = np.sqrt(np.maximum(strengths_of(factors), MIN_STRENGTH)).astype(np.float32)
    return Factors(units.lora_A * roots[:, None], units.lora_B * roots)


def slice_core_names(modules: Iterable[str], tensors: Iterable[str]) -> frozenset[str]:
    """Return the names in `tensors` that are core matrices of these LoRA modules."""
    return frozenset(tensors) & {name_of_core(module) for module in modules}


def core_delta(module: str, previous: Factors, core: np.ndarray[Any, Any]) -> Array:
    """Return what a core matrix between the global factors' directions adds to their lora_B, [out_features, rank]."""
    delta = factored_core_delta(module, previous, core)
    return cast(Array, delta.lora_B @ delta.lora_A)


def factored_core_delta(module: str, previous: Factors, core: np.ndarray[Any, Any]) -> Factors:
    """Return two factors whose product is `core_delta`. The tall one is mostly the previous lora_B itself."""
    lengths = np.sqrt(np.einsum("ij,ij->j", previous.lora_B, previous.lora_B))
    if (lengths > _MIN_COLUMN_NORM).all():
        return Factors(core / lengths[:, None], previous.lora_B)
    return Factors(core, directions_of(module, previous).lora_B)


def _zeros(rank: int, modules: Iterable[str]) -> dict[str, Array]:
    return {name_of_core(module): np.zeros((rank, rank), np.float32) for module in modules}


def _orthonormal(name: str, rank: int, width: int) -> Array:
    """Return orthonormal rows of a cosine transform, with a pseudorandom sign for each column.

    No library's random number generator or decomposition is involved, so all sites compute the same rows up to the
    last bit, whichever libraries they have.
    """
    drawn = np.frombuffer(hashlib.shake_256(name.encode()).digest(9 * width), np.uint8)
    signs = np.where(drawn[:width] & 1, 1.0, -1.0)
    frequencies = np.argsort(drawn[width:].view("<u8"), kind="stable")[:rank].reshape(-1, 1)
    rows = np.cos(frequencies * (np.pi * (np.arange(width) + 0.5) / width))
    lengths = np.sqrt(np.where(frequencies > 0, width / 2, width))
    return np.asarray(rows * signs / lengths, np.float32)
