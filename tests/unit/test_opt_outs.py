"""Lists of persons who opted out, as people and programs write them."""

import json
from pathlib import Path

import openpyxl
import pandas as pd
import pytest

from raflora.worker.config import DataConfig
from raflora.worker.data.site.opt_outs import without_opt_outs
from raflora.worker.readers.person_ids import canonical_id, written_id
from raflora.worker.readers.rows import DataError, Row

ROWS = [Row("", Path(), {"patient_id": name}) for name in ("007", "007", "Doe, J", "45", "P-9")]
LISTED = {17, 23, 41}


def removed_by(file, ids=range(1, 101), **settings):
    rows = [Row(f"line {n}", Path(), {"patient_id": name}) for n, name in enumerate(ids)]
    config = DataConfig(group_column="patient_id", opt_out=file, **settings)
    train, test, _ = without_opt_outs(rows[1:], rows[:1], config)
    return set(ids) - {row.values["patient_id"] for row in (*train, *test)}


def written(folder, text, name="list.csv"):
    (folder / name).write_text(text, newline="")
    return folder / name


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    ("text", "kept", "unknown"),
    [
        ("7\np-9 \n\n", ["Doe, J", "45"], 0),
        ('"Doe, J"\r\n8\r\n', ["007", "007", "45", "P-9"], 1),
        ("Doe, J\r\n8\r\n", ["007", "007", "45", "P-9"], 1),
        ("age;Patient_ID\r\n45;007\r\n;\r\n", ["Doe, J", "45", "P-9"], 0),
        ("007,45,8\n", ["Doe, J", "P-9"], 1),
    ],
)
def test_the_listed_persons_leave_both_splits(text, kept, unknown, encoding, tmp_path):
    (file := tmp_path / "list.csv").write_bytes(text.encode(encoding))
    train, test, counted = without_opt_outs(ROWS[:4], ROWS[4:], DataConfig(group_column="patient_id", opt_out=file))
    assert [row.values["patient_id"] for row in (*train, *test)] == kept
    assert counted.endswith(f"with {5 - len(kept)} records; listed but not found: {unknown}")


@pytest.mark.parametrize(
    "text",
    [
        "17, 23, 41",
        "17;23;41;\n",
        "17 23 41\n",
        "17\r23\r41\r",
        '"","x"\n"1",17\n"2",23\n"3",41\n',  # R's write.csv
        '"";"x"\n"5";17\n"9";23\n"12";41\n',  # write.csv2 of a subset
        '"x"\n"1" 17\n"2" 23\n"3" 41\n',  # write.table
        '"patient_id"\n"1" 17\n"2" 23\n"3" 41\n',
        '"patient_id"\t"age"\n"1"\t17\t50\n"2"\t23\t60\n"3"\t41\t70\n',
        '"patient_id"\n"1"\t17\n"2"\t23\n"3"\t41\n',
        ",0\n0,17\n1,23\n2,41\n",  # a series of pandas
        "patient_id,consent,opt-out reason\n17,no,moved\n23,withdrawn,\n41,no,\n",
        "0\n17\n23\n41\n",
        "Unnamed: 0,Patient ID\n1,17.0\n2,23.0\n3,41.0\n",
        "id,age,MRN\n1,50,00017\n2,60,00023\n3,70,00041\n",
        "17,2026-01-05,by phone\n23,2026-02-11,letter\n41,2026-03-01,\n",
        "Opt-outs of March\n\nID,when\n17,5.1.2026\n23,11.2.2026\n41,1.3.2026\n",
        'sep=;\n="017"\n\'023\n41,0\n',
        "# kept by the trust office\n17\n# from 12 May\n23\n41\n17\n",
        "patient_id\n----------\n17\n23\n41\n\n(3 rows affected)\n",
        "patient_id\n17\npatient_id\n23\n41\n",
    ],
)
def test_a_text_file_names_the_listed_persons_and_nobody_else(text, tmp_path):
    assert removed_by(written(tmp_path, text)) == LISTED
    assert removed_by(written(tmp_path, text, "list.txt")) == LISTED


@pytest.mark.parametrize(
    "content", [[17, 23, 41], {"ids": ["17", "23", "41"]}, [{"n": n, "patient_id": n + 0.0} for n in LISTED]]
)
def test_a_json_file(content, tmp_path):
    assert removed_by(written(tmp_path, json.dumps(content), "list.json")) == LISTED


def test_a_parquet_file_and_a_workbook(tmp_path):
    table = pd.DataFrame({"age": [1, 2, 3, 4], "Patient.ID": [17, 23, None, 41]}, index=[5, 6, 8, 9])
    table.to_parquet(tmp_path / "list.parquet")
    with pytest.raises(DataError, match="row 3: the column of IDs is empty"):
        removed_by(tmp_path / "list.parquet")
    table = table.dropna()  # the IDs stay floats
    table.to_parquet(tmp_path / "list.parquet")
    table.to_excel(tmp_path / "list.xlsx", startrow=2)
    table["Patient.ID"].to_excel(tmp_path / "bare.xlsx", header=False, index=False)
    for name in ("list.parquet", "list.xlsx", "bare.xlsx"):
        assert removed_by(tmp_path / name) == LISTED


def test_no_sheet_is_passed_over(tmp_path):
    book = openpyxl.Workbook()
    book.active.append([17])
    book.create_sheet("2026").append([23])
    book.save(tmp_path / "list.xlsx")
    with pytest.raises(DataError, match=r"the sheets 'Sheet', '2026' have content"):
        removed_by(tmp_path / "list.xlsx")
    assert removed_by(tmp_path / "list.xlsx#2026") == {23}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("1,17\n2,23\n3,41\n", "columns 1 and 2 may both"),
        ("1,900017\n2,900023\n", "columns 1 and 2 may both"),
        ("17, 23\n41, 55\n", "columns 1 and 2 may both"),
        ("17\n23, 41\n", "columns 1 and 2 may both"),
        ("17\n23 (by phone)\n", "line 2: an ID shares its cell"),
        ("17\n23;41\n", "line 2: an ID shares its cell"),
        ("patient_id,opted_out\n17,yes\n18,no\n", "some have not opted out"),
        ("patient_id,Opt-out\n17,x\n18,\n", "some have not opted out"),
        ("patient_id,consent\n17,withdrawn\n18,given\n", "some have not opted out"),
        ('"patient_id"\n"1" 17\n"2" 40\n41\n', "more cells than there are headings"),
        ('"patient_id"\n"3" 17\n"3.1" 40\n', "more cells than there are headings"),
        ("patient_id\n17,18\n", "more cells than there are headings"),
        ("patient_id\n17\n1 017\n", "more cells than there are headings"),
        ('"","patient_id"\n"1",17\n41\n', "line 3: the ID is not in column 2"),
        ("nr,name\n1,Smith\n2,Jones\n", "columns 1 and 2 may both"),
        ("1,Smith\n2,Jones\n", "columns 1 and 2 may both"),
        ("name,age\nSmith,64\nJones,71\n", "columns 1 and 2 may both"),
        ('"1",17\n', "columns 1 and 2 may both"),
        ("Smith\nJones\n", "none of the 2 IDs"),
        ("17\n1.23457E+11\n", "has rounded this ID"),
        ("name,patient_id\nDoe,\n", "the column of IDs is empty"),
        ("patient_id\n17\n,23\n", "line 3: has more cells"),
        ("MRN\nA17\nA23\n", "none of the 2 IDs"),
        ('"","x"\n"1",917\n"2",923\n', "none of the 2 IDs"),
    ],
)
def test_an_unclear_list_is_refused(text, message, tmp_path):
    with pytest.raises(DataError, match=message):
        removed_by(written(tmp_path, text))


@pytest.mark.parametrize("entry", ["1.234", "1e5", "P-234.", "P-234P-500", "123456789012346000"])
def test_a_damaged_id_of_the_data_is_refused(entry, tmp_path):
    ids = ["17", "1234", "100000", "P-234", "P-500", "123456789012345678"]
    with pytest.raises(DataError, match="line 2: "):
        removed_by(written(tmp_path, f"17\n{entry}\n"), ids)


def test_a_line_without_an_id_is_refused(tmp_path):
    with pytest.raises(DataError, match="line 2: the column of IDs is empty in 2 of 3 lines"):
        removed_by(written(tmp_path, "17\n#N/A\nNA\n\n"))


EMPTY = "is empty; .* remove data.opt_out; set it again and restart the worker once somebody does$"


@pytest.mark.parametrize(
    ("text", "advice"), [("", EMPTY), ("patient_id\n", EMPTY), ("943 476 5919\n", "opt_out_may_match_nobody")]
)
def test_a_list_that_matches_nobody_must_be_confirmed(text, advice, tmp_path):
    with pytest.raises(DataError, match=advice):
        removed_by(written(tmp_path, text))
    assert removed_by(written(tmp_path, text), opt_out_may_match_nobody=True) == set()


@pytest.mark.parametrize(
    "spellings",
    [
        (17, 17.0, "17.0", "00017", " 17 ", '="017"', "17,0"),
        (100_000, "1e+05", "100,000"),
        ("P-017", "p17", "P 0017", "P\u201317", "P\u2011017"),
        (9434765919, "943 476 5919", "943-476-5919"),
    ],
)
def test_the_spellings_of_one_id(spellings):
    assert len({canonical_id(written_id(each)) for each in spellings}) == 1


def test_other_ids_stay_apart():
    ids = ("1.1", "1.10", "11", "1-23", "12-3", "123", "12e3", "12000", "A17", "B17", "17", "17.000")
    assert len({canonical_id(written_id(each)) for each in ids}) == len(ids)


def test_an_entry_stands_for_its_id_with_any_leading_zeros(tmp_path):
    assert removed_by(written(tmp_path, "17\n"), ["1", "17.0", "17", "2"]) == {"17.0", "17"}
    for entry in "17\n", "00017\n":
        assert removed_by(written(tmp_path, entry), ["1", "00017", "17", "2"]) == {"00017", "17"}
    assert removed_by(written(tmp_path, "0017\n"), ["1", "017", "17", "2"]) == {"017", "17"}
    assert removed_by(written(tmp_path, "17\n"), ["017", "1", "17"], test="another file") == {"017", "17"}


@pytest.mark.parametrize("entry", ["17", "patient00017", "Patient_17"])
def test_a_patient_folder_is_listed_by_its_name_or_its_number(entry, tmp_path):
    rows = [Row("", Path(), {"image": f"train/patient{n:05}/view1.jpg"}) for n in (1, 17, 170)]
    kept, _, _ = without_opt_outs(rows, [], DataConfig(group_by="path", opt_out=written(tmp_path, entry)))
    assert kept == [rows[0], rows[2]]


def test_nothing_is_trained_if_the_list_cannot_be_applied(tmp_path):
    for settings, message in (({"group_column": "patient_id"}, "No such file"), ({}, "needs data.group_column")):
        with pytest.raises(DataError, match=message):
            without_opt_outs(ROWS, [], DataConfig(opt_out=tmp_path / "missing", **settings))
    with pytest.raises(DataError, match="line 1: a spreadsheet has rounded this record's ID"):
        removed_by(written(tmp_path, "17\n"), ["17", "1.23457E+11"])
