"""Cache files for the features that frozen layers compute: written once, then memory-mapped.

A file appears only when it is complete, and is named by a digest of everything it depends on. This module does not
compute features.
"""

import os
import tempfile
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from raflora.common.errors import ConfigError
from raflora.common.system.durable import is_disk_full

EncodingCallback = Callable[[int, int], None]  # receives the number of records encoded and the total


@dataclass(frozen=True)
class Features:
    """The memory-mapped features of each record."""

    values: NDArray[np.float32]  # [records, hidden], or all records' tokens concatenated: [tokens, hidden]
    offsets: NDArray[np.int64] | None  # [records + 1], where each record's tokens begin and end

    def __len__(self) -> int:
        return len(self.values) if self.offsets is None else len(self.offsets) - 1

    def __getitem__(self, number: int) -> NDArray[np.float32]:
        """Return one record's features: [hidden] or [tokens, hidden]."""
        place = number if self.offsets is None else slice(self.offsets[number], self.offsets[number + 1])
        found: NDArray[np.float32] = self.values[place]
        return found


@dataclass(frozen=True)
class Computation:
    """Features that are about to be computed."""

    lengths: Sequence[int]  # the number of tokens in each record
    width: int
    batches: Iterable[tuple[Sequence[int], NDArray[np.float32]]]  # record indices and their features


@dataclass(frozen=True)
class FeatureFiles:
    """The cache files for the features of a set of records."""

    folder: Path
    name: str
    of_tokens: bool

    def read(self) -> Features | None:
        """Return the cached features, or None if they have not been computed yet."""
        if not self._values.is_file():
            return None
        # Use plain arrays over the same mapping, because indexing a memmap costs microseconds per access.
        return Features(
            np.asarray(np.load(self._values, mmap_mode="r", allow_pickle=False)),
            np.load(self._offsets, allow_pickle=False) if self.of_tokens else None,
        )

    def write(self, computation: Computation, told: EncodingCallback) -> Features:
        """Compute and cache the features. The values file is moved into place last, so it marks a complete entry.

        Raises ConfigError if the disk is full.
        """
        self.folder.mkdir(parents=True, exist_ok=True)
        count = len(computation.lengths)
        ends = np.concatenate([[0], np.cumsum(computation.lengths)]).astype(np.int64)
        with tempfile.TemporaryDirectory(dir=self.folder, prefix=".encoding-") as unfinished:
            file = Path(unfinished) / "values.npy"
            shape = (int(ends[-1]) if self.of_tokens else count, computation.width)
            array = np.lib.format.open_memmap(file, mode="w+", dtype=np.float32, shape=shape)
            self._reserve(file)
            done = 0
            told(done, count)
            for numbers, computed in computation.batches:
                for number, each in zip(numbers, computed, strict=True):
                    array[slice(ends[number], ends[number + 1]) if self.of_tokens else number] = each
                done += len(numbers)
                told(done, count)
            array.flush()
            del array
            if self.of_tokens:
                np.save(Path(unfinished) / "offsets.npy", ends)
                os.replace(Path(unfinished) / "offsets.npy", self._offsets)
            os.replace(file, self._values)
        found = self.read()
        assert found is not None, "it was written a moment ago"  # noqa: S101
        return found

    def _reserve(self, file: Path) -> None:
        """Preallocate the file, because writing to a mapped page on a full disk kills the process."""
        size = file.stat().st_size
        try:
            with file.open("r+b") as opened:
                os.posix_fallocate(opened.fileno(), 0, size)
        except OSError as error:  # the file system may not support preallocation
            if is_disk_full(error):
                raise ConfigError(
                    f"{self.folder}: not enough disk space for {size / 1e6:,.0f} MB of cached activations; free some "
                    "space, or choose another folder with --cache"
                ) from None

    @property
    def _values(self) -> Path:
        return self.folder / f"{self.name}.npy"

    @property
    def _offsets(self) -> Path:
        return self.folder / f"{self.name}.offsets.npy"
