"""What frozen layers computed finds its room on the disk before anything is computed, or says that there is none."""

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


async def test_a_disk_without_room_is_named_before_anything_is_computed(tmp_path: Path) -> None:
    async with small_disk(tmp_path / "disk", 1) as disk:
        files = FeatureFiles(disk / "cache", "name", of_tokens=True)
        with pytest.raises(ConfigError, match=r"cache: its disk has no room for 8 MB .* another folder with --cache"):
            files.write(Computation([100] * 20, 1000, batches()), lambda *_: None)
        assert not list(files.folder.iterdir())
