"""What frozen layers computed of many records, in a cache folder: written once, then mapped from the disk.

A file is there only when it is whole, under a digest of all that it depends on. Nothing here computes features.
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

Told = Callable[[int, int], None]  # records computed, of how many


@dataclass(frozen=True)
class Features:
    """What was computed of each record, mapped from the disk."""

    values: NDArray[np.float32]  # [records, hidden], or the tokens of all records one after the other [tokens, hidden]
    offsets: NDArray[np.int64] | None  # [records + 1], where each record's tokens begin and end

    def __len__(self) -> int:
        return len(self.values) if self.offsets is None else len(self.offsets) - 1

    def __getitem__(self, number: int) -> NDArray[np.float32]:
        """One record's: [hidden] or [tokens, hidden]."""
        place = number if self.offsets is None else slice(self.offsets[number], self.offsets[number + 1])
        found: NDArray[np.float32] = self.values[place]
        return found


@dataclass(frozen=True)
class Computation:
    """Features that are about to be computed."""

    lengths: Sequence[int]  # tokens of each record
    width: int
    batches: Iterable[tuple[Sequence[int], NDArray[np.float32]]]  # the records' numbers, and what was computed of each


@dataclass(frozen=True)
class FeatureFiles:
    """Where the features of some records lie, or will."""

    folder: Path
    name: str
    of_tokens: bool

    def read(self) -> Features | None:
        """None if they were not computed yet."""
        if not self._values.is_file():
            return None
        # As plain arrays over the same mapping: a memmap's own indexing costs microseconds each time.
        return Features(
            np.asarray(np.load(self._values, mmap_mode="r", allow_pickle=False)),
            np.load(self._offsets, allow_pickle=False) if self.of_tokens else None,
        )

    def write(self, computation: Computation, told: Told) -> Features:
        """Computes them; the values' file comes last, so a file that is there can be used.

        Raises ConfigError if the disk has no room for them.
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
        """Takes all the room at once: a disk that is full when a mapped page is written to ends the process."""
        size = file.stat().st_size
        try:
            with file.open("r+b") as opened:
                os.posix_fallocate(opened.fileno(), 0, size)
        except OSError as error:  # a file system may also have no such call
            if is_disk_full(error):
                raise ConfigError(
                    f"{self.folder}: its disk has no room for {size / 1e6:,.0f} MB that frozen layers compute; make "
                    "some, or name another folder with --cache"
                ) from None

    @property
    def _values(self) -> Path:
        return self.folder / f"{self.name}.npy"

    @property
    def _offsets(self) -> Path:
        return self.folder / f"{self.name}.offsets.npy"
