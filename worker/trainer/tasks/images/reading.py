"""What a model sees of a picture: what a person sees who opens it.

A picture is the bytes of a PNG, JPEG or TIFF, also written as base64 or hexadecimal digits, the path of such a file, or
rows of grey values.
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
from PIL import ExifTags, Image, UnidentifiedImageError

from raflora.worker.readers.rows import DataError
from raflora.worker.trainer.tasks.images.levels import Range, extremes_of, in_eight_bits, is_deep

GREY_LEVELS = 255
_FORMATS = ("PNG", "JPEG", "TIFF")  # no more on purpose: fewer decoders stand open to a file from outside
_DATA_URL = "data:image/"
_IN_BASE64 = ("iVBORw0KGgo", "/9j/", "SUkqA", "TU0AK")  # how a PNG, a JPEG and a TIFF begin
_IN_HEX = re.compile(
    r"(?:\\x|0x)(?=89504e47|ffd8ff|49492a00|4d4d002a)", re.IGNORECASE
)  # the same, as databases write bytes into csv
_SHOWN = 60  # characters of what was found, in a message
# How the camera was held, beside the pixels, and what makes the picture upright.
_TURNS = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}
_DAMAGED = (OSError, ValueError, SyntaxError, struct.error, Image.DecompressionBombError)


def check_picture(value: object, where: str, find: Callable[[str], Path]) -> bool:
    """Looks at the header alone: whether the picture has more than 8 bits for a grey or a colour.

    Raises DataError if there is no picture; `find` gives the file of a path.
    """
    with _source(value, where, find) as source:
        return not isinstance(source, Image.Image) and is_deep(_opened(source, where))


def read_picture(
    value: object, where: str, find: Callable[[str], Path], *, mode: str, scale: Range = Range()
) -> Image.Image:
    """The picture upright, in colours ("RGB") or greys ("L"), on white where it is transparent. Raises DataError.

    `scale` is for pictures of more than 8 bits.
    """
    with _source(value, where, find) as source:
        if isinstance(source, Image.Image):
            return source.convert(mode)
        image = _opened(source, where)
        with _decoding(where):
            has_more = is_deep(image)
            image.load()
            turn = _turn_of(image)
            if has_more:
                image = in_eight_bits(image, source, scale)
    seen = _on_white(image).convert(mode)
    return seen if turn is None else seen.transpose(turn)


def levels_in(value: object, where: str, find: Callable[[str], Path]) -> tuple[float, float]:
    """The darkest and the brightest level of a picture of more than 8 bits. Raises DataError."""
    with _source(value, where, find) as source, _decoding(where):
        if isinstance(source, Image.Image):
            return 0.0, float(GREY_LEVELS)
        image = _opened(source, where)
        image.load()
        return extremes_of(image, source)


def picture_size(value: object, where: str, find: Callable[[str], Path]) -> int:
    """The number of its bytes, of which none is read. Raises DataError if there is no picture."""
    with _source(value, where, find) as source:
        return source.width * source.height if isinstance(source, Image.Image) else source.seek(0, io.SEEK_END)


def picture_mark(value: object, where: str, find: Callable[[str], Path]) -> bytes:
    """The same for pictures of the same bytes. Raises DataError likewise."""
    with _source(value, where, find) as source:
        content = source.tobytes() + repr(source.size).encode() if isinstance(source, Image.Image) else source.read()
    return blake2b(content, digest_size=16).digest()


@contextmanager
def _source(value: object, where: str, find: Callable[[str], Path]) -> Iterator[BinaryIO | Image.Image]:
    """The bytes of a file, or the picture that grey values are."""
    if isinstance(value, Mapping):  # the Image feature of data sets: bytes, or else a path
        value = value.get("bytes") or value.get("path")
    if isinstance(value, str) and (value.startswith((_DATA_URL, *_IN_BASE64)) or _IN_HEX.match(value)):
        value = _from_text(value, where)
    if isinstance(value, bytes):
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
    except ValueError as error:  # binascii.Error is one
        raise DataError(
            f"{where} holds {text!r:.{_SHOWN}}, which is no picture in base64 or hexadecimal digits: {error}"
        ) from None


@contextmanager
def _file(name: str, where: str, find: Callable[[str], Path]) -> Iterator[BinaryIO]:
    path = find(name)
    try:
        file = path.open("rb")
    except (OSError, ValueError) as error:  # the second for what no path can hold
        why = error.strerror if isinstance(error, OSError) else error
        raise DataError(f"{where} names the image {path!s:.300}, which cannot be read: {why}") from None
    with file:
        yield file


def _opened(file: BinaryIO, where: str) -> Image.Image:
    """The image, of which only the header was read."""
    with _decoding(where):
        image = Image.open(file, formats=_FORMATS)
        count = getattr(image, "n_frames", 1) if image.format == "TIFF" else 1
    if count > 1:
        raise DataError(f"{where} is a TIFF of {count} pictures; save each that is to be seen by itself")
    return image


@contextmanager
def _decoding(where: str) -> Iterator[None]:
    try:
        yield
    except UnidentifiedImageError:
        raise DataError(f"{where} is no PNG, JPEG or TIFF, whatever its name says; save it as one of them") from None
    except _DAMAGED as error:
        raise DataError(f"{where} is no PNG, JPEG or TIFF that can be decoded: {error}") from None


def _turn_of(image: Image.Image) -> Image.Transpose | None:
    """What makes it upright. Whatever else a camera wrote beside the pixels, right or wrong, is nobody's business."""
    try:
        return _TURNS.get(image.getexif().get(ExifTags.Base.Orientation, 1))
    except (*_DAMAGED, TypeError, KeyError):
        return None


def _on_white(image: Image.Image) -> Image.Image:
    """What lies under full transparency is anything, mostly black; nobody sees it."""
    if not image.has_transparency_data:
        return image
    ground = Image.new("RGBA", image.size, "white")
    ground.alpha_composite(image.convert("RGBA"))
    return ground


def _from_rows(value: object, where: str) -> Image.Image:
    try:
        grey = np.asarray(value, dtype=np.float64)
    except (TypeError, ValueError):
        grey = np.empty(0)
    if grey.ndim != 2 or grey.size == 0:
        raise DataError(
            f"{where} holds {value!r:.{_SHOWN}}; PNG, JPEG or TIFF bytes, a path or rows of grey values are expected"
        )
    if not np.all((grey >= 0) & (grey <= GREY_LEVELS) & (grey == np.round(grey))):
        raise DataError(f"{where} holds grey values that are not whole numbers from 0 to {GREY_LEVELS}")
    return Image.fromarray(grey.astype(np.uint8))
