"""Safetensors files in canonical form, whose header is known in advance from the names, shapes and dtype.

A file is accepted only if its header matches byte for byte, which rules out extra names, duplicates, padding and
alternative encodings of the same tensors.
"""

import json
import math
import struct
from abc import ABC, abstractmethod
from collections.abc import Mapping
from functools import cached_property

from raflora.common.errors import AdapterMismatch, WrongSize

MAX_HEADER_BYTES = 8 << 20
_LENGTH = struct.Struct("<Q")
_ALIGNMENT = 8
_NUMBER_BYTES = {"U8": 1, "F16": 2, "BF16": 2, "F32": 4, "F64": 8}
_QUOTE_CHARS = 200


class TensorFile(ABC):
    """The layout of a safetensors file whose tensors all have the same dtype."""

    @cached_property
    @abstractmethod
    def shapes(self) -> Mapping[str, tuple[int, ...]]:
        """Tensor shapes by name, in file order."""

    @property
    def dtype_code(self) -> str:
        """The safetensors name of the dtype. By default, tensors are bytes, such as packed codes and scales."""
        return "U8"

    @property
    def number_bytes(self) -> int:
        """The size of one value in bytes."""
        return _NUMBER_BYTES[self.dtype_code]

    @property
    @abstractmethod
    def whats(self) -> str:
        """A description of the file's content for error messages."""

    @property
    def metadata(self) -> Mapping[str, str]:
        """The header's free entries. No file on the wire has any."""
        return {}

    @cached_property
    def offsets(self) -> Mapping[str, int]:
        """The offset of each tensor from the start of the file."""
        offset = len(self.header)
        offsets = {}
        for name, shape in self.shapes.items():
            offsets[name] = offset
            offset += self._size_of(shape)
        return offsets

    @cached_property
    def header(self) -> bytes:
        """The header as safetensors writes it: a length, then JSON padded with spaces to a multiple of eight bytes."""
        entries: dict[str, object] = {"__metadata__": self.metadata} if self.metadata else {}
        offset = 0
        for name, shape in self.shapes.items():
            end = offset + self._size_of(shape)
            entries[name] = {"dtype": self.dtype_code, "shape": list(shape), "data_offsets": [offset, end]}
            offset = end
        text = json.dumps(entries, separators=(",", ":"), ensure_ascii=False).encode()
        text += b" " * (-len(text) % _ALIGNMENT)
        return _LENGTH.pack(len(text)) + text

    @cached_property
    def size_bytes(self) -> int:
        """The exact length of the file."""
        return len(self.header) + sum(self._size_of(shape) for shape in self.shapes.values())

    def _size_of(self, shape: tuple[int, ...]) -> int:
        return math.prod(shape) * self.number_bytes


def start_bytes(expected: TensorFile) -> int:
    """Return how many bytes to read for a header check. A bounded margin lets a wrong header be diagnosed."""
    return 2 * len(expected.header) + 4096


def check_header(start: bytes, size_bytes: int, expected: TensorFile, whose: str) -> None:
    """Raise AdapterMismatch or WrongSize unless a file's first bytes and its size match the expected layout."""
    if start[: len(expected.header)] != expected.header:
        raise AdapterMismatch(f"{whose}: {_difference(start, expected)}")
    if size_bytes != expected.size_bytes:
        raise WrongSize(f"{whose}: {size_bytes} bytes, but {expected.whats} has {expected.size_bytes}")


def _difference(start: bytes, expected: TensorFile) -> str:
    """Describe how a header differs from the expected one."""
    try:
        return _compared(_parse_header(start), expected)
    except ValueError, KeyError, TypeError, AttributeError, RecursionError, struct.error:
        return f"not a safetensors header of {len(expected.shapes)} tensors; the file is truncated or damaged"


def _compared(found: Mapping[str, tuple[str, list[int]]], expected: TensorFile) -> str:
    missing = sorted(expected.shapes.keys() - found.keys())
    extra = sorted(found.keys() - expected.shapes.keys())
    if missing or extra:
        return f"tensor names differ: missing {_brief(missing)}, unexpected {_brief(extra)}"
    for name, shape in expected.shapes.items():
        wanted = (expected.dtype_code, list(shape))
        if found[name] != wanted:
            return f"{name} is {_brief(found[name])}, expected {_brief(wanted)}"
    return "the header is not in canonical form (names sorted, no gaps, no metadata)"


def _brief(found: object) -> str:
    # Quote and truncate the peer's input, which may be megabytes long or not text at all.
    text = repr(found[:3]) if isinstance(found, list) else repr(found)
    return text if len(text) <= _QUOTE_CHARS else f"{text[:_QUOTE_CHARS]}..."


def _parse_header(start: bytes) -> dict[str, tuple[str, list[int]]]:
    (length,) = _LENGTH.unpack(start[: _LENGTH.size])
    if length > min(MAX_HEADER_BYTES, len(start) - _LENGTH.size):
        raise ValueError("header too long")
    text = start[_LENGTH.size : _LENGTH.size + length]
    entries = json.loads(text)
    return {name: (str(e["dtype"]), list(e["shape"])) for name, e in entries.items() if name != "__metadata__"}
