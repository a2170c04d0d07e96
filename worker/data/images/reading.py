"""Image decoding that gives the model what a person would see in an image viewer.

An image is given as PNG, JPEG or TIFF bytes (raw, base64 or hexadecimal), as the path of such a file, or as rows of
grayscale values. A DICOM image is given as raw bytes or as a path.
"""

import io
import re
import struct
from base64 import b64decode
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from hashlib import blake2b
from pathlib import Path
from typing import BinaryIO

import numpy as np
from PIL import ExifTags, Image, ImageOps, UnidentifiedImageError

from raflora.worker.data.images.dicom import dicom_extremes, is_windowed, needs_shared_range, read_dicom
from raflora.worker.data.images.dicom_signature import is_dicom
from raflora.worker.data.images.levels import Range, extremes_of, has_high_bit_depth, in_eight_bits
from raflora.worker.readers.rows import DataError

GRAY_LEVELS = 255
_FORMATS = ("PNG", "JPEG", "TIFF", "BMP")  # deliberately few, to limit the decoders exposed to untrusted files
_DATA_URL = "data:image/"
_IN_BASE64 = ("iVBORw0KGgo", "/9j/", "SUkqA", "TU0AK")  # the signatures of PNG, JPEG and TIFF
# The same signatures in hexadecimal, which is how databases export bytes to CSV.
_IN_HEX = re.compile(r"(?:\\x|0x)(?=89504e47|ffd8ff|49492a00|4d4d002a)", re.IGNORECASE)
_SHOWN = 60  # characters of a value shown in a message
# For each EXIF orientation, the transformation that makes the image upright.
_ORIENTATIONS = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}
_DAMAGED = (OSError, ValueError, SyntaxError, struct.error, Image.DecompressionBombError)


def check_image(value: object, where: str, find: Callable[[str], Path]) -> bool:
    """Validate an image's header and return whether the image has more than 8 bits per channel.

    `find` resolves a path to a file. Raises DataError if the value is not an image.
    """
    with _source(value, where, find) as source:
        if isinstance(source, Image.Image):
            return False
        return needs_shared_range(source, where) if is_dicom(source) else has_high_bit_depth(_opened(source, where))


def has_own_window(value: object, where: str, find: Callable[[str], Path]) -> bool:
    """Return whether the image is a DICOM file whose window `data.image_range` replaces. Raises DataError."""
    with _source(value, where, find) as source:
        return not isinstance(source, Image.Image) and is_dicom(source) and is_windowed(source, where)


def read_image(
    value: object, where: str, find: Callable[[str], Path], *, mode: str, scale: Range = Range()
) -> Image.Image:
    """Return the image upright, in color ("RGB") or grayscale ("L"), with a white background if it is transparent.

    `scale` applies to images of more than 8 bits. Raises DataError.
    """
    with _source(value, where, find) as source:
        if isinstance(source, Image.Image):
            return source.convert(mode)
        if is_dicom(source):
            return read_dicom(source, where, scale).convert(mode)
        image = _opened(source, where)
        with _decoding(where):
            is_high_depth = has_high_bit_depth(image)
            image.load()
            transposition = _orientation_of(image)
            if is_high_depth:
                image = in_eight_bits(image, source, scale)
    seen = _on_white(image).convert(mode)
    return seen if transposition is None else seen.transpose(transposition)


def levels_in(value: object, where: str, find: Callable[[str], Path]) -> tuple[float, float]:
    """Return the darkest and the brightest level of an image of more than 8 bits. Raises DataError."""
    with _source(value, where, find) as source, _decoding(where):
        if isinstance(source, Image.Image):
            return 0.0, float(GRAY_LEVELS)
        if is_dicom(source):
            return dicom_extremes(source, where)
        image = _opened(source, where)
        image.load()
        return extremes_of(image, source)


def image_size_bytes(value: object, where: str, find: Callable[[str], Path]) -> int:
    """Return the size of an image in bytes, without reading it. Raises DataError if there is no image."""
    with _source(value, where, find) as source:
        return source.width * source.height if isinstance(source, Image.Image) else source.seek(0, io.SEEK_END)


def image_fingerprint(value: object, where: str, find: Callable[[str], Path]) -> bytes:
    """Return a fingerprint of an image's bytes. Raises DataError if there is no image."""
    with _source(value, where, find) as source:
        content = source.tobytes() + repr(source.size).encode() if isinstance(source, Image.Image) else source.read()
    return blake2b(content, digest_size=16).digest()


@contextmanager
def _source(value: object, where: str, find: Callable[[str], Path]) -> Iterator[BinaryIO | Image.Image]:
    """Open the value as a binary file, or as an image if it holds pixels."""
    if isinstance(value, Mapping):  # the Image feature of `datasets`, which has bytes or a path
        value = value.get("bytes") or value.get("path")
    if isinstance(value, str) and (value.startswith((_DATA_URL, *_IN_BASE64)) or _IN_HEX.match(value)):
        value = _from_text(value, where)
    if isinstance(value, np.ndarray) and value.ndim == 3 and value.dtype == np.uint8:
        value = Image.fromarray(value)
    if isinstance(value, Image.Image) and value.mode[0] not in "IF":  # of 8 bits
        yield _on_white(ImageOps.exif_transpose(value)).convert("L" if value.mode == "L" else "RGB")
    elif isinstance(value, bytes):
        yield io.BytesIO(value)
    elif isinstance(value, str):
        with _file(value, where, find) as file:
            yield file
    else:
        yield _from_rows(value, where)


def _from_text(text: str, where: str) -> bytes:
    try:
        if _IN_HEX.match(text):
            return bytes.fromhex(text[2:])
        return b64decode(text.partition(",")[2] if text.startswith(_DATA_URL) else text)
    except ValueError as error:  # includes binascii.Error
        raise DataError(
            f"{where} holds {text!r:.{_SHOWN}}, which is not an image in base64 or hexadecimal: {error}"
        ) from None


@contextmanager
def _file(name: str, where: str, find: Callable[[str], Path]) -> Iterator[BinaryIO]:
    path = find(name)
    try:
        file = path.open("rb")
    except (OSError, ValueError) as error:  # ValueError: characters that are invalid in a path
        why = error.strerror if isinstance(error, OSError) else error
        raise DataError(f"{where} names the image {path!s:.300}, which cannot be read: {why}") from None
    with file:
        try:
            yield file
        except DataError as error:
            raise DataError(f"{error} (the file is {path})") from None


def _opened(file: BinaryIO, where: str) -> Image.Image:
    """Open an image, reading only its header."""
    with _decoding(where):
        image = Image.open(file, formats=_FORMATS)
        count = getattr(image, "n_frames", 1) if image.format == "TIFF" else 1
    if count > 1:
        raise DataError(f"{where} is a TIFF with {count} images; save each image that you need as a separate file")
    return image


@contextmanager
def _decoding(where: str) -> Iterator[None]:
    try:
        yield
    except UnidentifiedImageError:
        raise DataError(
            f"{where} is not a PNG, JPEG or TIFF, nor a DICOM file, whatever its name; save it in one of these formats"
        ) from None
    except _DAMAGED as error:
        raise DataError(f"{where} cannot be decoded as PNG, JPEG or TIFF: {error}") from None


def _orientation_of(image: Image.Image) -> Image.Transpose | None:
    """Return the transformation that makes the image upright. All other EXIF data, valid or not, is ignored."""
    try:
        return _ORIENTATIONS.get(image.getexif().get(ExifTags.Base.Orientation, 1))
    except (*_DAMAGED, TypeError, KeyError):
        return None


def _on_white(image: Image.Image) -> Image.Image:
    """Composite the image onto white. Fully transparent pixels have arbitrary colors, usually black."""
    if not image.has_transparency_data:
        return image
    background = Image.new("RGBA", image.size, "white")
    background.alpha_composite(image.convert("RGBA"))
    return background


def _from_rows(value: object, where: str) -> Image.Image:
    try:
        gray = np.asarray(value, dtype=np.float64)
    except TypeError, ValueError:
        gray = np.empty(0)
    if gray.ndim != 2 or gray.size == 0:
        raise DataError(
            f"{where} holds {value!r:.{_SHOWN}}; PNG, JPEG or TIFF bytes, a path or rows of gray values are expected"
        )
    if not np.all((gray >= 0) & (gray <= GRAY_LEVELS) & (gray == np.round(gray))):
        raise DataError(f"{where} holds gray values that are not whole numbers from 0 to {GRAY_LEVELS}")
    return Image.fromarray(gray.astype(np.uint8))
