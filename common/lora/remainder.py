"""The remainder: the directions of the global adapter above a client's rank, frozen and quantized.

With its slice and the remainder, a client runs the full adapter but trains only the slice. A value takes 8/3 bits,
plus one scale per block of a few hundred values. It decodes as `(code - 2) * scale`, with codes from 0 to 5 packed
three to a byte. This loses 7 to 9 % of the energy. A fine remainder also holds the error of those codes, quantized in
the same way, and loses under 1 % at twice the size. A ternary one has the values -1, 0 and 1, five to a byte. Its scale
keeps each direction's component along the true one, so its error is unbiased noise of about a quarter of the energy.

That holds for normally distributed values. Directions from a language model's activations have outliers, which can
triple the noise. A rotated remainder is therefore ternary after a fixed rotation that spreads each outlier over all
values of its direction, as in QuIP (arXiv 2307.13304).
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from hashlib import shake_128
from math import ceil
from types import MappingProxyType
from typing import Any, Literal, cast, get_args

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

from raflora.common.errors import AdapterMismatch, NotFinite, OutOfBounds
from raflora.common.lora.adapter import Adapter, AdapterSpec, Array, Factors, LazyFactors
from raflora.common.lora.codec import MAX_MAGNITUDE, Layout, decode, is_within, name_of_lora_A, name_of_lora_B
from raflora.common.lora.tensor_file import TensorFile, check_header, start_bytes
from raflora.common.system.threads import single_threaded_blas

type Codes = NDArray[np.uint8]
type Remainder = Mapping[str, Factors]  # by module, the effective factors of the directions above a rank
NO_REMAINDER: Remainder = MappingProxyType({})
Precision = Literal["coarse", "fine", "ternary", "rotated"]
Ternary = Literal["ternary", "rotated"]

_LONGEST_BLOCK = 384  # values that share a scale; an outlier reduces the precision of its own block only
_SCALE = np.dtype(ml_dtypes.bfloat16)
_SCALE_BYTES = 2
# The distance of a block's largest magnitude from zero, in steps. It lies beyond the last code and is clipped, which
# gives the other values finer steps. For normally distributed values this reduces the error by a quarter (7 to 9 % of
# the energy is lost).
_STEPS_TO_FARTHEST = 3.75
_BUFFERED_VALUES = 1024  # NumPy copies rows that are shorter than its buffer
_TERNARY_THRESHOLD = 0.75  # of a block's mean magnitude; the best for normally distributed values
_SMALLEST_SQUARED = 1e-15  # the squares of smaller values underflow in float32
_NARROWEST_TERNARY = 16  # narrower rows are coarse, or the two kinds of file could have the same size
_ROTATION_SEED = b"raflora rotated remainder"
_SAMPLE_SEED = b"raflora sampled columns"
_SAMPLE_PER_ROW = 32  # columns; a fit to them leaves 1/32 more of the energy unexplained
_MIN_SAMPLE = 1024


@dataclass(frozen=True)
class _Code:
    """The levels of a value, and their packing into bytes."""

    levels: int
    zero: int  # the code for 0
    per_byte: int

    @cached_property
    def squares(self) -> Codes:
        """The sum of the squared steps in each valid byte."""
        valid = np.arange(self.levels**self.per_byte, dtype=np.uint8)[:, None]
        return np.asarray(np.square(self.steps_of(valid)).sum(axis=1), np.uint8)

    def packed(self, steps: NDArray[np.int8]) -> Codes:
        """Invert `steps_of`."""
        count = steps.shape[2]
        codes = np.full((*steps.shape[:2], ceil(count / self.per_byte) * self.per_byte), self.zero, np.uint8)
        codes[:, :, :count] += steps.view(np.uint8)
        # NumPy is several times slower on interleaved views of one array than on contiguous ones.
        *lower, packed = codes.reshape(*codes.shape[:2], self.per_byte, -1).transpose(2, 0, 1, 3).copy()
        for part in reversed(lower):
            packed *= self.levels
            packed += part
        return np.asarray(packed)

    def steps_of(self, packed: Codes) -> NDArray[np.int8]:
        """Return the codes in the valid bytes of each block, as steps from zero."""
        codes = np.empty((*packed.shape[:-1], self.per_byte, packed.shape[-1]), np.uint8)
        packed = np.ascontiguousarray(packed)
        for place in range(self.per_byte):
            higher = packed // self.levels
            codes[..., place, :] = packed - higher * self.levels
            packed = higher
        codes -= self.zero
        return codes.view(np.int8).reshape(*packed.shape[:-1], -1)


_SIX_LEVELS = _Code(6, 2, 3)
_THREE_LEVELS = _Code(3, 1, 5)


@dataclass(frozen=True)
class _Blocks:
    """The division of one direction's values into blocks of nearly equal length."""

    width: int  # the number of values in the direction
    precision: Precision = "coarse"

    @property
    def code(self) -> _Code:
        is_ternary = self.precision in ("ternary", "rotated")
        return _THREE_LEVELS if is_ternary and self.width >= _NARROWEST_TERNARY else _SIX_LEVELS

    @property
    def count(self) -> int:
        return 1 if self.precision == "rotated" else ceil(self.width / _LONGEST_BLOCK)

    @property
    def codes_bytes(self) -> int:
        return ceil(self.width / self.count / self.code.per_byte)

    @property
    def numbers(self) -> int:
        """The number of values per block. The last block may include padding."""
        return self.codes_bytes * self.code.per_byte

    @property
    def size_bytes(self) -> int:
        """The encoded size of one direction."""
        return self.count * (_SCALE_BYTES + self.codes_bytes)


@dataclass(frozen=True)
class _Quantized:
    """The blocks of some directions. The steps of a ternary direction with one block have no padding."""

    scales: Array
    steps: NDArray[np.int8]
    floats: Array | None = None  # the steps again, if they have already been converted

    @property
    def values(self) -> Array:
        return self.steps.astype(np.float32) if self.floats is None else self.floats


@dataclass(frozen=True)
class RemainderLayout(TensorFile):
    """The file layout of the directions from `rank` up. lora_B is stored with one row per direction, like lora_A."""

    spec: AdapterSpec
    rank: int  # the rank of the matching slice
    global_rank: int
    precision: Precision = "coarse"  # if fine, each row of codes is followed by the codes of its error

    def with_size(self, size_bytes: int) -> RemainderLayout:
        """Return the layout of the first precision that has this size, or else this one."""
        return self.candidates(size_bytes)[0]

    def candidates(self, size_bytes: int) -> list[RemainderLayout]:
        """Return the layouts of all precisions that have this size, or else this one. No message names a precision."""
        layouts = (replace(self, precision=precision) for precision in get_args(Precision))
        return [layout for layout in layouts if layout.size_bytes == size_bytes] or [self]

    @property
    def suffix(self) -> str:
        """What follows a factor's wire name in the file. A rotated file may have the size of another kind."""
        return ".rotated" if self.precision == "rotated" else ""

    @property
    def num_parts(self) -> int:
        """The number of parts in a row."""
        return 2 if self.precision == "fine" else 1

    @cached_property
    def shapes(self) -> Mapping[str, tuple[int, ...]]:
        """The shapes of the packed codes and scales by tensor name, in file order."""
        above = self.global_rank - self.rank
        widths = sorted((name + self.suffix, width) for name, width in _widths(self.spec))
        return {name: (above, self.num_parts * _Blocks(width, self.precision).size_bytes) for name, width in widths}

    @property
    def whats(self) -> str:
        """A description of the file's content for error messages."""
        return f"the remainder of ranks {self.rank + 1} to {self.global_rank}"


@dataclass(frozen=True)
class QuantizedAdapter:
    """A full effective adapter in quantized form. Every client's remainder is a part of it."""

    spec: AdapterSpec
    codes: Mapping[str, Codes]  # by wire name, one row per direction
    precision: Precision = "coarse"

    def remainder(self, rank: int) -> list[bytes | memoryview]:
        """Return the remainder file for a slice of this rank, as a list of its header and tensors."""
        global_rank = len(next(iter(self.codes.values())))
        layout = RemainderLayout(self.spec, rank, global_rank, self.precision)
        names = (name.removesuffix(layout.suffix) for name in layout.shapes)
        return [layout.header, *(self.codes[name][rank:].reshape(-1).data for name in names)]


@single_threaded_blas()
def quantize_adapter(adapter: Adapter, precision: Precision = "coarse") -> QuantizedAdapter:
    """Quantize the adapter's factors. Non-LoRA tensors are left out because every slice includes them in full."""
    codes = {}
    for name, factors in adapter.modules.items():
        codes[name_of_lora_A(name)] = quantize_rows(factors.lora_A, precision)
        codes[name_of_lora_B(name)] = quantize_rows(factors.lora_B.T, precision)
    return QuantizedAdapter(adapter.spec, codes, precision)


def decode_remainder(content: bytes | memoryview, layout: RemainderLayout, whose: str) -> Remainder:
    """Decode a remainder of any precision into each module's effective factors above the client's rank.

    Raises AdapterMismatch or WrongSize if the file does not match the layout, and NotFinite or OutOfBounds if it
    contains invalid values.
    """
    view = memoryview(content)
    return dict(lazy_remainder(lambda start, length: view[start : start + length], view.nbytes, layout, whose))


def decode_exact_remainder(content: bytes, layout: RemainderLayout) -> Remainder:
    """Decode frozen directions that a site has stored as a float32 adapter. Raises the errors of `decode`."""
    ordinary = Layout(AdapterSpec(layout.spec.modules, ()), layout.global_rank - layout.rank)
    return decode(content, ordinary, "this site's frozen directions").modules


def lazy_remainder(
    read: Callable[[int, int], bytes | memoryview], size_bytes: int, layout: RemainderLayout, whose: str
) -> Remainder:
    """Like `decode_remainder`, but decode a module at each access. `read(start, length)` returns a part of the file.

    The whole file is checked before this returns. In float32, a remainder is 6 to 20 times as large as its file.
    """
    candidates = layout.candidates(size_bytes)
    layout = next((each for each in candidates if read(0, len(each.header)) == each.header), candidates[0])
    check_header(bytes(read(0, start_bytes(layout))), size_bytes, layout, whose)

    def parts_of(name: str) -> list[Codes]:
        name += layout.suffix
        rows, row_bytes = layout.shapes[name]
        codes = np.frombuffer(read(layout.offsets[name], rows * row_bytes), np.uint8).reshape(rows, row_bytes)
        return np.hsplit(codes, layout.num_parts)

    def values_of(name: str, width: int) -> Array:
        first, *error = (_dequantize(part, _Blocks(width, layout.precision)) for part in parts_of(name))
        return sum(error, first)

    for name, width in _widths(layout.spec):
        for part in parts_of(name):
            _check_codes(part, _Blocks(width, layout.precision), f"{whose}: {name}")
    return LazyFactors(
        layout.spec,
        lambda module: Factors(
            values_of(name_of_lora_A(module.name), module.in_features),
            values_of(name_of_lora_B(module.name), module.out_features).T,
        ),
    )


def quantize_rows(matrix: Array, precision: Precision) -> Codes:
    """Quantize each row of the matrix to a row of a remainder."""
    if precision == "fine":
        coarse, values = quantize_with_values(matrix, "coarse")
        return np.hstack([coarse, quantize_rows(np.subtract(matrix, values, out=values), "coarse")])
    blocks = _Blocks(matrix.shape[1], precision)
    return _pack(_quantize(limited(rotate(matrix)) if precision == "rotated" else matrix, blocks), blocks)


def quantize_with_values(rows: Array, precision: Ternary | Literal["coarse"]) -> tuple[Codes, Array]:
    """Quantize rows without rotating them. Return their codes, and the values that these stand for."""
    blocks = _Blocks(rows.shape[1], precision)
    quantized = _quantize(rows, blocks)
    return _pack(quantized, blocks), _scaled(quantized.values, quantized.scales.astype(np.float32), blocks)


def rotated_values(codes: Codes, width: int, weights: Array) -> Array:
    """Return valid rotated rows times their weights, without rotating them back."""
    return _values(codes, _Blocks(width, "rotated"), weights[:, None, None])


def squared_lengths(codes: Codes, width: int) -> NDArray[np.float64]:
    """Return the squared length of each valid rotated row, without decoding its values."""
    blocks = _Blocks(width, "rotated")
    scales, packed = _unpack(codes, blocks)
    squares = blocks.code.squares.take(packed[:, 0]).sum(axis=1, dtype=np.uint32)
    return np.asarray(squares * scales[:, 0, 0].astype(np.float64) ** 2)


def quantized_row_bytes(width: int, precision: Ternary) -> int:
    """Return the size of a quantized row."""
    return _Blocks(width, precision).size_bytes


def check_rows(codes: Codes, width: int, precision: Ternary, whose: str) -> None:
    """Raise AdapterMismatch or a subclass if quantized rows hold an invalid scale or code."""
    _check_codes(codes, _Blocks(width, precision), whose)


def dequantize_rows(codes: Codes, width: int, precision: Ternary, whose: str) -> Array:
    """Return the values of quantized rows. Raises the errors of `check_rows`."""
    check_rows(codes, width, precision, whose)
    return _dequantize(codes, _Blocks(width, precision))


def _widths(spec: AdapterSpec) -> Iterable[tuple[str, int]]:
    for module in spec.modules:
        yield name_of_lora_A(module.name), module.in_features
        yield name_of_lora_B(module.name), module.out_features


def _quantize(matrix: Array, blocks: _Blocks) -> _Quantized:
    if blocks.code is _THREE_LEVELS and blocks.count == 1:
        return _ternary_steps(matrix[:, None, :])
    padded = np.empty((len(matrix), blocks.count * blocks.numbers), np.float32)
    padded[:, : blocks.width] = matrix
    padded[:, blocks.width :] = 0.0
    steps_of = _ternary_steps if blocks.code is _THREE_LEVELS else _six_level_steps
    return steps_of(padded.reshape(len(matrix), blocks.count, -1))


def _pack(quantized: _Quantized, blocks: _Blocks) -> Codes:
    packed = blocks.code.packed(quantized.steps)
    return np.concatenate([quantized.scales.view(np.uint8), packed], axis=2).reshape(len(packed), -1)


def _six_level_steps(blocks: Array) -> _Quantized:
    high = blocks.max(axis=2, keepdims=True)
    low = blocks.min(axis=2, keepdims=True)
    # The scale takes the sign of the largest magnitude, so that this value falls on the side with more codes.
    scales = (np.where(high >= -low, high, low) / np.float32(_STEPS_TO_FARTHEST)).astype(_SCALE)
    rounded = scales.astype(np.float32)
    blocks *= np.divide(1, rounded, out=np.zeros_like(rounded), where=np.abs(rounded) > np.finfo(np.float32).tiny)
    blocks += _SIX_LEVELS.zero + 0.5  # adding 0.5 makes the truncation below round to the nearest code
    np.clip(blocks, 0, _SIX_LEVELS.levels - 0.5, out=blocks)
    return _Quantized(scales, blocks.astype(np.int8) - _SIX_LEVELS.zero)


def _ternary_steps(blocks: Array) -> _Quantized:
    values = np.abs(blocks)
    weights = np.full(blocks.shape[2], _TERNARY_THRESHOLD / blocks.shape[2], np.float32)
    threshold = np.vecdot(values, weights)[..., None]
    steps = (blocks > threshold).view(np.int8)
    steps -= (blocks < -threshold).view(np.int8)
    values[:] = steps
    dtype: Any = np.float64 if ((threshold > 0) & (threshold < _SMALLEST_SQUARED)).any() else np.float32
    squares, kept = (np.vecdot(blocks, each, dtype=dtype)[..., None] for each in (blocks, values))
    scales = np.minimum(squares / np.maximum(kept, np.finfo(np.float32).tiny), MAX_MAGNITUDE)
    return _Quantized(scales.astype(_SCALE), steps, values)


def _unpack(codes: Codes, blocks: _Blocks) -> tuple[Array, Codes]:
    """Return the scale and the packed codes of each row's blocks."""
    parts = codes.reshape(len(codes), blocks.count, -1)
    return np.ascontiguousarray(parts[:, :, :_SCALE_BYTES]).view(_SCALE).astype(np.float32), parts[:, :, _SCALE_BYTES:]


def _check_codes(codes: Codes, blocks: _Blocks, whose: str) -> None:
    scales, packed = _unpack(codes, blocks)
    if not np.isfinite(scales).all():
        raise NotFinite(f"{whose} holds a scale that is not finite")
    if np.abs(scales).max(initial=0.0) > MAX_MAGNITUDE:
        raise OutOfBounds(f"{whose} holds a scale of {np.abs(scales).max():g}; at most {MAX_MAGNITUDE:g} is accepted")
    if packed.max(initial=0) >= blocks.code.levels**blocks.code.per_byte:
        raise AdapterMismatch(f"{whose} holds a byte that is not a valid code; the file is damaged")


def _dequantize(codes: Codes, blocks: _Blocks) -> Array:
    """Dequantize rows of scales and codes."""
    rows = _values(codes, blocks)
    return rotate_back(rows) if blocks.precision == "rotated" else rows


def _values(codes: Codes, blocks: _Blocks, weights: Array | float = 1.0) -> Array:
    scales, packed = _unpack(codes, blocks)
    return _scaled(blocks.code.steps_of(packed).astype(np.float32), scales * weights, blocks)


def _scaled(steps: Array, scales: Array, blocks: _Blocks) -> Array:
    steps *= scales
    return steps.reshape(len(steps), -1)[:, : blocks.width]


def rotate(rows: Array, *, overwrites: bool = False) -> Array:
    """Rotate each row. The result is in row-major order."""
    signed = np.multiply(rows, _signs(rows.shape[1]), out=rows if overwrites else None, dtype=np.float32)
    rotated = signed if signed.flags.c_contiguous else np.empty(rows.shape, np.float32)
    _hartley(signed, out=rotated)
    return rotated


def rotate_back(rows: Array, *, out: Array | None = None) -> Array:
    """Invert `rotate`. `out` may be `rows`, or in column-major order, which saves a transposition."""
    original = np.empty(rows.shape, np.float32) if out is None else out
    _hartley(rows, out=original)
    original *= _signs(rows.shape[1])
    return original


def limited(values: Array) -> Array:
    """Clip values to MAX_MAGNITUDE in place."""
    return values if is_within(values, MAX_MAGNITUDE) else values.clip(-MAX_MAGNITUDE, MAX_MAGNITUDE, out=values)


def sampled[Number: np.generic](rotated: NDArray[Number], per_row: int = _SAMPLE_PER_ROW) -> NDArray[Number]:
    """Return a fixed pseudorandom choice of columns, or all of a narrow matrix.

    After the rotation, no column matters more than another. Lengths, angles and least-squares fits of the rows are
    therefore nearly those of the sample (Tropp, arXiv 1011.1595).
    """
    count = max(_MIN_SAMPLE, per_row * len(rotated))
    width = rotated.shape[1]
    if width < 2 * count:
        return rotated
    return cast(NDArray[Number], rotated.take(_sample(width, count), axis=1, mode="wrap"))  # this mode is the fastest


@lru_cache
def _sample(width: int, count: int) -> NDArray[np.intp]:
    drawn = np.frombuffer(shake_128(_SAMPLE_SEED).digest(8 * width), "<u8")
    return np.sort(np.argsort(drawn, kind="stable")[:count])


@lru_cache
def _signs(width: int) -> Array:
    """Return pseudorandom signs, without which a constant or periodic row would turn into an outlier."""
    is_odd = np.frombuffer(shake_128(_ROTATION_SEED).digest(width), np.uint8) % 2
    return np.where(is_odd, np.float32(-1), np.float32(1))


def _hartley(rows: Array, *, out: Array) -> None:
    """Compute each row's Hartley transform, which is orthogonal, is its own inverse, and exists for every width."""
    half = np.empty_like(out, np.complex64, shape=(len(rows), rows.shape[1] // 2 + 1))
    np.fft.rfft(rows, norm="ortho", out=half)
    mirrored = half[:, (rows.shape[1] - 1) // 2 : 0 : -1]
    with np.errstate():  # restores the size
        np.setbufsize(_BUFFERED_VALUES)
        np.subtract(half.real, half.imag, out=out[:, : half.shape[1]])
        np.add(mirrored.real, mirrored.imag, out=out[:, half.shape[1] :])
