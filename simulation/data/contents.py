"""Digests of the examples and the base model, which tie a results folder to the inputs it was computed from.

Settings only name files, and a file's content can change under the same name. This module does not read data or import
torch.
"""

import hashlib
import json
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np

from raflora.common.errors import ConfigError
from raflora.common.system.durable import write_durably

CONTENTS_FILE = "contents.json"
_SETTINGS = {"train_examples": "data.train", "test_examples": "data.test", "base_model": "model.path"}


@dataclass(frozen=True)
class InputDigests:
    """The SHA-256 digests of an experiment's data and base model."""

    train_examples: str
    test_examples: str
    base_model: str  # the digest of the weight files that the settings refer to


def digest_of_examples(examples: Iterable[Mapping[str, Any]]) -> str:
    """Return the digest of all values in order. Values may be strings, numbers, arrays or CPU tensors."""
    total = hashlib.sha256()
    for example in examples:
        for name in sorted(example):
            content = _bytes_of(example[name])
            total.update(f"{name} {len(content)} ".encode() + content)
    return total.hexdigest()


def claim_contents(file: Path, contents: InputDigests) -> None:
    """Record the digests for a results folder. Raises ConfigError if it was computed from other inputs."""
    wanted = asdict(contents)
    if not file.is_file():
        write_durably(file, json.dumps(wanted, indent=2).encode())
        return
    try:
        found = dict(json.loads(file.read_bytes()))
    except ValueError, TypeError:
        raise ConfigError(f"{file}: not written by raflora; choose another results folder") from None
    for name, digest in wanted.items():
        if found.get(name) != digest:
            raise ConfigError(
                f"{_SETTINGS[name]}: differs from what earlier runs in this results folder used ({file} holds its "
                "digest); choose another results folder, or delete the old one"
            )


def _bytes_of(value: Any) -> bytes:
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, int | list):  # token lists may be ragged, which an array cannot represent
        return repr(value).encode()
    array = np.asarray(value)
    return f"{array.dtype.str} {array.shape} ".encode() + array.tobytes()
