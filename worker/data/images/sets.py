"""Statistics over many of a site's images: their intensity range, and whether they have enough contrast."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np
import structlog

from raflora.common.reports.preprocessing import Preprocessing
from raflora.worker.config import DataConfig
from raflora.worker.data.images.levels import Range, range_of
from raflora.worker.data.images.reading import GRAY_LEVELS, check_image, has_own_window, levels_in, read_image
from raflora.worker.readers.rows import DataError

type ImageCell = tuple[object, str, Callable[[str], Path]]  # an image cell, its location, and a path resolver

_MOST_READ = 2000  # images sampled to determine the intensity range
_MOST_SEEN = 32  # images sampled for the contrast check
_MIN_CONTRAST = 32  # the minimum spread between dark and bright, out of 256 levels
_OUTLIER_PERCENT = 0.1  # percent of the pixels ignored at each extreme, such as a spot or a border

log = structlog.get_logger()


class SiteImages:
    """The checks of a site's images, and the intensity range that those of more than 8 bits share."""

    def __init__(self, config: DataConfig) -> None:
        wanted = config.image_range
        # The site's own range, or else that of the images that were measured so far.
        self.range = Range() if wanted is None else Range(*wanted, replaces_windows=not config.keep_windows)
        self._has_range = self._is_named = wanted is not None
        self._deep: list[ImageCell] = []  # images of more than 8 bits whose intensity range is not yet measured
        self._extremes: list[tuple[float, float]] = []
        self._warns_of_windows = self._is_named and "keep_windows" not in config.model_fields_set
        self._size = config.image_size or 0

    def check(self, image: ImageCell) -> None:
        """Validate an image's header, and remember it for `measure`. Raises DataError."""
        if check_image(*image):
            self._deep.append(image)
        elif self._warns_of_windows and has_own_window(*image):
            self._warns_of_windows = False
            why = "set data.keep_windows to true to keep them, or to false to confirm this"
            log.warning("data.image_range replaces the DICOM windows", first=image[1], why=why)

    def measure(self, pictures: Sequence[ImageCell]) -> None:
        """Include these checked images in the range, and warn if they lack contrast."""
        if self._deep and not self._is_named:
            for image in _some(self._deep, _MOST_READ):
                with suppress(DataError):  # reported when the image is used
                    self._extremes.append(levels_in(*image))
            self.range = range_of(self._extremes)
            self._has_range = True
            log.info(
                "pictures of more than 8 bits",
                pictures=len(self._deep),
                black=self.range.black,
                white=self.range.white,
                why="all images share one intensity range; set data.image_range to override it",
            )
        self._deep.clear()
        warn_low_contrast(pictures, self.range)

    def require_range(self, pictures: Sequence[ImageCell]) -> None:
        """Raise DataError if an image needs an intensity range, and none was set or measured."""
        for image in pictures:
            if not self._has_range and check_image(*image):
                raise DataError(
                    f"{image[1]} has more than 8 bits, but no intensity range is known; name the one used in training, "
                    "for example with --set 'data.image_range=[0, 4095]'"
                )

    def preprocessing(self, mode: str) -> Preprocessing:
        """Return how the images are read in this Pillow mode."""
        scale = self.range
        return Preprocessing(
            image_size=self._size,
            image_mode=mode,
            image_range=(scale.black, scale.white) if self._has_range and scale.black < scale.white else (),
            replaces_windows=scale.replaces_windows,
        )


def warn_low_contrast(pictures: Sequence[ImageCell], scale: Range) -> None:
    """Warn if the images have so little contrast that almost nothing is visible."""
    darkest = []
    brightest = []
    for image in _some(pictures, _MOST_SEEN):
        with suppress(DataError):
            grays = np.asarray(read_image(*image, mode="L", scale=scale))
            low, high = np.percentile(grays, [_OUTLIER_PERCENT, 100 - _OUTLIER_PERCENT])
            darkest.append(low)
            brightest.append(high)
    if brightest and (spread := max(brightest) - min(darkest)) < _MIN_CONTRAST:
        log.warning(
            "pictures are nearly black" if max(brightest) < GRAY_LEVELS / 2 else "pictures hardly show anything",
            greys=round(float(spread)) + 1,
            of=GRAY_LEVELS + 1,
            looked_at=len(brightest),
            why="their content uses a small part of the intensity range; save them with more contrast",
        )


def _some(pictures: Sequence[ImageCell], most: int) -> Sequence[ImageCell]:
    """Return at most `most` evenly spaced images, because files are often sorted."""
    return pictures[:: max(1, -(-len(pictures) // most))]
