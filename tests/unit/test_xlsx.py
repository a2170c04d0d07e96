"""Excel workbooks as rows: sheets, titles, cell types, and files that are damaged or too large."""

import zipfile
from datetime import date, datetime, time, timedelta

import numpy as np
import pytest
from openpyxl import Workbook

from raflora.cli.diagnosis.checks import Verdict
from raflora.cli.diagnosis.machine import check_data
from raflora.common.errors import ConfigError
from raflora.worker.agent.personalization.data_digest import digests_of
from raflora.worker.config import DataConfig
from raflora.worker.data.columns.detection import detect_columns
from raflora.worker.data.loading import read_first
from raflora.worker.data.records.labels import Labels
from raflora.worker.data.records.targets import LabelSetReader, NumberReader
from raflora.worker.prediction.records import rows_in
from raflora.worker.readers import xlsx_rows
from raflora.worker.readers.reading import read_lines, read_rows
from raflora.worker.readers.rows import DataError, NumberText

TABLE = [["text", "label"], ["good", "yes"], ["bad", "no"]]
RECORDS = [{"text": "good", "label": "yes"}, {"text": "bad", "label": "no"}]
SHEET = "xl/worksheets/sheet1.xml"


def saved(folder, hidden=(), **sheets):
    book = Workbook()
    book.remove(book.active)
    for name, rows in sheets.items():
        sheet = book.create_sheet(name)
        sheet.sheet_state = "hidden" if name in hidden else "visible"
        for row in rows:
            sheet.append(row)
    book.active = len(hidden)
    book.save(folder / "book.xlsx")
    return folder / "book.xlsx"


def rewritten(path, change):
    with zipfile.ZipFile(path) as archive:
        parts = {name: archive.read(name) for name in archive.namelist()}
    changed = change(parts[SHEET])
    assert changed != parts[SHEET]
    with zipfile.ZipFile(path, "w") as archive:
        for name, content in (parts | {SHEET: changed}).items():
            archive.writestr(name, content)
    return path


def values(path, asked=("text", "label")):
    return [row.values for row in read_rows(path, asked)]


def test_the_first_visible_sheet_is_read_unless_one_is_named(tmp_path):
    path = saved(tmp_path, hidden=["lists"], lists=[["a"], ["b"]], Train=TABLE, **{"Test #2": TABLE[::2]})
    assert values(path) == RECORDS
    assert values(path.with_name("book.xlsx#test #2")) == RECORDS[1:]
    with pytest.raises(DataError, match="no sheet 'Tset'; the sheets are 'lists', 'Train', 'Test #2'"):
        values(path.with_name("book.xlsx#Tset"))


def test_a_named_sheet_works_wherever_a_file_does(tmp_path):
    path = saved(tmp_path, one=TABLE, two=TABLE[::2])
    config = DataConfig(train=f"{path}#two", test=f"{path}#one")
    assert read_first(config, offline=True).values == RECORDS[1]
    assert [check.verdict for check in check_data(config)] == [Verdict.OK] * 2
    assert len(list(rows_in(path.with_name("book.xlsx#two"), config, has_images=False))) == 1
    assert len({"", digests_of(config).train, digests_of(config).test}) == 3


@pytest.mark.parametrize("asked", [("text", "label"), ()])
def test_titles_empty_rows_a_repeated_header_and_a_total_are_skipped(tmp_path, asked):
    path = saved(tmp_path, one=[["Export of 1 March"], [], *TABLE[:2], [None, " "], *TABLE[::2], ["Total", 2]])
    assert values(path, asked) == RECORDS
    assert [row.where for row in read_rows(path, asked)] == [f"{path}, row 4", f"{path}, row 7"]


@pytest.mark.parametrize(
    ("cell", "text"),
    [
        (7, "7"),
        ("007", "007"),
        (0.1 + 0.2, "0.3"),
        (123456789012345, "123456789012345"),
        ("1,5", "1,5"),
        (True, "TRUE"),
        (date(2024, 3, 1), "2024-03-01"),
        (datetime.fromisoformat("2024-03-01 08:30"), "2024-03-01 08:30:00"),
        (time(8, 30), "08:30:00"),
        ("#DIV/0!", ""),
        ("one_x000D_\ntwo", "one\r\ntwo"),
    ],
)
def test_a_cell_reads_as_its_text(tmp_path, cell, text):
    (record,) = values(saved(tmp_path, one=[TABLE[0], [cell, "yes"]]))
    assert record["text"] == text
    assert isinstance(record["text"], NumberText) == (type(cell) in (int, float))


def test_a_formula_gives_its_saved_result(tmp_path):
    path = saved(tmp_path, one=[TABLE[0], ["good", "=1+1"]])
    rewritten(path, lambda xml: xml.replace(b"<v />", b"<v>2</v>").replace(b"<v></v>", b"<v>2</v>"))
    assert values(path) == [{"text": "good", "label": "2"}]


def test_a_wrong_recorded_range_drops_no_rows(tmp_path):
    assert values(rewritten(saved(tmp_path, one=TABLE), lambda xml: xml.replace(b"A1:B3", b"A1:A1"))) == RECORDS


@pytest.mark.parametrize(
    "change",
    [
        lambda xml: xml[: xml.index(b"</sheetData>") - 9],
        lambda xml: xml.replace(b'<row r="3"', b'<row r="99999999999"'),
        lambda xml: b'<!DOCTYPE a [<!ENTITY b "c">]>' + xml,
    ],
    ids=["truncated", "absurd row", "entities"],
)
def test_a_damaged_sheet_is_refused_by_name(tmp_path, change):
    with pytest.raises(DataError, match=r"book\.xlsx: not an Excel workbook that can be read"):
        values(rewritten(saved(tmp_path, one=TABLE), change))


def test_a_password_and_an_oversized_workbook_are_refused(tmp_path, monkeypatch):
    path = saved(tmp_path, one=TABLE)
    monkeypatch.setattr(xlsx_rows, "MAX_UNPACKED_BYTES", 1000)
    with pytest.raises(DataError, match=r"book\.xlsx: the workbook unpacks to"):
        values(path)
    path.write_bytes(b"\xd0\xcf\x11\xe0" + bytes(600))
    with pytest.raises(DataError, match=r"book\.xlsx: the workbook has a password"):
        values(path)


def test_a_flipped_byte_is_refused_or_harmless(tmp_path):
    path = saved(tmp_path, one=TABLE)
    draw = np.random.default_rng(0)
    refused = 0
    content = path.read_bytes()
    for _ in range(60):
        place = draw.integers(len(content))
        path.write_bytes(content[:place] + bytes([content[place] ^ 0x55]) + content[place + 1 :])
        try:
            assert values(path) == RECORDS
        except DataError:
            refused += 1
    assert refused > 10


def styled(folder, rows, formats=(), merges=()):
    book = Workbook()
    for row in rows:
        book.active.append(row)
    for cell, number_format in dict(formats).items():
        book.active[cell].number_format = number_format
    for merged in merges:
        book.active.merge_cells(merged)
    book.save(folder / "book.xlsx")
    return folder / "book.xlsx"


@pytest.mark.parametrize(
    ("cell", "number_format", "text"),
    [
        (0.605, "0%", "61%"),
        (0.07, "0.0%", "7.0%"),
        (60, '0"%"', "60%"),
        (42, "00000", "00042"),
        (42.1, "000.00", "042.10"),
        (123456789, "000-00-0000", "123-45-6789"),
        (7, '"E"00', "E07"),
        (1234.5, "#,##0.00\\ [$€-407]", "1234.50 €"),
        (-5, "0.0;[Red]0.0", "-5.0"),
        (-5, "#,##0_);(#,##0)", "(5)"),
        (0, '"yes";;"no"', "no"),
        (1, '[=1]"male";[=2]"female"', "male"),
        (2.5, 'General" mg"', "2.5 mg"),
        (0.5, "#.##", ".5"),
        (0.5, "# ?/?", "1/2"),
        (-1.26, "#\\ ?/4", "-1 1/4"),
        (2, "# ??/??", "2"),
        (1234567, '0.0,,"M"', "1.2M"),
        (12345, "0.00E+00", "12345"),
        (date(2024, 3, 1), "mm-dd-yy", "2024-03-01"),
        (date(2024, 3, 1), "dd.mm.yyyy", "01.03.2024"),
        (date(2024, 3, 1), "[$-409]mmm\\-yy;@", "Mar-24"),
        (time(14, 5), "h:mm AM/PM", "2:05 PM"),
        (timedelta(hours=26, minutes=5), "[h]:mm", "26:05"),
    ],
)
def test_a_cell_reads_as_its_number_format_shows_it(tmp_path, cell, number_format, text):
    assert values(styled(tmp_path, [TABLE[0], [cell, "yes"]], {"A2": number_format}))[0]["text"] == text


def test_a_formatted_target_is_unrounded_and_in_the_unit_of_the_range(tmp_path):
    table = [TABLE[0], ["a", 0.605], ["b", "45 %"], ["c", 5]]
    rows = list(read_rows(styled(tmp_path, table, {"B2": "0%", "B4": '0" mg"'})))
    assert [NumberReader(["ef=0..100"], DataConfig()).number(row) for row in rows] == [60.5, 45, 5]
    assert [NumberReader(["ef=0..1.5"], DataConfig()).number(row) for row in rows[:2]] == [0.605, 0.45]
    assert Labels(["10", "5"]).named_by(rows[2]["label"]) == Labels(["x", "5 mg"]).named_by(rows[2]["label"]) == 1


def test_a_merged_value_is_in_each_of_its_records_and_columns(tmp_path):
    table = [["Report"], ["id", "text", "a", "b"], [1, "one", 1], [None, "two", 0, 1], [2, "tall", 0, 0]]
    path = styled(tmp_path, table, merges=["A1:D1", "A3:A4", "C3:D3", "A5:A6", "B5:B6"])
    found = [list(record.values()) for record in values(path)]
    assert found == [["1", "one", "1", "1"], ["1", "two", "0", "1"], ["2", "tall", "0", "0"]]


@pytest.mark.parametrize("asked", [("text", "label"), ("Note", "Age"), ("MRN",)])
@pytest.mark.parametrize(
    ("header", "merges", "names"),
    [
        ([["Patient", None, "Report"], ["MRN", "Age", "Note", "Dx"]], ["A1:B1", "C1:D1"], "MRN,Age,Note,Dx"),
        ([["Patient", None, "Report"], ["MRN", "Age", "Note", "Dx"]], [], "MRN,Age,Note,Dx"),
        ([["MRN", "Age", "Report"], [None, None, "Note", "Dx"]], ["A1:A2", "B1:B2", "C1:D1"], "MRN,Age,Note,Dx"),
        ([["MRN", "Age", "Report"], [None, None, "Note", "Dx"]], ["C1:D1"], "MRN,Age,Note,Dx"),
        ([["L", None, "R"], ["MRN", "Dx", "Note", "Dx"]], ["A1:B1", "C1:D1"], "MRN,L Dx,Note,R Dx"),
        (
            [["Study"], ["All", None, None, "Result"], ["Patient", None, "Note"], ["MRN", "Age", None, "Dx"]],
            ["A1:D1", "A2:C2", "D2:D3", "A3:B3", "C3:C4"],
            "MRN,Age,Note,Dx",
        ),
        ([["MRN", None, "Note", "Dx"]], [], "MRN,column 2,Note,Dx"),
    ],
)
def test_several_header_rows_name_the_columns_together(tmp_path, asked, header, merges, names):
    records = [[f"p{n}", f"{40 + n} y", f"note {n}", ("lung", "skin")[n % 2]] for n in range(4)]
    found = values(styled(tmp_path, [*header, *records], merges=merges), asked)
    assert found == [dict(zip(names.split(","), record, strict=True)) for record in records]


@pytest.mark.parametrize(
    ("first", "is_record"),
    [
        ([None, "years", "%"], False),
        (["(free text)", None, "[0-100]"], False),
        (["What happened?", "How old are you?", "Your score"], False),
        (["a note", "NA", "pending"], True),
        (["a note", "unknown", "unknown"], True),
        (["a note", "40", "<5"], True),
        (["a note", 40, 50, "check this"], True),
    ],
)
def test_a_row_of_units_below_the_header_is_no_record(tmp_path, first, is_record):
    table = [["Note", "Age", "EF"], first, *([f"note {n}", 41 + n, 60] for n in range(4))]
    assert [record["Note"][:4] for record in values(styled(tmp_path, table))] == ["a no"] * is_record + ["note"] * 4


def test_a_comment_beside_the_first_record_does_not_make_it_the_header(tmp_path):
    table = [["Source", "Summary"], ["one", "uno", "check this"], ["two", "dos"]]
    assert [record["Source"] for record in values(styled(tmp_path, table))] == ["one", "two"]


@pytest.mark.parametrize("row", [b'<row r="3" hidden="1"', b"<row hidden='true'", b'<row r="3" ht="0"'])
def test_a_hidden_record_is_refused_but_a_list_keeps_it(tmp_path, row):
    path = saved(tmp_path, one=TABLE)
    rewritten(path, lambda xml: xml.replace(b'<row r="3"', row))
    with pytest.raises(DataError, match="row 3: is hidden or filtered out"):
        values(path)
    assert [list(line.cells) for line in read_lines(path)] == TABLE


def test_a_hidden_title_is_no_record(tmp_path):
    path = saved(tmp_path, one=[["Notes"], *TABLE])
    rewritten(path, lambda xml: xml.replace(b'<row r="1"', b'<row r="1" hidden="1"'))
    assert values(path) == RECORDS


@pytest.mark.parametrize(("task", "labels"), [("regression", ["y=0..9"]), ("sequence-classification", ["no", "yes"])])
@pytest.mark.parametrize("placeholder", [False, True])
def test_a_formula_without_a_result_is_named_as_the_cause(tmp_path, task, labels, placeholder):
    path = saved(tmp_path, one=[["text", "y"], ["good", "=1+1"], ["bad", "=1+2"]])
    if placeholder:  # as XlsxWriter saves it
        rewritten(path, lambda xml: xml.replace(b"<v />", b"<v>0</v>").replace(b"<v></v>", b"<v>0</v>"))
    with pytest.raises(ConfigError, match="a formula without a saved result; open the workbook"):
        detect_columns(task, labels, list(read_rows(path)))


def test_an_error_cell_is_an_unknown_label_and_an_empty_cell_is_no_label(tmp_path):
    rows = read_rows(saved(tmp_path, one=[TABLE[0], ["a", "#N/A"], ["b", "=A1"], ["c"], ["d", "skin"]]))
    found = map(LabelSetReader(["lung", "skin"], DataConfig()).value, rows)
    assert list(found) == [[-1, -1], [-1, -1], [0, 0], [0, 1]]
