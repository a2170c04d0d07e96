"""The remainder: what the global adapter holds above a client's rank, frozen and coarse.

A client that computes with its slice and the remainder computes with the whole adapter; it trains the slice alone.
Numbers take 8/3 bits and a scale for every few hundred: `(code - 2) * scale` with codes from 0 to 5, three a byte.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from math import ceil
from types import MappingProxyType
from typing import TypeAlias

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

from raflora.common.errors import AdapterMismatch, NotFinite, OutOfBounds
from raflora.common.lora.adapter import Adapter, AdapterSpec, Array, Factors
from raflora.common.lora.codec import MAX_MAGNITUDE, name_of_lora_A, name_of_lora_B
from raflora.common.lora.tensor_file import TensorFile, check_header, start_bytes

Codes: TypeAlias = NDArray[np.uint8]
Remainder: TypeAlias = Mapping[str, Factors]  # by module: effective, of the directions above a rank
NO_REMAINDER: Remainder = MappingProxyType({})

_LEVELS = 6
_ZERO = 2  # the code of nothing: three steps lead to one side, two to the other
_PER_BYTE = 3
_BYTES = _LEVELS**_PER_BYTE  # that three codes can make
_LONGEST_BLOCK = 384  # numbers that share a scale: one outlier coarsens no more than these
_SCALE, _SCALE_BYTES = np.dtype(ml_dtypes.bfloat16), 2
# The farthest number of a block lies so many steps from zero. Beyond the last code, and so cut to it: the others are
# then less coarse, and of normally distributed numbers a quarter less is lost (7 to 9 % of the energy).
_STEPS_TO_FARTHEST = 3.75
_NUMBERS_AT_ONCE = 1 << 15  # roughly, so that they stay in the processor's cache
# The three codes of every byte, as steps from zero: of a number in the block's first third, its second and its last.
_STEPS = [(np.arange(_BYTES) // _LEVELS**place % _LEVELS - _ZERO).astype(np.float32) for place in range(_PER_BYTE)]


@dataclass(frozen=True)
class _Blocks:
    """How the numbers of one direction are divided, so that none of the parts is much shorter."""

    width: int  # numbers

    @property
    def count(self) -> int:
        return ceil(self.width / _LONGEST_BLOCK)

    @property
    def codes_bytes(self) -> int:
        return ceil(self.width / self.count / _PER_BYTE)

    @property
    def numbers(self) -> int:
        """Of a block; the last one may hold some that are not the direction's."""
        return self.codes_bytes * _PER_BYTE

    @property
    def size_bytes(self) -> int:
        """Of a direction."""
        return self.count * (_SCALE_BYTES + self.codes_bytes)


@dataclass(frozen=True)
class RemainderLayout(TensorFile):
    """Where the directions from `rank` on stand in their file; lora_B by direction, as lora_A."""

    spec: AdapterSpec
    rank: int  # of the slice that goes with it
    global_rank: int

    @cached_property
    def shapes(self) -> Mapping[str, tuple[int, ...]]:
        """Of the codes and scales, by wire name, in file order."""
        above = self.global_rank - self.rank
        shapes = {name: (above, _Blocks(width).size_bytes) for name, width in _widths(self.spec)}
        return dict(sorted(shapes.items()))

    @property
    def dtype_code(self) -> str:
        """Codes and scales are bytes."""
        return "U8"

    @property
    def number_bytes(self) -> int:
        """One."""
        return 1

    @property
    def whats(self) -> str:
        """For messages."""
        return f"the remainder of the ranks {self.rank + 1} to {self.global_rank}"


@dataclass(frozen=True)
class CoarseAdapter:
    """A whole effective adapter in coarse numbers, of which any client's remainder is a part."""

    spec: AdapterSpec
    codes: Mapping[str, Codes]  # by wire name, a row a direction

    def remainder(self, rank: int) -> list[bytes | memoryview]:
        """The file that goes with a slice of this rank, in pieces."""
        global_rank = len(next(iter(self.codes.values())))
        layout = RemainderLayout(self.spec, rank, global_rank)
        return [layout.header, *(self.codes[name][rank:].reshape(-1).data for name in layout.shapes)]


def coarsened(adapter: Adapter) -> CoarseAdapter:
    """The adapter's factors in coarse numbers. What is trained beside them travels whole with every slice."""
    codes = {}
    for name, factors in adapter.modules.items():
        codes[name_of_lora_A(name)] = _coarse(factors.lora_A)
        codes[name_of_lora_B(name)] = _coarse(factors.lora_B.T)
    return CoarseAdapter(adapter.spec, codes)


def decode_remainder(content: bytes | memoryview, layout: RemainderLayout, whose: str) -> Remainder:
    """The effective factors of every module above the client's rank.

    Raises AdapterMismatch or WrongSize for another file, NotFinite or OutOfBounds for impossible numbers in it.
    """
    view = memoryview(content)
    check_header(bytes(view[: start_bytes(layout)]), view.nbytes, layout, whose)

    def read(name: str, width: int) -> Array:
        rows, size_bytes = layout.shapes[name]
        codes = np.frombuffer(view, np.uint8, rows * size_bytes, layout.offsets[name]).reshape(rows, size_bytes)
        return _fine(codes, width, f"{whose}: {name}")

    return {
        module.name: Factors(
            read(name_of_lora_A(module.name), module.in_features),
            read(name_of_lora_B(module.name), module.out_features).T,
        )
        for module in layout.spec.modules
    }


def _widths(spec: AdapterSpec) -> Iterable[tuple[str, int]]:
    for module in spec.modules:
        yield name_of_lora_A(module.name), module.in_features
        yield name_of_lora_B(module.name), module.out_features


def _coarse(matrix: Array) -> Codes:
    """A row of codes and scales for every row of numbers."""
    rows, width = matrix.shape
    blocks = _Blocks(width)
    coarse = np.empty((rows, blocks.count, blocks.size_bytes // blocks.count), np.uint8)
    step = max(1, _NUMBERS_AT_ONCE // width)
    numbers = np.zeros((min(step, rows), blocks.count * blocks.numbers), np.float32)
    for start in range(0, rows, step):
        part = matrix[start : start + step]
        numbers[: len(part), :width] = part
        numbers[:, width:] = 0.0
        _pack(numbers[: len(part)].reshape(len(part), blocks.count, -1), coarse[start : start + step])
    return coarse.reshape(rows, -1)


def _pack(blocks: Array, coarse: Codes) -> None:
    """Writes the scale and the codes of every block; its numbers are used up."""
    high, low = blocks.max(axis=2, keepdims=True), blocks.min(axis=2, keepdims=True)
    # With the sign of the farthest number, which then lies on the side that has the more codes.
    scales = (np.where(high >= -low, high, low) / np.float32(_STEPS_TO_FARTHEST)).astype(_SCALE)
    coarse[:, :, :_SCALE_BYTES] = scales.view(np.uint8)
    rounded = scales.astype(np.float32)
    blocks *= np.divide(1, rounded, out=np.zeros_like(rounded), where=np.abs(rounded) > np.finfo(np.float32).tiny)
    blocks += _ZERO + 0.5  # so that cutting off the fraction rounds
    np.clip(blocks, 0, _LEVELS - 0.5, out=blocks)
    codes = blocks.astype(np.uint8)
    third = codes.shape[2] // _PER_BYTE
    packed = codes[:, :, 2 * third :]
    for place in (1, 0):
        packed *= _LEVELS
        packed += codes[:, :, place * third : (place + 1) * third]
    coarse[:, :, _SCALE_BYTES:] = packed


def _fine(codes: Codes, width: int, whose: str) -> Array:
    """The inverse, as near as it gets."""
    blocks = _Blocks(width)
    parts = codes.reshape(len(codes), blocks.count, -1)
    scales = np.ascontiguousarray(parts[:, :, :_SCALE_BYTES]).view(_SCALE).astype(np.float32)
    if not np.isfinite(scales).all():
        raise NotFinite(f"{whose} holds a scale that is no finite number")
    if np.abs(scales).max(initial=0.0) > MAX_MAGNITUDE:
        raise OutOfBounds(f"{whose} holds a scale of {np.abs(scales).max():g}; at most {MAX_MAGNITUDE:g} is accepted")
    packed = parts[:, :, _SCALE_BYTES:]
    if packed.max(initial=0) >= _BYTES:
        raise AdapterMismatch(f"{whose} holds a byte that stands for no numbers; the file is damaged")
    numbers = np.concatenate([steps[packed] for steps in _STEPS], axis=2)
    numbers *= scales
    return numbers.reshape(len(codes), -1)[:, :width]
