"""Decoding images from phones, drawing programs, scanners and data sets: the model sees what a person sees."""

import io
import struct
from base64 import b64encode
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from raflora.cli.diagnosis.checks import Verdict
from raflora.cli.diagnosis.machine import check_data
from raflora.worker.config import DataConfig
from raflora.worker.data.images.reading import check_image, read_image
from raflora.worker.data.loading import read_source
from raflora.worker.readers.rows import DataError

RED = (255, 0, 0)
WHITE = (255, 255, 255)
ORIENTATION = 0x0112
RESOLUTION_UNIT = 0x0128
MAKER = 0x927C


def saved(image: Image.Image, kind: str = "PNG", **how: Any) -> bytes:
    buffer = io.BytesIO()
    image.save(buffer, kind, **how)
    return buffer.getvalue()


def seen(value: object, mode: str = "RGB") -> Image.Image:
    check_image(value, "here", Path)
    return read_image(value, "here", Path, mode=mode)


def half_transparent() -> Image.Image:
    """Return an image whose left half is red and whose right half is transparent black."""
    image = Image.new("RGBA", (4, 2), (0, 0, 0, 0))
    image.paste((*RED, 255), (0, 0, 2, 2))
    return image


def with_transparent_index() -> bytes:
    flat = half_transparent().convert("RGB").quantize(2)
    return saved(flat, transparency=flat.getpixel((3, 0)))


@pytest.mark.parametrize(
    "picture",
    [
        saved(half_transparent()),
        saved(half_transparent().quantize()),
        saved(half_transparent().convert("RGB"), transparency=(0, 0, 0)),
        with_transparent_index(),
    ],
    ids=["alpha", "palette with alpha", "a transparent colour", "a transparent index"],
)
def test_transparent_pixels_are_white(picture: bytes) -> None:
    assert [seen(picture).getpixel((x, 0)) for x in range(4)] == [RED, RED, WHITE, WHITE]


def test_transparent_gray_pixels_are_white() -> None:
    image = Image.new("LA", (2, 1), (0, 0))
    image.putpixel((0, 0), (80, 255))
    assert seen(saved(image), "L").tobytes() == bytes([80, 255])


@pytest.mark.parametrize(
    "tags",
    [{}, {RESOLUTION_UNIT: "inches"}, {MAKER: b"\x00\xff" * 9}, {0x829A: "1/50"}],
    ids=["none", "a text for a number", "a maker's own", "a text for a fraction"],
)
@pytest.mark.parametrize("kind", ["PNG", "JPEG"])
def test_exif_orientation_is_applied_despite_malformed_tags(kind: str, tags: dict[int, Any]) -> None:
    upright = Image.new("RGB", (16, 32), WHITE)
    upright.paste((0, 0, 0), (0, 0, 16, 16))
    found = seen(saved(upright.transpose(Image.Transpose.ROTATE_90), kind, exif=exif({ORIENTATION: 6, **tags})), "L")
    assert found.size == (16, 32)
    assert (found.getpixel((8, 4)), found.getpixel((8, 28))) == (0, 255)


def exif(tags: dict[int, Any]) -> bytes:
    """Build EXIF data by hand, because Pillow does not write malformed tags."""
    entries = b""
    values = b""
    after = 8 + 2 + 12 * len(tags) + 4
    for tag, value in sorted(tags.items()):
        if isinstance(value, int):
            entries += struct.pack("<HHIHH", tag, 3, 1, value, 0)
            continue
        data = value.encode() + b"\0" if isinstance(value, str) else value
        data += b"\0" * max(0, 5 - len(data))  # a shorter value would be stored inline in the entry
        entries += struct.pack("<HHII", tag, 2 if isinstance(value, str) else 7, len(data), after + len(values))
        values += data
    return b"Exif\0\0II*\0\x08\0\0\0" + struct.pack("<H", len(tags)) + entries + b"\0" * 4 + values


def test_sixteen_bit_images_are_rotated_too() -> None:
    levels = np.array([[0, 65_535]], dtype=np.uint16)
    picture = saved(Image.fromarray(levels), exif=exif({ORIENTATION: 3}))
    assert seen(picture, "L").tobytes() == bytes([255, 0])


@pytest.mark.parametrize(
    ("mode", "kind"), [("CMYK", "JPEG"), ("P", "PNG"), ("1", "PNG"), ("L", "JPEG"), ("RGB", "JPEG")]
)
def test_every_color_mode_is_converted_to_rgb(mode: str, kind: str) -> None:
    black_and_white = Image.new("RGB", (32, 16), WHITE)
    black_and_white.paste((0, 0, 0), (0, 0, 16, 16))
    found = seen(saved(black_and_white.convert(mode), kind))
    assert [found.getpixel((x, 8)) for x in (4, 28)] == [(0, 0, 0), WHITE]


def test_a_multi_picture_jpeg_gives_its_first_image() -> None:
    first = Image.new("RGB", (16, 16), WHITE)
    second = Image.new("RGB", (16, 16))
    assert seen(saved(first, "MPO", save_all=True, append_images=[second])).getpixel((8, 8)) == WHITE


def test_an_image_may_be_embedded_in_the_record_as_text() -> None:
    picture = saved(Image.new("RGB", (2, 2), RED))
    text = b64encode(picture).decode()
    from_databases = f"\\x{picture.hex()}", f"0x{picture.hex().upper()}"
    for value in (text, f"data:image/png;base64,{text}", {"bytes": text, "path": None}, *from_databases):
        assert seen(value).getpixel((0, 0)) == RED


def damaged() -> bytes:
    """Return a PNG with a valid header and a wrong data checksum."""
    picture = bytearray(saved(Image.fromarray(np.random.default_rng(0).integers(0, 255, (8, 8), dtype=np.uint8))))
    picture[picture.index(b"IDAT") + 8] ^= 255
    return bytes(picture)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (
            saved(Image.new("L", (2, 2)), "GIF"),
            "is not a PNG, JPEG or TIFF, nor a DICOM file, whatever its name; save it in one of these formats",
        ),
        (damaged(), "cannot be decoded as PNG, JPEG or TIFF"),
        ("0xFFD8FF1", "is not an image in base64 or hexadecimal"),
        ("iVBORw0KGgo=abc", "is not an image in base64|(is not a|cannot be decoded as) PNG, JPEG or TIFF"),
        ("no\0path", "cannot be read"),
        ("x" * 5000, "cannot be read: File name too long"),
        (
            {"bytes": None, "path": None},
            "holds None; PNG, JPEG or TIFF bytes, a path or rows of gray values are expected",
        ),
    ],
)
def test_an_invalid_image_is_refused_with_a_short_message(value: object, message: str) -> None:
    with pytest.raises(DataError, match=f"here.*({message})") as caught:
        seen(value)
    assert len(str(caught.value)) < 500


# ---------------------------------------------------------------- a folder for each class


def collection(folder: Path, *names: str) -> Path:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(saved(Image.new("L", (2, 2))))
    return folder


def test_a_folder_for_each_class_is_a_data_set(tmp_path: Path) -> None:
    collection(tmp_path, "pear/b.JPG", "pear/a.png", "apple/deep/1.jpeg", "apple/._1.jpg", "__MACOSX/._pear")
    (tmp_path / "apple" / "Thumbs.db").touch()
    rows = read_source(str(tmp_path), None, "train", offline=True)
    assert [(row["label"], row["image"]) for row in rows] == [("apple", "1.jpeg"), ("pear", "a.png"), ("pear", "b.JPG")]
    assert all((row.folder / row["image"]).is_file() for row in rows)
    assert [check.verdict for check in check_data(DataConfig(train=str(tmp_path)))] == [Verdict.OK]


def test_a_class_with_only_unsupported_images_is_not_silently_skipped(tmp_path: Path) -> None:
    collection(tmp_path, "apple/1.png")
    (tmp_path / "pear").mkdir()
    Image.new("L", (2, 2)).save(tmp_path / "pear" / "1.webp")
    _, pear = read_source(str(tmp_path), None, "train", offline=True)
    with pytest.raises(DataError, match=r"pear/1\.webp is not a PNG, JPEG or TIFF"):
        check_image(pear["image"], pear.where, pear.file)


def classes(folder: Path, part: str) -> list[str]:
    return [row["label"] for row in read_source(str(folder), None, part, offline=True)]


def test_split_folders_are_distinguished_from_class_folders(tmp_path: Path) -> None:
    parts = collection(tmp_path / "parts", "train/apple/1.png", "train/pear/2.png", "test/pear/3.png")
    assert [classes(parts, part) for part in ("train", "test")] == [["apple", "pear"], ["pear"]]
    assert classes(parts / "test", "test") == ["pear"]
    assert classes(parts, "Train") == ["apple", "pear"]
    assert [classes(parts, part) for part in ("train[:50%]", "train[1:]")] == [["apple"], ["pear"]]
    assert classes(collection(tmp_path / "vehicles", "train/1.png", "bus/1.png"), "test") == ["bus", "train"]
    with pytest.raises(DataError, match=r"its images are in test, train, and there is no 'validation'; .*test_split"):
        classes(parts, "validation")
