"""Pictures with more levels than the 256 that a model sees, such as scans: what of them is black and what is white.

One range for all pictures of a site, for in a scan brightness has a meaning. What has 8 bits is not touched here.
"""

import sys
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, BinaryIO, TypeAlias

import numpy as np
from numpy.typing import NDArray
from PIL import Image

Levels: TypeAlias = NDArray[Any]  # [height, width], or with colours and alpha as the last axis

_MOST = 255  # of what a model sees
_BITS = (8, 10, 12, 14, 16)  # that cameras, scanners and microscopes have
_ALPHA = ("LA", "RGBA")
# Of colours with 16 bits Pillow keeps the upper 8, and the lower ones if it takes the bytes the other way round.
_SWAPPED = {"16B": "16L", "16L": "16B", "16N": "16B" if sys.byteorder == "little" else "16L"}
_PHOTOMETRIC, _WHITE_IS_ZERO = 262, 0  # a tag of TIFF


@dataclass(frozen=True)
class Range:
    """What is black and what is white."""

    black: float = 0.0
    white: float = 65_535.0  # all that 16 bits have


def is_deep(image: Image.Image) -> bool:
    """Whether a picture, of which only the header was read, has more than 8 bits for a grey or a colour."""
    return _is_grey(image) or ";16" in _raw_mode(image)


def range_of(extremes: Iterable[tuple[float, float]]) -> Range:
    """The range of pictures with these darkest and brightest levels: that of a device, if it can be one."""
    found = list(extremes)
    lowest, highest = min((low for low, _ in found), default=0.0), max((high for _, high in found), default=0.0)
    is_whole = all(float(level).is_integer() for pair in found for level in pair)
    if lowest >= 0 and highest <= 1 and not (is_whole and highest == 0):
        return Range(0.0, 1.0)
    if lowest >= 0 and is_whole and highest < 1 << _BITS[-1]:
        return Range(0.0, float(next((1 << bits) - 1 for bits in _BITS if highest < 1 << bits)))
    return Range(lowest, highest)


def extremes_of(image: Image.Image, file: BinaryIO) -> tuple[float, float]:
    """The darkest and the brightest level of a deep picture that was read from this file."""
    levels = _colours_of(_levels_of(image, file), image)
    return float(levels.min()), float(levels.max())


def in_eight_bits(image: Image.Image, file: BinaryIO, scale: Range) -> Image.Image:
    """A deep picture that was read from this file, as a model sees it: darker than the range is black."""
    if scale == Range() and not _is_grey(image):
        return image  # as Pillow has it
    levels = _levels_of(image, file)
    colours = _colours_of(levels, image)
    spread = scale.white - scale.black
    seen = (colours - scale.black) * (_MOST / spread) if spread > 0 else np.zeros(colours.shape)
    if getattr(image, "tag_v2", {}).get(_PHOTOMETRIC) == _WHITE_IS_ZERO:
        seen = _MOST - seen
    seen = np.round(seen.clip(0, _MOST)).astype(np.uint8)
    if image.mode in _ALPHA:
        seen = np.concatenate([seen, (levels[..., -1:] // 256).astype(np.uint8)], axis=-1)
    return Image.fromarray(seen)


def _is_grey(image: Image.Image) -> bool:
    return image.mode.startswith(("I", "F"))


def _colours_of(levels: Levels, image: Image.Image) -> Levels:
    """Without what says how much of them is seen."""
    return levels if _is_grey(image) or image.mode not in _ALPHA else levels[..., :-1]


def _levels_of(image: Image.Image, file: BinaryIO) -> Levels:
    if _is_grey(image):
        return np.nan_to_num(np.asarray(image, dtype=np.float64), posinf=0.0, neginf=0.0)
    file.seek(0)
    lower = Image.open(file, formats=(str(image.format),))
    raw = _raw_mode(lower)
    if raw.startswith("LA;"):  # both bytes of both, as if they were four colours
        pairs = _as(lower, "RGBA").astype(np.uint16)
        return pairs[..., ::2] * 256 + pairs[..., 1::2]
    swapped = raw[:-3] + _SWAPPED[raw[-3:]]
    return np.asarray(image).astype(np.uint16) * 256 + _as(lower, swapped)


def _as(image: Any, raw_mode: str) -> Levels:
    """The pixels of a picture, of which only the header was read, if its bytes lay in this way."""
    image.tile = [
        tile._replace(args=(raw_mode, *tile.args[1:]) if isinstance(tile.args, tuple) else raw_mode)
        for tile in image.tile
    ]
    return np.asarray(image)


def _raw_mode(image: Any) -> str:
    """How the colours lie in the file, by Pillow's name; empty once they are read."""
    arguments = image.tile[0].args if image.tile else ""
    return str(arguments[0] if isinstance(arguments, tuple) else arguments)
