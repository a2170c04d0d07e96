"""LoRA adapters as immutable values: their structure (AdapterSpec) and their weights (Adapter).

This module knows nothing about files, PEFT's key names or aggregation methods. Arrays are float32 and read-only.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from math import floor, prod

import numpy as np
from numpy.typing import NDArray

from raflora.common.errors import AdapterMismatch, InvalidRequest, WrongRank
from raflora.common.system.threads import in_threads, single_threaded_blas

Array = NDArray[np.float32]

MAX_TENSORS = 16_384  # more than any transformer has
MAX_NUMBERS = 1 << 30  # parameters per adapter; limits the memory that a peer's spec can make us allocate
MAX_DIMENSION = 1 << 24
MAX_AXES = 8
MAX_NAME_CHARS = 512
CORE = ".core"  # name suffix of a core matrix tensor (see raflora.common.lora.core_matrix)
_SEEDED_TENSOR_STD = 0.02  # the initializer_range that transformers uses for classification heads


@dataclass(frozen=True, order=True)
class ModuleShape:
    """One adapted linear layer."""

    name: str
    out_features: int
    in_features: int


@dataclass(frozen=True, order=True)
class TensorShape:
    """A fully trained tensor, such as the weight of a classification head."""

    name: str
    shape: tuple[int, ...]


@dataclass(frozen=True)
class AdapterSpec:
    """The names and shapes of all trained modules and tensors, independent of rank and sorted by name."""

    modules: tuple[ModuleShape, ...]
    tensors: tuple[TensorShape, ...] = ()

    def __post_init__(self) -> None:
        object.__setattr__(self, "modules", tuple(sorted(self.modules)))
        object.__setattr__(self, "tensors", tuple(sorted(self.tensors)))
        names = [m.name for m in self.modules] + [t.name for t in self.tensors]
        if not self.modules and not any(tensor.name.endswith(CORE) for tensor in self.tensors):
            raise InvalidRequest("adapter spec: no adapted module; at least one is needed")
        if len(names) > MAX_TENSORS:
            raise InvalidRequest(f"adapter spec: {len(names)} entries; at most {MAX_TENSORS} are allowed")
        if len(set(names)) != len(names):
            raise InvalidRequest("adapter spec: a name appears twice")
        # A tensor with one of these names would collide with a module's factor or with the file's metadata.
        reserved = {"__metadata__"} | {f"{m.name}.lora_{factor}" for m in self.modules for factor in "AB"}
        for name, shape in self._shapes():
            if name in reserved or not name.isprintable() or not 0 < len(name) <= MAX_NAME_CHARS:
                raise InvalidRequest(f"adapter spec: {name[:MAX_NAME_CHARS]!r} is not a valid name")
            if len(shape) > MAX_AXES or any(not 0 < size <= MAX_DIMENSION for size in shape):
                raise InvalidRequest(f"adapter spec: {name} has the invalid shape {shape[:MAX_AXES]}")
        self.check_size(1)

    def check_size(self, rank: int) -> None:
        """Raise InvalidRequest if an adapter of this rank would have more than MAX_NUMBERS parameters."""
        count = count_parameters(self, rank)
        if count > MAX_NUMBERS:
            raise InvalidRequest(f"adapter spec: {count} parameters at rank {rank}; at most {MAX_NUMBERS} are allowed")

    def _shapes(self) -> Iterable[tuple[str, tuple[int, ...]]]:
        yield from ((m.name, (m.out_features, m.in_features)) for m in self.modules)
        yield from ((t.name, t.shape) for t in self.tensors)

    @property
    def per_rank(self) -> int:
        """The number of LoRA parameters per rank."""
        return sum(module.in_features + module.out_features for module in self.modules)

    @cached_property
    def largest_rank(self) -> int:
        """The largest rank that fits every module, which is the smallest dimension of any module."""
        return min(min(m.out_features, m.in_features) for m in self.modules)


def count_parameters(spec: AdapterSpec, rank: int) -> int:
    """Return the number of parameters in an adapter of this rank."""
    return rank * spec.per_rank + sum(prod(tensor.shape) for tensor in spec.tensors)


@dataclass(frozen=True)
class Factors:
    """One module's LoRA factors: the update is scaling * lora_B @ lora_A."""

    lora_A: Array  # [rank, in_features]
    lora_B: Array  # [out_features, rank]

    def __post_init__(self) -> None:
        if self.lora_A.ndim != 2 or self.lora_B.ndim != 2 or self.lora_A.shape[0] != self.lora_B.shape[1]:
            raise AdapterMismatch(
                f"factors: lora_A {self.lora_A.shape} and lora_B {self.lora_B.shape} do not share a rank"
            )
        object.__setattr__(self, "lora_A", _frozen(self.lora_A))
        object.__setattr__(self, "lora_B", _frozen(self.lora_B))

    @property
    def rank(self) -> int:
        """The LoRA rank."""
        return int(self.lora_A.shape[0])


class LazyFactors(Mapping[str, Factors]):
    """Factors by module name that are loaded at every access, so that a large adapter is never in memory at once."""

    def __init__(self, spec: AdapterSpec, load: Callable[[ModuleShape], Factors]) -> None:
        self._modules = {module.name: module for module in spec.modules}
        self._load = load

    def __getitem__(self, name: str) -> Factors:
        return self._load(self._modules[name])

    def __iter__(self) -> Iterator[str]:
        return iter(self._modules)

    def __len__(self) -> int:
        return len(self._modules)


@dataclass(frozen=True)
class Adapter:
    """LoRA factors of a single rank plus fully trained tensors. Core matrices may take the place of the factors."""

    modules: Mapping[str, Factors]
    tensors: Mapping[str, Array]

    def __post_init__(self) -> None:
        ranks = {factors.rank for factors in self.modules.values()}
        ranks = ranks or {len(tensor) for name, tensor in self.tensors.items() if name.endswith(CORE)}
        if len(ranks) != 1:
            raise AdapterMismatch(f"adapter: modules have the ranks {sorted(ranks)}; exactly one is expected")
        tensors = {name: _frozen(tensor) for name, tensor in self.tensors.items()}
        object.__setattr__(self, "tensors", tensors)

    @property
    def rank(self) -> int:
        """The rank of every module."""
        if not self.modules:
            return next(len(tensor) for name, tensor in self.tensors.items() if name.endswith(CORE))
        return next(iter(self.modules.values())).rank

    @property
    def spec(self) -> AdapterSpec:
        """The adapter's names and shapes."""
        return AdapterSpec(
            tuple(ModuleShape(n, f.lora_B.shape[0], f.lora_A.shape[1]) for n, f in self.modules.items()),
            tuple(TensorShape(n, t.shape) for n, t in self.tensors.items()),
        )


@dataclass(frozen=True)
class MixedRankAdapter:
    """An adapter whose modules have different ranks, as produced by PEFT's `rank_pattern`."""

    modules: Mapping[str, Factors]
    tensors: Mapping[str, Array]

    @property
    def rank(self) -> int:
        """The largest rank of any module."""
        return max(factors.rank for factors in self.modules.values())


def slice_adapter(adapter: Adapter, rank: int, *, scaling: float) -> Adapter:
    """Return the first `rank` directions for a client that multiplies lora_B @ lora_A by `scaling`.

    The adapter holds effective updates (scaling 1), so lora_B is divided by the client's scaling. The client then
    computes exactly the first `rank` directions. Raises WrongRank if the adapter has fewer directions.
    """
    if not 0 < rank <= adapter.rank:
        raise WrongRank(f"rank slice {rank}: the global adapter has the ranks 1 to {adapter.rank}")
    divisor = np.float32(scaling)
    modules = {n: Factors(f.lora_A[:rank], f.lora_B[:, :rank] / divisor) for n, f in adapter.modules.items()}
    return Adapter(modules, adapter.tensors)


def shrunk_rank(rank: int, share: float) -> int:
    """Return floor(share * rank), which may be 0."""
    # Round first: 0.7 * 90 is 62.99999999999999 in floating point, but the result must be 63.
    return floor(round(share * rank, 9))


def effective(adapter: Adapter, *, scaling: float) -> Adapter:
    """Fold `scaling` into lora_B so that the product of the factors is the update. Inverts slice_adapter's scaling."""
    factor = np.float32(scaling)
    modules = {n: Factors(f.lora_A, f.lora_B * factor) for n, f in adapter.modules.items()}
    return Adapter(modules, adapter.tensors)


def check_rank(spec: AdapterSpec, rank: int) -> None:
    """Raise WrongRank if a module is too narrow for this global rank, or InvalidRequest if the adapter is too large."""
    if not spec.modules:
        raise InvalidRequest("adapter spec: no adapted module; at least one is needed")
    if not 0 < rank <= spec.largest_rank:
        narrow = min(spec.modules, key=lambda m: min(m.out_features, m.in_features))
        raise WrongRank(
            f"global rank {rank}: module {narrow.name} is {narrow.out_features} x {narrow.in_features}, "
            f"so at most rank {spec.largest_rank} fits; lower the rank or leave the module out"
        )
    spec.check_size(rank)


def initial_adapter(spec: AdapterSpec, rank: int, seed: int) -> Adapter:
    """Create the adapter of round 0: lora_B is zero and lora_A has seeded orthonormal rows.

    All slices are prefixes of the same lora_A, and every direction is trainable. Non-LoRA tensors with two or more
    dimensions are drawn from N(0, 0.02^2) and vectors are zero. This is the usual initialization of a classification
    head, done once here so that all clients start from the same values.

    Raises WrongRank if a module is too narrow, or InvalidRequest if the adapter is too large.
    """
    check_rank(spec, rank)
    # The result can depend on the number of BLAS threads, and extra threads do not speed up such narrow matrices.
    with single_threaded_blas():
        return Adapter(_initial_factors(spec, rank, seed), initial_tensors(spec, seed))


def _initial_factors(spec: AdapterSpec, rank: int, seed: int) -> dict[str, Factors]:
    def factors_of(module: ModuleShape) -> tuple[str, Factors]:
        gaussian = seeded_generator(module.name, seed).standard_normal((module.in_features, rank))
        orthonormal, triangle = np.linalg.qr(gaussian)
        rows = (orthonormal * np.sign(np.diag(triangle))).T
        return module.name, Factors(rows.astype(np.float32), np.zeros((module.out_features, rank), dtype=np.float32))

    return dict(in_threads(factors_of, spec.modules, num_values=rank * spec.per_rank))


def initial_tensors(spec: AdapterSpec, seed: int) -> dict[str, Array]:
    """Return the round-0 values of the non-LoRA tensors."""
    tensors = {}
    for tensor in spec.tensors:
        scale = _SEEDED_TENSOR_STD if len(tensor.shape) > 1 else 0.0
        values = scale * seeded_generator(tensor.name, seed).standard_normal(tensor.shape)
        tensors[tensor.name] = values.astype(np.float32)
    return tensors


def seeded_generator(name: str, seed: int) -> np.random.Generator:
    """Return a name's own random stream, so that adding a module or a client does not change the others' values."""
    stream = hashlib.sha256(f"{seed}/{name}".encode()).digest()
    return np.random.Generator(np.random.PCG64(int.from_bytes(stream[:16], "big")))


def _frozen(array: Array) -> Array:
    frozen = np.asarray(array, dtype=np.float32, order="C")
    if frozen.flags.writeable:
        frozen = frozen.view()
        frozen.flags.writeable = False
    return frozen
