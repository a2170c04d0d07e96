"""safetensors files with one tensor in host memory at a time. The library serializes all of them at once."""

import json
import struct
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any, BinaryIO

import torch
from safetensors import safe_open
from safetensors.torch import save

_LENGTH = struct.Struct("<Q")  # of the header


class StoredTensors(Mapping[str, torch.Tensor]):
    """The tensors of a file, each read when it is asked for."""

    def __init__(self, path: Path) -> None:
        """Raise SafetensorError unless the file is complete."""
        self._path = path
        with safe_open(path, "pt") as file:
            self._names = dict.fromkeys(file.keys())
            self.metadata: Mapping[str, str] = file.metadata() or {}

    def __getitem__(self, name: str) -> torch.Tensor:
        if name not in self._names:
            raise KeyError(name)
        with safe_open(self._path, "pt") as file:  # a file that stayed mapped would keep all that was read in memory
            tensor: torch.Tensor = file.get_tensor(name).clone()
        return tensor

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)


def write_tensors(file: BinaryIO, tensors: Mapping[str, torch.Tensor], metadata: Mapping[str, str]) -> None:
    """Write these tensors, which may be on any device and may share their memory."""
    names = sorted(tensors, key=lambda name: -tensors[name].element_size())  # which aligns each of them
    header: dict[str, Any] = {"__metadata__": dict(metadata)}
    end = 0
    for name in names:
        tensor = tensors[name]
        offsets = end, end + tensor.nbytes
        header[name] = {"dtype": _name_of(tensor.dtype), "shape": tensor.shape, "data_offsets": offsets}
        end += tensor.nbytes
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % _LENGTH.size)
    file.write(_LENGTH.pack(len(text)) + text)
    for name in names:
        file.write(tensors[name].detach().cpu().contiguous().flatten().view(torch.uint8).numpy().data)


@cache
def _name_of(dtype: torch.dtype) -> str:
    """Return the library's name for a type."""
    content = save({"one": torch.zeros(1, dtype=dtype, device="cpu")})
    (length,) = _LENGTH.unpack_from(content)
    return str(json.loads(content[_LENGTH.size : _LENGTH.size + length])["one"]["dtype"])
