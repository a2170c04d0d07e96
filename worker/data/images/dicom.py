"""DICOM images, as a viewer shows them: rescaled, windowed, and inverted if they are MONOCHROME1.

A header identifies the patient. Only the fields that describe the pixels are parsed here, and because pydicom quotes
values in its errors, warnings and log, none of those is passed on.
"""

import io
import logging
import warnings
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, BinaryIO

import numpy as np
from PIL import Image

from raflora.worker.data.images.dicom_signature import HEADER_START
from raflora.worker.data.images.levels import Levels, Range
from raflora.worker.readers.rows import DataError

MAX_BYTES = 1 << 29
MAX_PIXELS = 1 << 26  # a mammogram has about 20 million pixels
_WHITE = 255
_FILE_GROUP = 0x0002
_DESCRIPTION = (
    *("SamplesPerPixel", "PhotometricInterpretation", "PlanarConfiguration", "NumberOfFrames", "Rows", "Columns"),
    *("BitsAllocated", "BitsStored", "HighBit", "PixelRepresentation"),
    *("RescaleSlope", "RescaleIntercept", "ModalityLUTSequence"),
    *("WindowCenter", "WindowWidth", "VOILUTFunction", "VOILUTSequence"),
    *(f"{color}PaletteColorLookupTable{part}" for color in ("Red", "Green", "Blue") for part in ("Descriptor", "Data")),
)
# An enhanced CT or MR image keeps its rescale and window here.
_GROUPS = ("SharedFunctionalGroupsSequence", "PerFrameFunctionalGroupsSequence")
_PIXELS = ("PixelData", "FloatPixelData", "DoubleFloatPixelData")
_INVERTED = "MONOCHROME1"
_GRAY = "MONOCHROME2"
_PALETTE = "PALETTE COLOR"


def needs_shared_range(file: BinaryIO, where: str) -> bool:
    """Validate the header, and return whether it leaves open which values are black and white. Raises DataError."""
    with _decoding(where):
        return _needs_range(_dataset(file, where, with_pixels=False))


def is_windowed(file: BinaryIO, where: str) -> bool:
    """Return whether the image has more than 8 bits and a window. Raises DataError."""
    with _decoding(where):
        return _is_deep(data := _dataset(file, where, with_pixels=False)) and _has_window(data)


def dicom_extremes(file: BinaryIO, where: str) -> tuple[float, float]:
    """Return the lowest and the highest rescaled value. Raises DataError."""
    with _decoding(where):
        levels = _rescaled(_dataset(file, where))
    return float(levels.min()), float(levels.max())


def read_dicom(file: BinaryIO, where: str, scale: Range) -> Image.Image:
    """Return the image with 8 bits per channel. `scale` may stand in for a window. Raises DataError."""
    with _decoding(where):
        data = _dataset(file, where)
        if data.PhotometricInterpretation not in (_INVERTED, _GRAY):
            levels, scale = _colors(data)
        elif _needs_range(data) or (scale.replaces_windows and _is_deep(data)):
            levels = _rescaled(data)
        else:
            levels, scale = _windowed(data)
        seen = ((levels.astype(np.float64) - scale.black) / ((scale.white - scale.black) or 1.0)).clip(0, 1)
        seen = 1 - seen if data.PhotometricInterpretation == _INVERTED else seen
        return Image.fromarray(np.round(_WHITE * seen).astype(np.uint8))


@contextmanager
def _decoding(where: str) -> Iterator[None]:
    try:
        from pydicom.config import logger  # noqa: PLC0415 # an optional dependency
    except ImportError:
        raise DataError(f"{where} is a DICOM file; install raflora with the extra `dicom` to read it") from None
    logger.setLevel(logging.CRITICAL + 1)
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    except DataError:
        raise
    except Exception:  # pydicom raises nearly any type for a damaged file
        raise DataError(f"{where} is a DICOM file that is damaged or holds no image; export it again") from None


def _dataset(file: BinaryIO, where: str, *, with_pixels: bool = True) -> Any:
    from pydicom import dcmread  # noqa: PLC0415
    from pydicom.pixels.decoders.base import get_decoder  # noqa: PLC0415
    from pydicom.uid import JPEGExtended12Bit  # noqa: PLC0415

    if file.seek(0, io.SEEK_END) > MAX_BYTES:
        raise DataError(f"{where} is a DICOM file of more than {MAX_BYTES >> 20} MiB; export a single, smaller image")
    syntax = _checked_syntax(file, where)
    file.seek(0)
    data = dcmread(file, stop_before_pixels=not with_pixels, specific_tags=[*_DESCRIPTION, *_GROUPS, *_PIXELS])
    if "BitsStored" not in data:  # floating-point pixels, as in parametric maps
        data.BitsStored = data.BitsAllocated
        data.PixelRepresentation = 0
    if syntax == JPEGExtended12Bit and data.BitsStored > 8 and "pylibjpeg" not in get_decoder(syntax).available_plugins:
        raise _no_decoder(where)  # Pillow and GDCM offer this compression, but only for 8 bits
    if int(data.get("NumberOfFrames") or 1) > 1:
        raise DataError(f"{where} is a DICOM file with several frames; export each frame that you need as its own file")
    if data.Rows * data.Columns > MAX_PIXELS:
        raise DataError(f"{where} is a DICOM image of more than {MAX_PIXELS:,} pixels; export a smaller one")
    for group in (groups[0] for name in _GROUPS if (groups := data.get(name))):
        for name in ("PixelValueTransformationSequence", "FrameVOILUTSequence"):
            data.update(group[name][0] if group.get(name) else {})
    return data


def _checked_syntax(file: BinaryIO, where: str) -> Any:
    from pydicom.filereader import read_dataset  # noqa: PLC0415
    from pydicom.pixels.decoders.base import get_decoder  # noqa: PLC0415

    file.seek(HEADER_START)
    syntax = read_dataset(file, False, True, stop_when=lambda tag, *_: tag.group != _FILE_GROUP).TransferSyntaxUID
    # pydicom would inflate all of it, to any size.
    if syntax.is_deflated and len(zlib.decompressobj(-zlib.MAX_WBITS).decompress(file.read(), MAX_BYTES)) == MAX_BYTES:
        raise DataError(
            f"{where} is a DICOM file that inflates to more than {MAX_BYTES >> 20} MiB; export a smaller one"
        )
    if not get_decoder(syntax).is_available:
        raise _no_decoder(where)
    return syntax


def _no_decoder(where: str) -> DataError:
    return DataError(
        f"{where} is a DICOM file whose compression needs a decoder; run `pip install pylibjpeg pylibjpeg-libjpeg "
        "pylibjpeg-openjpeg`, or export it uncompressed"
    )


def _first(value: Any) -> float:
    return float(np.ravel(value)[0])


def _has_window(data: Any) -> bool:
    return data.get("WindowCenter") is not None and _first(data.get("WindowWidth") or 0) > 0


def _needs_range(data: Any) -> bool:
    if data.PhotometricInterpretation not in (_INVERTED, _GRAY) or _has_window(data) or data.get("VOILUTSequence"):
        return False
    return _is_deep(data)


def _is_deep(data: Any) -> bool:
    return bool(data.BitsStored > 8 or data.PixelRepresentation)


def _rescaled(data: Any) -> Levels:
    from pydicom.pixels.processing import apply_modality_lut  # noqa: PLC0415

    for name, neutral in (("RescaleSlope", 1), ("RescaleIntercept", 0)):  # devices omit one, or leave it empty
        setattr(data, name, data.get(name) or neutral)
    return np.asarray(np.nan_to_num(apply_modality_lut(data.pixel_array, data), posinf=0.0, neginf=0.0))


def _windowed(data: Any) -> tuple[Levels, Range]:
    """Apply the first window or VOI lookup table, and return the values with their range."""
    from pydicom.pixels.processing import apply_voi, apply_windowing  # noqa: PLC0415

    if _has_window(data):
        center = _first(data.WindowCenter)
        width = _first(data.WindowWidth)
        data.VOILUTFunction = data.get("VOILUTFunction") or "LINEAR"
        # The standard's linear window assumes whole numbers, and turns a width of 1 into a threshold.
        has_fractions = abs(data.get("RescaleSlope") or 1) < 1 or "PixelData" not in data
        if data.VOILUTFunction != "SIGMOID" and (width < 1 or has_fractions):
            return _rescaled(data), Range(center - width / 2, center + width / 2)
        levels = _rescaled(data)
        ends = apply_windowing(np.array([-np.inf, np.inf]), data)  # its output range follows the rescale and bit depth
        return apply_windowing(levels, data), Range(float(ends[0]), float(ends[1]))
    if data.get("VOILUTSequence"):
        bits = data.VOILUTSequence[0].LUTDescriptor[2]
        return apply_voi(np.round(_rescaled(data)).astype(np.int32), data), Range(0, 2**bits - 1)
    return data.pixel_array, Range(0, 2**data.BitsStored - 1)


def _colors(data: Any) -> tuple[Levels, Range]:
    """Return the RGB values with their range. pydicom converts from YBR while decoding."""
    from pydicom.pixels.processing import apply_color_lut  # noqa: PLC0415

    if data.PhotometricInterpretation != _PALETTE:
        return data.pixel_array, Range(0, 2**data.BitsStored - 1)
    colors = apply_color_lut(data.pixel_array, data)
    return colors, Range(0, np.iinfo(colors.dtype).max)
