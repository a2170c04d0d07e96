"""Digests of loaded records in their order, by which a checkpoint recognizes its data. They stay at the site."""

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Any

import numpy as np
import torch

from raflora.worker.data.loading import LocalData
from raflora.worker.data.prepared_copy import PreparedCopy


def digest_of_data(data: LocalData) -> str:
    """Return a digest that changes with any record, label or person, and with their order and their split."""
    sizes = len(data.train), len(data.test), data.summary
    if isinstance(data.store, PreparedCopy):
        return digest_of_records([sizes, data.store.key])
    records = chain(data.split.train, data.split.test)
    return digest_of_records(chain([sizes], ((one.row.values, one.person, one.given) for one in records)))


def digest_of_records(records: Iterable[Any]) -> str:
    """Return a digest of nested containers, tensors, arrays and images. Anything else counts by its `repr`."""
    total = hashlib.sha256()
    for piece in chain.from_iterable(map(_pieces, records)):
        total.update(len(piece).to_bytes(8) + piece)
    return total.hexdigest()


def _pieces(value: Any) -> Iterator[bytes]:
    if isinstance(value, bytes):
        yield value
    elif isinstance(value, Mapping):
        yield from _pieces(sorted(value.items(), key=lambda item: str(item[0])))
    elif isinstance(value, list | tuple) and not set(map(type, value)) <= {int, float, str}:
        yield len(value).to_bytes(8)
        yield from chain.from_iterable(map(_pieces, value))
    elif isinstance(value, torch.Tensor):
        dense = value.to_dense()
        yield from _pieces((dense.float() if dense.dtype is torch.bfloat16 else dense).numpy(force=True))
    elif hasattr(value, "__array__") or hasattr(value, "__array_interface__"):
        array = np.asarray(value)
        yield from _pieces((array.shape, array.tolist() if array.dtype.hasobject else array.tobytes()))
    elif hasattr(value, "__dict__") and repr(value) == object.__repr__(value):  # an address differs in every run
        yield from _pieces(vars(value))
    else:
        yield ascii(value).encode()
