"""What only many pictures of a site together tell: how dark and bright they are, and whether there is much to see."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

import numpy as np
import structlog

from raflora.worker.readers.rows import DataError
from raflora.worker.trainer.tasks.images.levels import Range, range_of
from raflora.worker.trainer.tasks.images.reading import GREY_LEVELS, levels_in, read_picture

Found: TypeAlias = tuple[object, str, Callable[[str], Path]]  # a picture, where it stands, and where a path leads

_MOST_READ = 2000  # pictures whose levels are looked at
_MOST_SEEN = 32  # that are looked at as a model sees them
_FEWEST_GREYS = 32  # between dark and bright, of 256
_HARDLY_ANY = 0.1  # percent of a picture, which a spot or a frame may be

log = structlog.get_logger()


class Scans:
    """The pictures of more than 8 bits, which share one range: the one that the site names, or what they need."""

    def __init__(self, wanted: tuple[float, float] | None) -> None:
        self.range = Range() if wanted is None else Range(*wanted)
        self._is_named = wanted is not None
        self._extremes: list[tuple[float, float]] = []

    def look_at(self, pictures: Sequence[Found]) -> None:
        """Takes more of them in; the range of all may change."""
        if self._is_named or not pictures:
            return
        for picture in _some(pictures, _MOST_READ):
            with suppress(DataError):  # told when it is needed
                self._extremes.append(levels_in(*picture))
        self.range = range_of(self._extremes)
        log.info(
            "pictures of more than 8 bits",
            pictures=len(pictures),
            black=self.range.black,
            white=self.range.white,
            why="one range for all; data.image_range names another",
        )


def tell_dark(pictures: Sequence[Found], scale: Range) -> None:
    """Says if a person would see next to nothing."""
    darkest, brightest = [], []
    for picture in _some(pictures, _MOST_SEEN):
        with suppress(DataError):
            greys = np.asarray(read_picture(*picture, mode="L", scale=scale))
            low, high = np.percentile(greys, [_HARDLY_ANY, 100 - _HARDLY_ANY])
            darkest.append(low)
            brightest.append(high)
    if brightest and (spread := max(brightest) - min(darkest)) < _FEWEST_GREYS:
        log.warning(
            "pictures are nearly black" if max(brightest) < GREY_LEVELS / 2 else "pictures hardly show anything",
            greys=round(float(spread)) + 1,
            of=GREY_LEVELS + 1,
            looked_at=len(brightest),
            why="what is in them lies in a small part of their range; save them with more contrast",
        )


def _some(pictures: Sequence[Found], most: int) -> Sequence[Found]:
    """So many of them at most, from the first to the last: files are often sorted."""
    return pictures[:: max(1, -(-len(pictures) // most))]
