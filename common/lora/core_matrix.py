"""The core: one small matrix a layer, the same for every site, in the place of LoRA factors of its own rank.

A layer computes W x + U K V x. U and V are orthonormal directions that everybody can work out from the layer's name
and shape; K [rank, rank] alone is trained, sent and averaged. What a layer computes is linear in K: the mean of all K
does what the mean of all updates does, and no rank has owners. An adapter with cores has tensors, and no LoRA factors;
whoever takes it away gets it as LoRA.
"""

import hashlib
from collections.abc import Iterable, Mapping, Set
from math import ceil

import numpy as np
from threadpoolctl import threadpool_limits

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

_TRACE = 1e-4  # of strength, that a direction has at least
_NOTHING = np.float32(1e-6)  # a column of lora_B as short as this has no direction that two sides could agree on
CORE_STEP = 5.0  # how much farther a step moves a core beside a slice than a factor: one learning rate serves both


def core_spec(spec: AdapterSpec, rank: int) -> AdapterSpec:
    """What is trained of these layers: a core each, and all that is trained beside LoRA."""
    cores = tuple(TensorShape(name_of_core(module.name), (rank, rank)) for module in spec.modules)
    return AdapterSpec((), (*cores, *spec.tensors))


def taught_spec(spec: AdapterSpec, rank: int) -> AdapterSpec:
    """What a site sends that has trained a core beside its slice of an adapter of this rank."""
    return AdapterSpec(spec.modules, core_spec(spec, rank).tensors)


def name_of_core(module: str) -> str:
    """The wire name of a module's core."""
    return f"{module}{CORE}"


def initial_cores(spec: AdapterSpec, rank: int, seed: int) -> Adapter:
    """Round 0: every core is zero; what is trained beside them begins as beside LoRA factors.

    Raises WrongRank if a module is too narrow, InvalidRequest if the whole is too large.
    """
    check_rank(spec, rank)
    return Adapter({}, {**_zeros(rank, [module.name for module in spec.modules]), **initial_tensors(spec, seed)})


def core_spectra(tensors: Mapping[str, Array]) -> list[np.ndarray[tuple[int], np.dtype[np.float64]]]:
    """The singular values of every core, which are those of its layer's update."""
    cores = [tensor.astype(np.float64) for name, tensor in tensors.items() if name.endswith(CORE)]
    # A quarter of the time of an SVD, and as exact as a report needs.
    return [np.sqrt(np.maximum(np.linalg.eigvalsh(core.T @ core)[::-1], 0.0)) for core in cores]


def as_lora(adapter: Adapter, spec: AdapterSpec, *, scaling: float) -> Adapter:
    """The same as LoRA factors of these layers: effective (scaling 1), the strongest directions first.

    `scaling` is what the clients multiply U K V by.
    """
    modules, tensors = {}, dict(adapter.tensors)
    with threadpool_limits(limits=1):  # bits can depend on the number of BLAS threads
        for module in spec.modules:
            core = tensors.pop(name_of_core(module.name)).astype(np.float64)
            left, strengths, right = np.linalg.svd(core)
            fixed = directions(module, len(core))
            lora_B = fixed.lora_B @ (left * (scaling * strengths))
            modules[module.name] = Factors((right @ fixed.lora_A).astype(np.float32), lora_B.astype(np.float32))
    return Adapter(modules, tensors)


def from_lora(adapter: Adapter, spec: AdapterSpec) -> Adapter:
    """The inverse, of factors that as_lora made: cores of their rank, which clients multiply by the same scaling."""
    cores = {}
    for module in spec.modules:
        fixed, factors = directions(module, adapter.rank), adapter.modules[module.name]
        core = (fixed.lora_B.T @ factors.lora_B) @ (factors.lora_A @ fixed.lora_A.T)
        cores[name_of_core(module.name)] = core.astype(np.float32)
    return Adapter({}, {**cores, **adapter.tensors})


def lora_rank_like(spec: AdapterSpec, rank: int) -> int:
    """The least LoRA rank whose factors hold as many numbers as the cores of this rank."""
    return ceil(len(spec.modules) * rank**2 / sum(m.out_features + m.in_features for m in spec.modules))


def directions(module: ModuleShape, rank: int) -> Factors:
    """V as lora_A and U as lora_B."""
    into, out = (f"{module.name}/{side}" for side in ("in", "out"))
    return Factors(_orthonormal(into, rank, module.in_features), _orthonormal(out, rank, module.out_features).T)


def with_idle_cores(update: Adapter, rank: int) -> Adapter:
    """What a site sends that has trained its slice alone: cores that change nothing."""
    return Adapter(update.modules, {**update.tensors, **_zeros(rank, update.modules)})


def directions_of(module: str, factors: Factors) -> Factors:
    """The adapter's own directions in unit length, between which a core beside slices lies.

    Where lora_B has nothing yet, there is the fixed direction of this index.
    """
    lengths: Array = np.linalg.norm(factors.lora_B, axis=0).astype(np.float32)
    is_there = lengths > _NOTHING
    own = np.asarray(factors.lora_B / np.maximum(lengths, _NOTHING), np.float32)
    rows = factors.lora_A / np.linalg.norm(factors.lora_A, axis=1, keepdims=True)
    if not is_there.all():
        shape = ModuleShape(module, len(factors.lora_B), factors.lora_A.shape[1])
        own = np.where(is_there, own, directions(shape, factors.rank).lora_B)
    return Factors(rows, own)


def strengths_of(factors: Factors) -> Array:
    """How much each direction changes: the length of its row of lora_A times that of its column of lora_B."""
    lengths = np.linalg.norm(factors.lora_A, axis=1) * np.linalg.norm(factors.lora_B, axis=0)
    return np.asarray(lengths, np.float32)


def balanced(module: str, factors: Factors) -> Factors:
    """The same with the strength of each direction shared by its two factors, which serves training beside a core.

    A direction without strength gets a trace of it: with two factors of zero it could never learn.
    """
    units = directions_of(module, factors)
    roots = np.sqrt(np.maximum(strengths_of(factors), _TRACE)).astype(np.float32)
    return Factors(units.lora_A * roots[:, None], units.lora_B * roots)


def started_from(adapter: Adapter) -> Adapter:
    """An effective global adapter as clients begin with it that train a core beside their slices."""
    modules = {name: balanced(name, factors) for name, factors in adapter.modules.items()}
    return with_idle_cores(Adapter(modules, adapter.tensors), adapter.rank)


def cores_beside(modules: Iterable[str], tensors: Iterable[str]) -> frozenset[str]:
    """The tensors that are cores beside slices of these modules."""
    return frozenset(tensors) & {name_of_core(module) for module in modules}


def step_of(tensor: str, cores: Set[str]) -> float:
    """How much farther than a factor a step moves this tensor, given which ones are cores beside slices."""
    return CORE_STEP if tensor in cores else 1.0


def taught_to(module: str, previous: Factors, core: Array) -> Array:
    """What a core between the directions of the global factors adds to their lora_B, [out_features, rank]."""
    return directions_of(module, previous).lora_B @ core


def _zeros(rank: int, modules: Iterable[str]) -> dict[str, Array]:
    return {name_of_core(module): np.zeros((rank, rank), np.float32) for module in modules}


def _orthonormal(name: str, rank: int, width: int) -> Array:
    """Rows of a cosine transform whose columns have signs of their own: no library's random numbers, no decomposition.

    So every site, whatever its libraries, has the same rows but for the last bit.
    """
    drawn = np.frombuffer(hashlib.shake_256(name.encode()).digest(9 * width), np.uint8)
    signs = np.where(drawn[:width] & 1, 1.0, -1.0)
    frequencies = np.argsort(drawn[width:].view("<u8"), kind="stable")[:rank].reshape(-1, 1)
    rows = np.cos(frequencies * (np.pi * (np.arange(width) + 0.5) / width))
    lengths = np.sqrt(np.where(frequencies > 0, width / 2, width))
    return np.asarray(rows * signs / lengths, np.float32)
