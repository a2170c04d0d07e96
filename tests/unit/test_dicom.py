"""DICOM images: the pixels that a viewer shows, and no header field in any message."""

import logging
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest
from pydicom import Dataset, dcmread, uid
from pydicom.data import get_testdata_file

from raflora.cli.prediction.loading import read_export
from raflora.cli.results.origin import Origin
from raflora.common.reports.preprocessing import Preprocessing
from raflora.worker.adapter_files.model_record import write_origin
from raflora.worker.config import DataConfig
from raflora.worker.data.images.class_folders import is_image
from raflora.worker.data.images.levels import Range
from raflora.worker.data.images.reading import check_image, levels_in, read_image
from raflora.worker.data.images.sets import SiteImages
from raflora.worker.data.loading import read_source
from raflora.worker.prediction.records import rows_in
from raflora.worker.readers.rows import DataError

PATIENT = "Doe^Jane"
CT = np.array([[0, 864, 1064, 1263, 4000]], np.uint16)  # -1024, -160, 40, 239 and 2976 Hounsfield units
RESCALE = {"RescaleSlope": 1, "RescaleIntercept": -1024}
WINDOW = {"WindowCenter": 40, "WindowWidth": 400}
WINDOWED = [0, 0, 128, 255, 255]


def saved(path, pixels=CT, kind="MONOCHROME2", syntax=None, **fields):
    data = Dataset()
    data.set_pixel_data(pixels, kind, 8 * pixels.itemsize)
    data.SOPClassUID = uid.CTImageStorage
    data.PatientName = PATIENT
    data.update(fields)
    if syntax == uid.RLELossless:
        data.compress(syntax)
    elif syntax:
        data.file_meta.TransferSyntaxUID = syntax
    path.parent.mkdir(exist_ok=True)
    data.save_as(path, enforce_file_format=True)
    return str(path)


def seen(value, mode="L", **given):
    return np.asarray(read_image(value, "row 1", Path, mode=mode, **given))[0].tolist()


@pytest.mark.parametrize("syntax", [uid.ImplicitVRLittleEndian, uid.ExplicitVRLittleEndian, uid.RLELossless])
def test_the_window_applies_to_rescaled_values(tmp_path, syntax):
    name = saved(tmp_path / "a.dcm", syntax=syntax, **RESCALE, **WINDOW)
    assert seen(name) == seen(Path(name).read_bytes()) == WINDOWED
    assert not check_image(name, "row 1", Path)


@pytest.mark.parametrize(
    ("pixels", "fields"),
    [
        (CT.astype(np.int16) - 1024, WINDOW),
        (CT, RESCALE | {"WindowCenter": [40, -600], "WindowWidth": [400, 1500]}),
        (4000 - CT, WINDOW | {"RescaleSlope": -1, "RescaleIntercept": 2976}),
    ],
    ids=["signed", "two windows", "negative slope"],
)
def test_the_same_scan_looks_the_same_however_it_is_stored(tmp_path, pixels, fields):
    assert seen(saved(tmp_path / "a.dcm", pixels, **fields)) == WINDOWED


def test_an_enhanced_image_has_its_rescale_and_window_in_functional_groups(tmp_path):
    def item(**fields):
        found = Dataset()
        found.update(fields)
        return [found]

    shared = item(PixelValueTransformationSequence=item(**RESCALE))
    own = item(FrameVOILUTSequence=item(**WINDOW))
    name = saved(tmp_path / "a.dcm", SharedFunctionalGroupsSequence=shared, PerFrameFunctionalGroupsSequence=own)
    assert seen(name) == WINDOWED


def test_monochrome1_is_inverted(tmp_path):
    assert seen(saved(tmp_path / "a.dcm", kind="MONOCHROME1", **RESCALE, **WINDOW)) == [255, 255, 127, 0, 0]
    assert seen(saved(tmp_path / "b.dcm", np.array([[0, 55]], np.uint8), "MONOCHROME1")) == [255, 200]


def test_a_voi_lookup_table_replaces_a_missing_window(tmp_path):
    table = Dataset()
    table.add_new("LUTDescriptor", "US", [3, 10, 12])
    table.add_new("LUTData", "US", [0, 819, 4095])
    name = saved(tmp_path / "a.dcm", np.array([[0, 11, 500]], np.uint16), VOILUTSequence=[table])
    assert seen(name) == [0, 51, 255]


def test_a_scan_without_a_window_uses_the_shared_range(tmp_path):
    name = saved(tmp_path / "a.dcm", **RESCALE)
    assert check_image(name, "row 1", Path)
    assert levels_in(name, "row 1", Path) == (-1024, 2976)
    assert seen(name, scale=Range(-160, 239)) == WINDOWED


def test_colors_are_kept(tmp_path):
    colors = [[255, 0, 0], [0, 9, 200]]
    assert seen(saved(tmp_path / "a.dcm", np.array([colors], np.uint8), "RGB"), "RGB") == colors
    palette = {}
    for color, levels in zip(("Red", "Green", "Blue"), np.array(colors, "<u2").T * 257, strict=True):
        palette[f"{color}PaletteColorLookupTableDescriptor"] = [2, 0, 16]
        palette[f"{color}PaletteColorLookupTableData"] = levels.tobytes()
    assert seen(saved(tmp_path / "b.dcm", np.array([[0, 1]], np.uint8), "PALETTE COLOR", **palette), "RGB") == colors


def test_class_folders_hold_dicom_files_under_any_usual_name(tmp_path):
    for name in ("ill/a.DCM", "ill/IM0001", "well/1.2.840.7", "well/DICOMDIR"):
        saved(tmp_path / name)
    (tmp_path / "well/README").write_text("notes")
    assert [row["label"] for row in read_source(str(tmp_path), None, "train", offline=True)] == ["ill", "ill", "well"]
    assert len(list(rows_in(tmp_path / "ill", DataConfig(), has_images=True))) == 2


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"pixels": np.stack([CT, CT])}, "with several frames"),
        ({"Rows": 60_000, "Columns": 60_000}, "of more than 67,108,864 pixels"),
    ],
)
def test_an_unusable_file_is_refused_by_name_from_its_header(tmp_path, given, message):
    with pytest.raises(DataError, match=f"{message}.*the file is .*a.dcm"):
        check_image(saved(tmp_path / "a.dcm", **given), "row 1", Path)


def test_a_deflated_file_is_read_unless_it_inflates_beyond_the_limit(tmp_path, monkeypatch):
    deflated = saved(tmp_path / "a.dcm", syntax=uid.DeflatedExplicitVRLittleEndian, ImageComments="x" * 5000)
    assert read_image(deflated, "", Path, mode="L") == read_image(saved(tmp_path / "b.dcm"), "", Path, mode="L")
    monkeypatch.setattr("raflora.worker.data.images.dicom.MAX_BYTES", 4000)
    with pytest.raises(DataError, match="inflates to more than"):
        check_image(deflated, "row 1", Path)


def test_a_report_beside_the_images_of_a_study_is_no_image(tmp_path):
    assert is_image(Path(saved(tmp_path / "a.dcm")))
    assert not is_image(Path(saved(tmp_path / "b.dcm", SOPClassUID=uid.XRayRadiationDoseSRStorage)))


def test_no_header_value_reaches_an_error_a_warning_or_the_log(tmp_path, caplog, recwarn):
    path = Path(saved(tmp_path / "a.dcm", **RESCALE, WindowCenter="12345678", WindowWidth=400))
    content = path.read_bytes()
    draw = np.random.default_rng(0)
    errors = []
    damaged = [content.replace(b"12345678", PATIENT.encode()), content[:-4]]
    places = (draw.integers(132, len(content)) for _ in range(200))
    damaged += [content[:place] + draw.bytes(1) + content[place + 1 :] for place in places]
    with caplog.at_level(logging.DEBUG):
        for each in damaged:
            try:
                seen(each)
            except DataError as error:
                errors.append(str(error))
    assert errors[:2] == ["row 1 is a DICOM file that is damaged or holds no image; export it again"] * 2
    assert PATIENT not in "".join(errors) + caplog.text
    assert not recwarn.list


def test_a_given_range_replaces_the_window_unless_windows_are_kept(tmp_path):
    name = saved(tmp_path / "a.dcm", **RESCALE, **WINDOW)
    assert seen(name, scale=SiteImages(DataConfig(image_range=(-1024, 2976))).range) == [0, 55, 68, 81, 255]
    assert seen(name, scale=SiteImages(DataConfig(image_range=(-1024, 2976), keep_windows=True)).range) == WINDOWED
    assert seen(name, scale=Range(-1024, 2976)) == WINDOWED  # a measured range


@pytest.mark.parametrize("width", [0.5, 1])
def test_a_narrow_window_keeps_its_gray_levels(tmp_path, width):
    pixels = (np.array([[0, 200, 1000]]) * width).astype(np.uint16)
    name = saved(tmp_path / "a.dcm", pixels, RescaleSlope=0.001, WindowCenter=width / 2, WindowWidth=width)
    assert seen(name) == [0, 51, 255]


def test_floating_point_pixels_are_read(tmp_path):
    data = dcmread(saved(tmp_path / "a.dcm", np.zeros((1, 3), np.uint16), WindowCenter=1, WindowWidth=2))
    del data.PixelData, data.BitsStored, data.HighBit, data.PixelRepresentation
    data.BitsAllocated = 32
    data.FloatPixelData = np.array([0, 0.4, 2], "<f4").tobytes()
    data.save_as(tmp_path / "a.dcm")
    assert seen(str(tmp_path / "a.dcm")) == [0, 51, 255]


def test_a_12_bit_jpeg_is_read_or_its_decoder_is_named():
    name = get_testdata_file("JPGExtended.dcm", download=False)
    if find_spec("libjpeg"):
        assert levels_in(name, "row 1", Path) == (0, 264)
    else:
        with pytest.raises(DataError, match="pip install pylibjpeg pylibjpeg-libjpeg"):
            check_image(name, "row 1", Path)


def test_a_linked_patient_folder_is_read(tmp_path):
    saved(tmp_path / "archive/a.dcm")
    (tmp_path / "scans/ill").mkdir(parents=True)
    (tmp_path / "scans/ill/one").symlink_to(tmp_path / "archive")
    (tmp_path / "scans/ill/loop").symlink_to(tmp_path / "scans/ill")
    assert len(read_source(str(tmp_path / "scans"), None, "train", offline=True)) == 1


@pytest.mark.parametrize("replaces", [False, True])
def test_predictions_treat_windows_as_the_sites_did(tmp_path, replaces):
    used = Preprocessing(image_range=(0, 9), replaces_windows=replaces)
    origin = Origin("f", "m", "", "image-classification", ("a", "b"), (), (), "", "", "", 1, 1, 4, 4, "")
    write_origin(tmp_path, replace(origin, preprocessing=used))
    assert read_export(tmp_path, {}).config.keep_windows is not replaces
    assert not read_export(tmp_path, {"image_range": [0, 5]}).config.keep_windows
