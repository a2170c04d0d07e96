"""Conversion of high-bit-depth images, such as scans, to the 256 intensity levels that a model takes.

All images of a site share one intensity range, because brightness is meaningful in a scan. 8-bit images are unaffected.
"""

import sys
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, BinaryIO

import numpy as np
from numpy.typing import NDArray
from PIL import Image

type Levels = NDArray[Any]  # [height, width], or with color and alpha channels as the last axis

_MOST = 255  # the maximum level in a model's input
_BITS = (8, 10, 12, 14, 16)  # bit depths of cameras, scanners and microscopes
_ALPHA = ("LA", "RGBA")
# Pillow keeps the high byte of a 16-bit color channel. Decoding with the opposite byte order yields the low byte.
_SWAPPED = {"16B": "16L", "16L": "16B", "16N": "16B" if sys.byteorder == "little" else "16L"}
_PHOTOMETRIC = 262  # a TIFF tag
_WHITE_IS_ZERO = 0  # one of its values


@dataclass(frozen=True)
class Range:
    """The intensity levels that map to black and to white."""

    black: float = 0.0
    white: float = 65_535.0  # the 16-bit maximum
    replaces_windows: bool = field(default=False, compare=False)  # of DICOM files


def has_high_bit_depth(image: Image.Image) -> bool:
    """Return whether an image has more than 8 bits per channel. Only its header must have been read so far."""
    return _is_gray(image) or ";16" in _raw_mode(image)


def range_of(extremes: Iterable[tuple[float, float]]) -> Range:
    """Return a range that covers these (darkest, brightest) levels, preferring the full range of a common bit depth."""
    found = list(extremes)
    lowest = min((low for low, _ in found), default=0.0)
    highest = max((high for _, high in found), default=0.0)
    is_whole = all(float(level).is_integer() for pair in found for level in pair)
    if lowest >= 0 and highest <= 1 and not (is_whole and highest == 0):
        return Range(0.0, 1.0)
    if lowest >= 0 and is_whole and highest < 1 << _BITS[-1]:
        return Range(0.0, float(next((1 << bits) - 1 for bits in _BITS if highest < 1 << bits)))
    return Range(lowest, highest)


def extremes_of(image: Image.Image, file: BinaryIO) -> tuple[float, float]:
    """Return the darkest and the brightest level of a high-bit-depth image that was read from `file`."""
    levels = _colors_of(_levels_of(image, file), image)
    return float(levels.min()), float(levels.max())


def in_eight_bits(image: Image.Image, file: BinaryIO, scale: Range) -> Image.Image:
    """Convert a high-bit-depth image that was read from `file` to 8 bits. Levels outside `scale` are clipped."""
    if scale == Range() and not _is_gray(image):
        return image  # Pillow's own conversion already uses the full 16-bit range
    levels = _levels_of(image, file)
    colors = _colors_of(levels, image)
    spread = scale.white - scale.black
    seen = (colors - scale.black) * (_MOST / spread) if spread > 0 else np.zeros(colors.shape)
    if getattr(image, "tag_v2", {}).get(_PHOTOMETRIC) == _WHITE_IS_ZERO:
        seen = _MOST - seen
    seen = np.round(seen.clip(0, _MOST)).astype(np.uint8)
    if image.mode in _ALPHA:
        seen = np.concatenate([seen, (levels[..., -1:] // 256).astype(np.uint8)], axis=-1)
    return Image.fromarray(seen)


def _is_gray(image: Image.Image) -> bool:
    return image.mode.startswith(("I", "F"))


def _colors_of(levels: Levels, image: Image.Image) -> Levels:
    """Return the levels without the alpha channel."""
    return levels if _is_gray(image) or image.mode not in _ALPHA else levels[..., :-1]


def _levels_of(image: Image.Image, file: BinaryIO) -> Levels:
    if _is_gray(image):
        return np.nan_to_num(np.asarray(image, dtype=np.float64), posinf=0.0, neginf=0.0)
    file.seek(0)
    lower = Image.open(file, formats=(str(image.format),))
    raw = _raw_mode(lower)
    if raw.startswith("LA;"):  # decode the two bytes of gray and of alpha as four channels
        pairs = _as(lower, "RGBA").astype(np.uint16)
        return pairs[..., ::2] * 256 + pairs[..., 1::2]
    swapped = raw[:-3] + _SWAPPED[raw[-3:]]
    return np.asarray(image).astype(np.uint16) * 256 + _as(lower, swapped)


def _as(image: Any, raw_mode: str) -> Levels:
    """Decode the pixels with `raw_mode`. Only the image's header must have been read so far."""
    image.tile = [
        tile._replace(args=(raw_mode, *tile.args[1:]) if isinstance(tile.args, tuple) else raw_mode)
        for tile in image.tile
    ]
    return np.asarray(image)


def _raw_mode(image: Any) -> str:
    """Return Pillow's raw mode of the pixel data in the file, or an empty string once the pixels are loaded."""
    arguments = image.tile[0].args if image.tile else ""
    return str(arguments[0] if isinstance(arguments, tuple) else arguments)
