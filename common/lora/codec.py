"""Strict, canonical encoding of adapters as safetensors bytes.

The spec, the rank and the wire dtype determine an adapter's names, shapes and dtype. Its header and exact size are
therefore known before the first byte arrives. A file is accepted only if its header matches byte for byte, which
rules out extra names, duplicates, padding and alternative encodings of the same adapter.
"""

import hashlib
import math
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property
from pathlib import Path
from typing import Any, BinaryIO

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

from raflora.common.errors import NotFinite, OutOfBounds, WrongSize
from raflora.common.lora.adapter import Adapter, AdapterSpec, Array, Factors
from raflora.common.lora.tensor_file import TensorFile, check_header, start_bytes

MAX_MAGNITUDE = 1e4  # far above any trained factor; products of such factors stay finite in float32
_LARGEST = float(np.finfo(np.float32).max)
_CHECKED_BLOCK = 1 << 20  # values checked at a time; limits the memory that a check needs


class WireDtype(StrEnum):
    """The dtype of tensors in transit. bfloat16 halves the size and adds an error of about 1e-3 to the product."""

    FLOAT32 = "float32"
    BFLOAT16 = "bfloat16"
    FLOAT16 = "float16"

    @property
    def number_bytes(self) -> int:
        """The size of one value in bytes."""
        return _NUMPY[self].itemsize


_NUMPY: Mapping[WireDtype, np.dtype[Any]] = {
    WireDtype.FLOAT32: np.dtype("<f4"),
    WireDtype.BFLOAT16: np.dtype(ml_dtypes.bfloat16),
    WireDtype.FLOAT16: np.dtype("<f2"),
}
_SAFETENSORS = {WireDtype.FLOAT32: "F32", WireDtype.BFLOAT16: "BF16", WireDtype.FLOAT16: "F16"}


@dataclass(frozen=True)
class Layout(TensorFile):
    """The file layout of an adapter with a given spec, rank and dtype."""

    spec: AdapterSpec
    rank: int
    dtype: WireDtype = WireDtype.FLOAT32

    @cached_property
    def shapes(self) -> Mapping[str, tuple[int, ...]]:
        """Tensor shapes by wire name, in file order."""
        shapes: dict[str, tuple[int, ...]] = {t.name: t.shape for t in self.spec.tensors}
        for module in self.spec.modules:
            shapes[name_of_lora_A(module.name)] = (self.rank, module.in_features)
            shapes[name_of_lora_B(module.name)] = (module.out_features, self.rank)
        return dict(sorted(shapes.items()))

    @property
    def dtype_code(self) -> str:
        """The safetensors name of the dtype."""
        return _SAFETENSORS[self.dtype]

    @property
    def whats(self) -> str:
        """A description of the file's content for error messages."""
        return f"rank {self.rank} in {self.dtype}"


def name_of_lora_A(module: str) -> str:
    """Return the wire name of a module's lora_A."""
    return f"{module}.lora_A"


def name_of_lora_B(module: str) -> str:
    """Return the wire name of a module's lora_B."""
    return f"{module}.lora_B"


def encode(adapter: Adapter, dtype: WireDtype = WireDtype.FLOAT32) -> bytes:
    """Encode an adapter in canonical form. Raises NotFinite if a value is not finite or overflows the dtype."""
    layout = Layout(adapter.spec, adapter.rank, dtype)
    arrays = _by_wire_name(adapter)
    content = b"".join([layout.header, *(_bytes_of(_in_dtype(arrays[name], dtype)) for name in layout.shapes)])
    _check_finite(content, layout, _to_be_sent_in(dtype))
    return content


def encoded_pieces(adapter: Adapter, dtype: WireDtype = WireDtype.FLOAT32) -> list[bytes | memoryview]:
    """Encode an adapter as a list of its header and tensors. Tensors that already have this dtype are not copied."""
    layout = Layout(adapter.spec, adapter.rank, dtype)
    arrays = _by_wire_name(adapter)
    return [layout.header, *(to_wire(arrays[name], dtype, name) for name in layout.shapes)]


def decode(content: bytes | memoryview, layout: Layout, whose: str) -> Adapter:
    """Decode an adapter.

    Raises WrongSize, AdapterMismatch or NotFinite. `whose` names the source of the bytes in the error message.
    """
    view = memoryview(content)
    check_header(bytes(view[: start_bytes(layout)]), view.nbytes, layout, whose)
    _check_finite(view, layout, whose)
    arrays = {name: _raw(view, layout, name).astype(np.float32).reshape(shape) for name, shape in layout.shapes.items()}
    modules = {
        m.name: Factors(arrays[name_of_lora_A(m.name)], arrays[name_of_lora_B(m.name)]) for m in layout.spec.modules
    }
    tensors = {tensor.name: arrays[tensor.name] for tensor in layout.spec.tensors}
    return Adapter(modules, tensors)


def check_file(path: Path, layout: Layout, whose: str) -> None:
    """Validate an update file in bounded memory, with all checks of `decode` plus a limit on magnitudes.

    Raises the same errors as `decode`, and OutOfBounds if a value exceeds MAX_MAGNITUDE.
    """
    check_layout(path, layout, whose)
    with path.open("rb") as file:
        for name in layout.shapes:
            for start, block in blocks_of(file, layout, name):
                _check_accepted(block, name, whose, start)


def check_layout(path: Path, layout: Layout, whose: str) -> None:
    """Raise AdapterMismatch or WrongSize unless the file has this header and size."""
    with path.open("rb") as file:
        check_header(file.read(start_bytes(layout)), os.fstat(file.fileno()).st_size, layout, whose)


def blocks_of(file: BinaryIO, layout: Layout, name: str) -> Iterator[tuple[int, np.ndarray[Any, np.dtype[Any]]]]:
    """Yield one tensor's values in blocks of the wire dtype, each with the index of its first value.

    The file is read rather than memory-mapped because it may be larger than the reader's memory limit.
    Raises WrongSize if the file is truncated.
    """
    count = math.prod(layout.shapes[name])
    dtype = _NUMPY[layout.dtype]
    for start in range(0, count, _CHECKED_BLOCK):
        length = min(_CHECKED_BLOCK, count - start) * dtype.itemsize
        raw = os.pread(file.fileno(), length, layout.offsets[name] + start * dtype.itemsize)
        if len(raw) != length:
            raise WrongSize(f"{name}: the file ends inside this tensor")
        yield start, np.frombuffer(raw, dtype=dtype)


def read_part(
    file: BinaryIO, layout: Layout, name: str, *, rows: tuple[int, int], columns: tuple[int, int]
) -> NDArray[np.float64]:
    """Read a submatrix from a validated file. `rows` and `columns` are half-open ranges.

    Raises WrongSize if the file is truncated.
    """
    dtype = _NUMPY[layout.dtype]
    width = layout.shapes[name][1]
    if columns == (0, width):  # full rows are contiguous, so one read is enough
        rows, columns, width, shape = (0, 1), (rows[0] * width, rows[1] * width), 0, (rows[1] - rows[0], width)
    else:
        shape = (rows[1] - rows[0], columns[1] - columns[0])
    length = (columns[1] - columns[0]) * dtype.itemsize
    starts = (layout.offsets[name] + (row * width + columns[0]) * dtype.itemsize for row in range(*rows))
    raw = b"".join(os.pread(file.fileno(), length, start) for start in starts)
    if len(raw) != math.prod(shape) * dtype.itemsize:
        raise WrongSize(f"{name}: the file ends inside this tensor")
    return np.frombuffer(raw, dtype=dtype).astype(np.float64).reshape(shape)


def check_numbers(content: bytes | memoryview, layout: Layout, whose: str) -> None:
    """Run the value checks of `check_file` on bytes whose header is known to match the layout.

    Raises NotFinite, or OutOfBounds if a value exceeds MAX_MAGNITUDE.
    """
    if _are_within(content, layout, MAX_MAGNITUDE):
        return
    for name in layout.shapes:
        raw = _raw(content, layout, name)
        for start in range(0, raw.size, _CHECKED_BLOCK):
            _check_accepted(raw[start : start + _CHECKED_BLOCK], name, whose, start)


@dataclass(frozen=True)
class StoredAdapter:
    """An adapter in a file, which is read one module at a time."""

    path: Path
    layout: Layout


def module_in(adapter: Adapter | StoredAdapter, name: str) -> Factors:
    """Return one module of an adapter in memory or on disk."""
    return adapter.modules[name] if isinstance(adapter, Adapter) else read_module(adapter.path, adapter.layout, name)


def only_module(adapter: Adapter | StoredAdapter, name: str) -> Adapter | StoredAdapter:
    """Return an adapter that holds this module and is cheap to send to another process."""
    return Adapter({name: adapter.modules[name]}, {}) if isinstance(adapter, Adapter) else adapter


def tensor_in(adapter: Adapter | StoredAdapter, name: str) -> Array:
    """Return one fully trained tensor of an adapter in memory or on disk."""
    return adapter.tensors[name] if isinstance(adapter, Adapter) else read_tensor(adapter.path, adapter.layout, name)


def change_of(
    name: str,
    began: Adapter | StoredAdapter,
    ended: Adapter | StoredAdapter,
    dtype: type[np.floating[Any]] = np.float32,
) -> NDArray[Any]:
    """Return the difference of a factor, given by its wire name, between two adapters of one rank. Raises NotFinite."""
    with np.errstate(invalid="ignore"):
        change: NDArray[Any] = np.subtract(_raw_factor(ended, name), _raw_factor(began, name), dtype=dtype)
    _check_values(change.reshape(-1), name, "the change")
    return change


def read_module(path: Path, layout: Layout, module: str, whose: str = "") -> Factors:
    """Read one module from a file that was validated when it was stored, without reading the rest."""
    names = name_of_lora_A(module), name_of_lora_B(module)
    return Factors(*(_read(path, layout, name, whose or path.name) for name in names))


def read_into(path: Path, layout: Layout, name: str, target: Array) -> None:
    """Fill a contiguous float32 array with one tensor of a validated file, without checking the values.

    The file is read rather than memory-mapped, so only `target` takes up memory. Raises WrongSize if the file ends
    inside the tensor.
    """
    with path.open("rb", buffering=0) as file:
        if layout.dtype is WireDtype.FLOAT32:
            _fill(file, target, layout.offsets[name], name)
            return
        numbers = target.reshape(-1)
        for start, block in blocks_of(file, layout, name):
            numbers[start : start + len(block)] = block


def read_tensor(path: Path, layout: Layout, name: str) -> Array:
    """Read one non-LoRA tensor from a validated file."""
    return _read(path, layout, name, whose=path.name)


def to_wire(array: Array, dtype: WireDtype, name: str) -> memoryview:
    """Return one tensor's bytes. Raises NotFinite."""
    raw = _in_dtype(array, dtype)
    _check_values(raw, name, _to_be_sent_in(dtype))
    return _bytes_of(raw)


def from_wire(content: memoryview, dtype: WireDtype, name: str, whose: str) -> Array:
    """Return the values in one tensor's bytes, without a shape. Raises NotFinite or OutOfBounds."""
    raw = np.frombuffer(content, _NUMPY[dtype])
    _check_accepted(raw, name, whose, 0)
    return raw.astype(np.float32)


def rounded_to(values: Array, dtype: WireDtype) -> Array:
    """Return values within MAX_MAGNITUDE as they arrive in this dtype."""
    return values.astype(_NUMPY[dtype], copy=False).astype(np.float32, copy=False)


def digest_of(content: bytes | memoryview) -> str:
    """Return the hex SHA-256 that identifies these bytes."""
    return hashlib.sha256(content).hexdigest()


def _raw_factor(adapter: Adapter | StoredAdapter, name: str) -> NDArray[Any]:
    if isinstance(adapter, Adapter):
        module = name.rpartition(".")[0]
        factors = adapter.modules[module]
        return factors.lora_A if name == name_of_lora_A(module) else factors.lora_B
    raw = np.empty(adapter.layout.shapes[name], _NUMPY[adapter.layout.dtype])
    with adapter.path.open("rb", buffering=0) as file:
        _fill(file, raw.view(np.uint8), adapter.layout.offsets[name], name)
    return raw


def _fill(file: BinaryIO, target: NDArray[Any], offset: int, name: str) -> None:
    view = memoryview(target.data).cast("B")
    while view:
        length = os.preadv(file.fileno(), [view], offset)
        if length == 0:
            raise WrongSize(f"{name}: the file ends inside this tensor")
        view = view[length:]
        offset = offset + length


def _read(path: Path, layout: Layout, name: str, whose: str) -> Array:
    array = np.empty(layout.shapes[name], np.float32)
    read_into(path, layout, name, array)
    _check_values(array.reshape(-1), name, whose)
    return array


def _bytes_of(raw: np.ndarray[Any, np.dtype[Any]]) -> memoryview:
    return raw.view(np.uint8).data


def _in_dtype(array: Array, dtype: WireDtype) -> np.ndarray[Any, np.dtype[Any]]:
    with np.errstate(over="ignore"):
        return np.ascontiguousarray(array.astype(_NUMPY[dtype], order="C", copy=False)).reshape(-1)


def _to_be_sent_in(dtype: WireDtype) -> str:
    return f"adapter to be sent in {dtype}"


def _by_wire_name(adapter: Adapter) -> dict[str, Array]:
    arrays = dict(adapter.tensors)
    for name, factors in adapter.modules.items():
        arrays[name_of_lora_A(name)] = factors.lora_A
        arrays[name_of_lora_B(name)] = factors.lora_B
    return arrays


def _raw(content: bytes | memoryview, layout: Layout, name: str) -> np.ndarray[Any, np.dtype[Any]]:
    count = math.prod(layout.shapes[name])
    return np.frombuffer(content, dtype=_NUMPY[layout.dtype], count=count, offset=layout.offsets[name])


def extreme_of(block: np.ndarray[Any, np.dtype[Any]]) -> float:
    """Return the largest magnitude, or NaN if any value is NaN. Two passes avoid the copy that `abs` would make."""
    if block.dtype.itemsize == 2:  # without their sign bits, floats are ordered like integers, and NaN comes last
        positive = int(block.view(np.int16).max(initial=0))
        negative = int(block.view(np.uint16).max(initial=0)) - 0x8000
        block = np.array([max(positive, negative)], np.uint16).view(block.dtype)
    numbers = block.astype(np.float32, copy=False)
    with np.errstate(invalid="ignore"):  # treat a signaling NaN like any other NaN, without a warning
        # Both max and min are NaN if any value is.
        return max(float(numbers.max(initial=0.0)), -float(numbers.min(initial=0.0)))


def is_within(values: np.ndarray[Any, np.dtype[Any]], most: float = _LARGEST) -> bool:
    """Return whether no value is NaN or above this magnitude. Their length is faster to compute, and mostly less."""
    flat = values.ravel("K")
    return (flat.dtype == np.float32 and float(np.vdot(flat, flat)) < most**2 / 2) or extreme_of(flat) <= most


def _are_within(content: bytes | memoryview, layout: Layout, most: float) -> bool:
    """Return whether no magnitude in the file exceeds `most`. One scan is much faster than one per small tensor."""
    numbers = np.frombuffer(content, dtype=_NUMPY[layout.dtype], offset=len(layout.header))
    return all(is_within(numbers[at : at + _CHECKED_BLOCK], most) for at in range(0, numbers.size, _CHECKED_BLOCK))


def _check_finite(content: bytes | memoryview, layout: Layout, whose: str) -> None:
    if not _are_within(content, layout, _LARGEST):
        for name in layout.shapes:
            _check_values(_raw(content, layout, name), name, whose)


def _check_accepted(block: np.ndarray[Any, np.dtype[Any]], name: str, whose: str, first: int) -> None:
    if not is_within(block, MAX_MAGNITUDE):
        _check_values(block, name, whose, first)
        _check_magnitude(block, name, whose, first)


def _check_values(raw: np.ndarray[Any, np.dtype[Any]], name: str, whose: str, first: int = 0) -> None:
    for start in range(0, raw.size, _CHECKED_BLOCK):
        block = raw[start : start + _CHECKED_BLOCK]
        if not is_within(block):
            with np.errstate(invalid="ignore"):
                index = start + int(np.argmin(np.isfinite(block)))
            raise NotFinite(
                f"{whose}: {name} holds {raw[index]} at index {first + index}; only finite numbers are accepted"
            )


def _check_magnitude(raw: np.ndarray[Any, np.dtype[Any]], name: str, whose: str, first: int = 0) -> None:
    for start in range(0, raw.size, _CHECKED_BLOCK):
        block = np.abs(raw[start : start + _CHECKED_BLOCK].astype(np.float32))
        if block.max(initial=0.0) > MAX_MAGNITUDE:
            index = start + int(block.argmax())
            raise OutOfBounds(
                f"{whose}: {name} holds {raw[index]} at index {first + index}; at most {MAX_MAGNITUDE:g} is accepted"
            )
