"""Disk space for cached activations is reserved before they are computed."""

from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
import pytest
from faults.small_disk import small_disk
from numpy.typing import NDArray

from raflora.common.errors import ConfigError
from raflora.simulation.data.feature_files import Computation, FeatureFiles


def batches() -> Iterator[tuple[Sequence[int], NDArray[np.float32]]]:
    raise AssertionError("something is computed")
    yield


async def test_a_lack_of_disk_space_is_reported_before_anything_is_computed(tmp_path: Path) -> None:
    async with small_disk(tmp_path / "disk", 1) as disk:
        files = FeatureFiles(disk / "cache", "name", of_tokens=True)
        with pytest.raises(ConfigError, match=r"cache: not enough disk space for 8 MB .* another folder with --cache"):
            files.write(Computation([100] * 20, 1000, batches()), lambda *_: None)
        assert not list(files.folder.iterdir())
