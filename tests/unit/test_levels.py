"""Images with more than 256 intensity levels, such as scans: the model's input, and the range that they share."""

import io
import json
import struct
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from PIL import Image
from pydantic import ValidationError
from structlog.testing import capture_logs
from tiny_models import SIDES, save_vit
from transformers import AutoModelForImageClassification

from raflora.worker.config import DataConfig
from raflora.worker.data.images.levels import Range, range_of
from raflora.worker.data.images.reading import levels_in, read_image
from raflora.worker.data.loading import load_data
from raflora.worker.readers.rows import DataError
from raflora.worker.trainer.tasks.classification import ImageClassification

Levels = NDArray[Any]
SCAN = np.arange(64).reshape(8, 8)  # multiplied by a factor to get the gray levels
WHITE_IS_ZERO = {262: 0}


def png(levels: Levels, kind: int) -> bytes:
    """Encode a 16-bit PNG (Pillow writes only gray ones). `kind` is 0: gray, 2: RGB, 4: gray and alpha, 6: RGBA."""

    def chunk(name: bytes, data: bytes) -> bytes:
        return struct.pack(">I", len(data)) + name + data + struct.pack(">I", zlib.crc32(name + data))

    height, width = levels.shape[:2]
    lines = b"".join(b"\0" + line.tobytes() for line in levels.astype(">u2"))
    header = struct.pack(">IIBBBBB", width, height, 16, kind, 0, 0, 0)
    return b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", header) + chunk(b"IDAT", zlib.compress(lines)) + chunk(b"IEND", b"")


def tiff(levels: Levels, **how: Any) -> bytes:
    buffer = io.BytesIO()
    Image.fromarray(levels).save(buffer, "TIFF", **how)
    return buffer.getvalue()


def seen(picture: bytes, scale: Range = Range(), mode: str = "L") -> Levels:
    return np.asarray(read_image(picture, "here", Path, mode=mode, scale=scale))


@pytest.fixture(scope="module")
def pixels_of(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., tuple[list[Levels], str]]:
    """Return a function that gives the model's input gray levels for training and test images, and the log."""
    folder = save_vit(tmp_path_factory.mktemp("vit"))
    model = AutoModelForImageClassification.from_pretrained(folder)

    def pixels(train: Sequence[bytes], test: Sequence[bytes], **settings: Any) -> tuple[list[Levels], str]:
        place = tmp_path_factory.mktemp("data")
        for name, pictures in (("train", train), ("test", test)):
            rows = [{"image": picture.hex().join(["0x", ""]), "label": 0} for picture in pictures]
            (place / f"{name}.jsonl").write_text("\n".join(map(json.dumps, rows)))
        config = DataConfig(train=str(place / "train.jsonl"), test=str(place / "test.jsonl"), **settings)
        with capture_logs() as logs:
            data = load_data(config, ImageClassification().prepare(folder, model, SIDES, config), seed=0, offline=True)
        examples = [*data.train, *data.test]
        return [np.round((one["pixel_values"][0].numpy() + 1) * 127.5) for one in examples], str(logs)

    return pixels


@pytest.mark.parametrize("bits", [10, 12, 14, 16])
def test_scans_are_scaled_by_their_bit_depth(pixels_of: Any, bits: int) -> None:
    step = (1 << bits) // 64
    bright, dark = (png(SCAN * by, 0) for by in (step, step // 2))
    (first, second, third), told = pixels_of([bright, dark], [dark])
    np.testing.assert_allclose(first, SCAN * step * 255 / ((1 << bits) - 1), atol=0.51)
    np.testing.assert_allclose(second, first / 2, atol=1)  # half as bright stays half as bright
    assert (second == third).all()
    assert f"'white': {(1 << bits) - 1}.0" in told


def test_a_brighter_test_image_changes_the_range_of_all_images(pixels_of: Any) -> None:
    (train, test), _ = pixels_of([png(SCAN * 16, 0)], [png(SCAN * 64, 0)])
    np.testing.assert_allclose(train, test / 4, atol=1)


def test_a_site_can_set_the_range(pixels_of: Any) -> None:
    (train, _), _ = pixels_of([png(SCAN * 16, 0)], [png(SCAN * 64, 0)], image_range=[0, 1008])
    assert train.max() == 255
    with pytest.raises(ValidationError, match=r"expected \[black, white\] with black < white"):
        DataConfig(image_range=(7, 7))


def test_8_bit_images_are_unchanged_alongside_deeper_ones(pixels_of: Any) -> None:
    buffer = io.BytesIO()
    Image.fromarray(SCAN.astype(np.uint8)).save(buffer, "PNG")
    (plain, _, _), _ = pixels_of([buffer.getvalue(), png(SCAN * 64, 0)], [png(SCAN, 0)])
    assert (plain == SCAN).all()


def test_nearly_black_images_cause_a_warning(pixels_of: Any) -> None:
    spotted = SCAN % 8 * 100
    many = np.tile(spotted, (8, 8))
    many[0, 0] = 65_535  # a hot pixel
    assert "pictures are nearly black" in pixels_of([png(many, 0)], [png(many, 0)])[1]
    assert "nearly black" not in pixels_of([png(SCAN * 64, 0)], [png(SCAN * 64, 0)])[1]


@pytest.mark.parametrize("kind", [2, 4, 6])
def test_color_images_keep_all_their_levels(kind: int) -> None:
    count = {2: 3, 4: 2, 6: 4}[kind]
    levels = np.stack([SCAN * 64] * count, axis=-1)
    if kind > 2:
        levels[..., -1] = 65_535
    assert levels_in(png(levels, kind), "here", Path) == (0, 4032)
    np.testing.assert_allclose(seen(png(levels, kind), Range(0, 4095)), SCAN * 64 * 255 / 4095, atol=1)
    assert (seen(png(levels * 16, kind)) == (SCAN * 1024) >> 8).all()  # the full 16-bit range gives Pillow's values


@pytest.mark.parametrize("how", [{}, {"compression": "tiff_lzw"}, {"compression": "tiff_adobe_deflate"}], ids=str)
@pytest.mark.parametrize("dtype", [np.uint16, np.int32, np.float32])
def test_a_tiff_is_read_with_any_dtype_and_compression(dtype: Any, how: dict[str, Any]) -> None:
    picture = tiff((SCAN * 64).astype(dtype), **how)
    assert range_of([levels_in(picture, "here", Path)]) == Range(0, 4095)
    assert (seen(picture, Range(0, 4095)) == np.round(SCAN * 64 * 255 / 4095)).all()


def test_fractional_and_negative_values_get_their_own_range() -> None:
    assert range_of([levels_in(tiff((SCAN / 63).astype(np.float32)), "here", Path)]) == Range(0, 1)
    hounsfield = tiff((SCAN * 50 - 1000).astype(np.int32))
    found = range_of([levels_in(hounsfield, "here", Path)])
    assert found == Range(-1000, 2150)
    assert (seen(hounsfield, found) == np.round(SCAN * 255 / 63)).all()


@pytest.mark.parametrize("dtype", [np.uint16, np.float32])
def test_a_white_is_zero_tiff_is_inverted(dtype: Any) -> None:
    picture = tiff((SCAN * 4).astype(dtype), tiffinfo=WHITE_IS_ZERO)
    assert (np.diff(seen(picture, Range(0, 255)).ravel().astype(int)) < 0).all()


def test_a_multi_image_tiff_is_rejected() -> None:
    picture = tiff(SCAN.astype(np.uint8), save_all=True, append_images=[Image.new("L", (8, 8))])
    with pytest.raises(DataError, match="here is a TIFF with 2 images"):
        seen(picture)
