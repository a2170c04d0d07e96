"""The subjects of records, as joining finds them in columns, paths and DICOM headers."""

import json
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from pydicom import Dataset, uid
from structlog.testing import capture_logs

from raflora.worker.config import DataConfig
from raflora.worker.data.groups import likely_grouping
from raflora.worker.data.loading import PreparedExamples, load_data, read_source
from raflora.worker.readers.rows import Row

UNPREPARED = SimpleNamespace(examples=lambda rows, **_: PreparedExamples(rows, len(rows)))


def found_in(**columns):
    rows = [Row("", Path(), {"label": n % 2} | {key: cell(n) for key, cell in columns.items()}) for n in range(40)]
    found = likely_grouping(rows, DataConfig())
    return found and (found.value, len(set(found.groups)))


@pytest.mark.parametrize("name", ["Patient ID", "MRN", "client_id", "speaker", "CustomerNo", "subject_id", "subject"])
def test_a_usual_id_column_is_found(name):
    assert found_in(study_id=lambda n: n // 2, **{name: lambda n: f"x{n // 4}"}) == (name, 10)


@pytest.mark.parametrize("name", ["Patient.ID", "Pat. Nr", "meta.speaker", "customer_email"])
def test_an_id_column_is_found_whatever_separates_its_words(name):
    assert found_in(**{name: lambda n: f"x{n // 4}"}) == (name, 10)


def test_categories_classes_and_unique_ids_are_no_groups():
    assert found_in(subject=lambda n: "abcdefghij"[n // 4], group=lambda n: n % 3, speaker=lambda n: n) is None
    assert found_in(label=lambda n: n // 4, speaker=lambda n: f"s{n // 4}") is None
    assert found_in(image=lambda n: f"train/class{n // 4}/{n}.png") is None
    assert found_in(image=lambda n: f"images_00{n // 4}/201{n // 4}/{n}.png") is None


@pytest.mark.parametrize("stored", [dict, json.dumps])
def test_a_nested_key_names_the_person(stored):
    assert found_in(metadata=lambda n: stored({"page": n, "patient_id": n // 4})) == ("metadata.patient_id", 10)
    assert found_in(meta=lambda n: stored({"patient": {"id": n // 4, "age": n}})) == ("meta.patient.id", 10)


@pytest.mark.parametrize(
    "folders",
    [
        "coco/train2017 vg/VG_100K vg/VG_100K_2 gqa/images",
        "flickr300 sa_000020 laion400m",
        "shard001 shard002 shard003",
    ],
)
def test_the_folders_of_source_datasets_are_no_patients(folders):
    assert found_in(image=lambda n: f"{(folders.split() * 20)[n // 2]}/{n}.jpg") is None


def test_patients_rank_above_authors_visits_and_slides():
    others = {name: lambda n: f"x{n // 4}" for name in ("author_id", "visit_id", "slide_id")}
    assert found_in(**others, participant=lambda n: n) == ("participant", 40), "even with one record each"
    assert found_in(**others, image=lambda n: f"patient{n // 2}/{n}.png") == ("path", 20)


def test_patients_with_one_target_each_are_groups_unless_they_are_the_classes():
    rows = [Row("", Path(), {"label": 20.5 + n // 4, "patient_id": n // 4}) for n in range(40)]
    assert likely_grouping(rows, DataConfig(), has_classes=False).value == "patient_id"


@pytest.mark.parametrize(
    "path",
    [
        "set/train/patient{:05}/study1/{}.jpg",
        "person{}_virus_{}.jpeg",
        "sub-{}\\{}.png",
        "P{:03}_{}.png",
        "ct/LIDC-{:04}/{}",
    ],
)
def test_a_path_in_a_table_names_its_patient(path):
    assert found_in(image=lambda n: path.format(n // 4, n)) == ("path", 10)


@pytest.mark.parametrize(("layout", "by"), [("{p}_Doe/series/{n}.IMA", "path"), ("{p}-{n}.dcm", "dicom")])
def test_no_patient_of_a_class_folder_is_in_both_splits(tmp_path, layout, by):
    for n in range(40):
        data = Dataset()
        path = tmp_path / ("ill", "well")[n // 20] / layout.format(p=n // 4, n=n)
        data.set_pixel_data(np.full((1, 1), n, np.uint8), "MONOCHROME2", 8)
        data.SOPInstanceUID = f"1.2.{n}"  # the bytes decide the side of a record without a group
        data.SOPClassUID = uid.CTImageStorage
        data.PatientID = f"secret{n // 4}" if by == "dicom" else "anonymous"
        path.parent.mkdir(parents=True, exist_ok=True)
        data.save_as(path, enforce_file_format=True)
    assert likely_grouping(read_source(str(tmp_path), None, "train", offline=True), DataConfig()).value == by

    def held_out(**settings):
        with capture_logs() as logs:
            rows = load_data(DataConfig(train=str(tmp_path), **settings), UNPREPARED, seed=0, offline=True).test
        return [Path(row.where).relative_to(tmp_path).parts[1][0] for row in rows], str(logs)

    patients, said = held_out(group_by=by)
    assert (len(patients), len(set(patients)), said) == (4, 1, "[]")
    patients, said = held_out()  # a site that joined without groups
    same, quiet = held_out(group_by="none")
    assert (same, "group_by" in quiet) == (patients, False)
    assert f'set data.group_by = "{by}"' in said
    assert "secret" not in said
