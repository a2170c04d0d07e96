"""Reading tables in the formats that people, databases and spreadsheets produce."""

import bz2
import gzip
import lzma
from pathlib import Path
from typing import Any

import pyarrow
import pyarrow as pa
import pytest
from pyarrow import parquet
from structlog.testing import capture_logs

from raflora.common.text.text_files import read_text
from raflora.worker.readers.reading import read_rows
from raflora.worker.readers.review_status import drop_rejected
from raflora.worker.readers.rows import DataError, Row

ASKED = ("text", "label")
BOTH = [("hi", "card"), ("ho", "rate")]


def pairs(path: Path) -> list[tuple[Any, Any]]:
    return [(row["text"], row["label"]) for row in read_rows(path, ASKED)]


def test_every_format_gives_the_same_two_records(tmp_path: Path) -> None:
    ways = {
        "Excel's separator line.csv": "sep=;\r\ntext;label\r\nhi;card\r\nho;rate\r\n",
        "a separator nobody else writes.csv": '"sep=#"\ntext#label\nhi#card\nho#rate\n',
        "last cells left out.csv": "text,label,comment\nhi,card\nho,rate,urgent\n",
        "cells after the last column.csv": "text,label\nhi,card,,\nho,rate,\n",
        "a comma in a name.csv": "Date, hour;text;label\n1.2. 10:00;hi;card\n1.2. 10:05;ho;rate\n",
        "bars.csv": "text|label\nhi|card\nho|rate\n",
        "a line break in a name.csv": '"id\n(hospital)",text,label\n7,hi,card\n8,ho,rate\n',
        "names as people write them.csv": " Text ,LABEL\nhi,card\nho,rate\n",
        "a title.csv": "Feedback, all wards;;\n;;\ntext;label;ward\nhi;card;7\nho;rate;7\n",
        "a title of two cells.csv": "Feedback,2024\ntext,label\nhi,card\nho,rate\n",
        "put together.csv": "\ufefftext,label\nhi,card\n\ufefftext,label\nho,rate\n",
        "from sqlcmd.csv": "text,label\n----,-----\nhi,card\nho,rate\n\n(2 rows affected)\n",
        "a blank before quotes.csv": 'text,label\nhi, "card"\n"ho", "rate"\n',
        "a page of a bank above it.csv": "Account;DE1\n" * 20 + "text;label\nhi;card\nho;rate\n",
        "a title alone.csv": "Feedback of May\n\ntext,label\nhi,card\nho,rate\n",
        "old line ends.csv": "text,label\rhi,card\rho,rate\r",
        "a.tsv": "text\tlabel\nhi\tcard\nho\trate\n",
        "a.ndjson": '{"text": "hi", "label": "card"}\n{"text": "ho", "label": "rate"}\n',
        "commas and marks.jsonl": '\ufeff{"text": "hi", "label": "card"},\n\ufeff{"text": "ho", "label": "rate"},\n',
        "over several lines.json": '{\n"text": "hi",\n"label": "card"\n}\n{\n"text": "ho",\n"label": "rate"\n}\n',
        "under a key.json": '{"n": 2, "data": [{"text": "hi", "label": "card"}, {"text": "ho", "label": "rate"}]}',
        "by keys.json": '{"-N1": {"text": "hi", "label": "card"}, "-N2": {"text": "ho", "label": "rate"}}',
        "by columns.json": '{"text": {"0": "hi", "1": "ho"}, "label": {"0": "card", "1": "rate"}}',
        "split.json": '{"columns": ["text", "label"], "index": [0, 1], "data": [["hi", "card"], ["ho", "rate"]]}',
        "as lists.json": '{"text": ["hi", "ho"], "label": ["card", "rate"]}',
    }
    for name, content in ways.items():
        (tmp_path / name).write_text(content, newline="")
        assert pairs(tmp_path / name) == BOTH, name


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_text_is_decoded_and_decompressed(tmp_path: Path, encoding: str) -> None:
    content = "text,label\nRefusé 拒否,card\n".encode(encoding)
    (tmp_path / "a.csv").write_bytes(content)
    (tmp_path / "b.CSV.gz").write_bytes(gzip.compress(content))
    (tmp_path / "named as if it were not packed.csv").write_bytes(gzip.compress(content))
    assert [pairs(path) for path in tmp_path.iterdir()] == [[("Refusé 拒否", "card")]] * 3


def test_null_bytes_do_not_change_the_detected_encoding(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_bytes(b"text,label\nhi\0\0\0,card\n")
    assert pairs(tmp_path / "a.csv") == [("hi\0\0\0", "card")]
    (tmp_path / "b.csv").write_bytes(b"text,label\nhi,card\0\n")  # where UTF-16 would have one, too
    assert pairs(tmp_path / "b.csv") == [("hi", "card\0")]


def test_a_single_json_record_is_not_read_as_a_table(tmp_path: Path) -> None:
    path = tmp_path / "a.json"
    for record in ('{"messages": [{"role": "user", "content": "hi"}]}', '{"image": {"path": "a.png"}, "label": 1}'):
        path.write_text(record)
        (row,) = read_rows(path, ("messages", "image", "label"))
        assert row.values.keys() <= {"messages", "image", "label"}
    path.write_text('{"turns": [{"a": 1}]}')
    assert [row.values for row in read_rows(path)] == [{"turns": [{"a": 1}]}]


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.csv", "text,label\nhi,card\nho\n", "line 3: column 'label' is empty"),
        ("a.csv", "text,label\nhi,card\nNULL,rate\n", "line 3: column 'text' is empty"),
        ("a.csv", "text,label\nhi,card\n\\N,rate\n", "line 3: column 'text' is empty"),
        (
            "a.csv",
            "id,text,label,text\n1,hi,card,note\n",
            "line 2: column 'text' appears more than once; .* 'text \\(2",
        ),
        (
            "a.csv",
            "Ward;7\ntext;class\nhi;card\n",
            "line 2: column 'text' is named in this row.* remove the rows above",
        ),
        (
            "a.csv",
            "text,label\nhi,card\nlabel,text\nrate,ho\n",
            "line 3: another table with a different column order starts here",
        ),
        ("a.json", "version https://git-lfs.github.com/spec/v1\n", "a Git LFS pointer"),
        ("a.parquet", "version https://git-lfs.github.com/spec/v1\n", "a Git LFS pointer"),
        (
            "a.csv",
            'text,label\n"He said \\"no\\", twice",card\n',
            r'line 2: not CSV: .* double quote inside a text twice \(""\)',
        ),
        (
            "a.csv",
            'text,label\nhi,card\n"Great" service,card\n',
            r"line 3: not CSV: .* double quote inside a text twice",
        ),
        ("a.csv", 'text,label\nhi,card\n"ho,rate\nhe,rate\n', r"line 3: not CSV: unexpected end of data"),
        ("a.csv", "PK\x03\x04 and more", "an Excel workbook .*the extension .xlsx"),
        (
            "a.jsonl",
            '{"text": "hi", "label": 1, "text": "note"}\n{}\n',
            "line 1: column 'text' appears more than once",
        ),
        ("a.csv", '{"text": "hi", "label": "card"}\n', "not CSV, but JSON"),
        ("a.json", '{"result": {"rows": []}}', "one object with result; expected a list of records"),
        ("a.json", '{"train": [{"text": "hi"}], "test": [{"text": "ho"}]}', "records under 'train' and under 'test'"),
    ],
)
def test_read_errors_name_the_problem_and_the_fix(tmp_path: Path, name: str, content: str, message: str) -> None:
    (tmp_path / name).write_text(content)
    with pytest.raises(DataError, match=f"{name}.*{message}"):
        pairs(tmp_path / name)


def test_a_truncated_gzip_file_is_reported(tmp_path: Path) -> None:
    (tmp_path / "a.csv.gz").write_bytes(gzip.compress(b"text,label\nhi,card\n" * 99)[:-20])
    with pytest.raises(DataError, match=r"a\.csv\.gz: cannot be decompressed \(.*\); copy it again"):
        pairs(tmp_path / "a.csv.gz")


def test_unused_columns_cause_no_errors(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("id,text,label,id,\n1,hi,card,9,\n")
    assert pairs(tmp_path / "a.csv") == BOTH[:1]
    long_ago = pa.array([-(10**17), 10**18], pa.timestamp("us"))  # before and after the years that Python knows
    inside = pa.StructArray.from_arrays([long_ago], ["born"])
    elsewhere = pa.array([1, 2], pa.timestamp("us", "Nowhere/At all"))
    names = ["text", "label", "id", "born", "id", "inside", "elsewhere"]
    cells = [["hi", "ho"], ["card", "rate"], [1, 2], long_ago, [3, 4], inside, elsewhere]
    parquet.write_table(pa.table(cells, names), tmp_path / "a.parquet")
    assert pairs(tmp_path / "a.parquet") == BOTH


def test_parquet_text_can_be_stored_as_binary(tmp_path: Path) -> None:
    table = pa.table({"text": [b"hi", "h\u00f6".encode()], "label": [b"\x89PNG", b"card"]})  # as Hive writes texts
    parquet.write_table(table, tmp_path / "a.parquet")
    assert pairs(tmp_path / "a.parquet") == [("hi", b"\x89PNG"), ("h\u00f6", b"card")]


def test_files_without_a_final_newline_can_be_concatenated(tmp_path: Path) -> None:
    hi = '{"text": "hi", "label": "card"}'
    ho = '{"text": "ho", "label": "rate"}'
    (tmp_path / "a.jsonl").write_text(f"{hi}\n{ho}{hi}\n{ho}")
    assert pairs(tmp_path / "a.jsonl") == BOTH * 2


def test_a_lone_surrogate_becomes_the_replacement_character(tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text(r'{"text": "hi \ud83d", "note": "\ud83d\ude00"}')
    (row,) = read_rows(tmp_path / "a.json", ("text",))
    assert (row.text("text"), row.text("note")) == ("hi \ufffd", "\U0001f600")


def test_a_windows_path_finds_a_file_next_to_the_table(tmp_path: Path) -> None:
    (tmp_path / "scans").mkdir()
    (tmp_path / "scans" / "a.png").touch()
    (tmp_path / "odd\\name.png").touch()
    row = Row("here", tmp_path, {})
    assert row.file("scans\\a.png") == row.file("scans/a.png") == tmp_path / "scans" / "a.png"
    assert row.file("odd\\name.png") == tmp_path / "odd\\name.png"


def test_a_file_is_found_despite_case_and_unicode_normalization(tmp_path: Path) -> None:
    for name in ("Pe\u0302che/a.JPG", "two/b.png", "two/B.png"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    row = Row("here", tmp_path, {})
    assert row.file("P\u00eache\\A.jpg") == tmp_path / "Pe\u0302che" / "a.JPG"
    for name in ("two/b.PNG", "two/c.png", "x" * 999):  # the first name is ambiguous
        assert row.file(name) == tmp_path / name


def test_conll_hashtag_tokens_are_distinguished_from_comments(tmp_path: Path) -> None:
    file = tmp_path / "tweets.conll"
    file.write_text("# text = #Berlin is cold\n#Berlin B-PLACE\nis O\n\n# O\n1 O\n\n#one\tO\n")
    rows = [row.values for row in read_rows(file, ())]
    assert [row["tokens"] for row in rows] == [["#Berlin", "is"], ["#", "1"], ["#one"]]
    assert [row["tags"] for row in rows] == [["B-PLACE", "O"], ["O", "O"], ["O"]]


def standing_with(column: str, values: list[Any], read: tuple[str, ...] = ()) -> tuple[list[Any], list[Any]]:
    """Return the column's remaining values, and the (column, record count) of each log entry."""
    with capture_logs() as told:
        kept = drop_rejected([Row(f"line {n}", Path(), {column: value}) for n, value in enumerate(values)], read)
    return [row.values[column] for row in kept], [(each["column"], each["records"]) for each in told]


@pytest.mark.parametrize(
    ("column", "values", "kept"),
    [
        ("answer", ["accept", "reject", "ignore", None], ["accept", None]),  # Prodigy
        ("was_cancelled", [False, True], [False]),  # Label Studio
        ("was_cancelled", ["False", "True", "0.0", "1.0"], ["False", "0.0"]),
        ("status", ["Validated", "Discarded", "Default"], ["Validated", "Default"]),  # Argilla
        ("label.responses.status", [["submitted"], ["discarded"]], [["submitted"]]),
    ],
)
def test_what_an_annotation_tool_marked_as_not_valid_is_left_out(
    column: str, values: list[Any], kept: list[Any]
) -> None:
    assert standing_with(column, values) == (kept, [(column, len(values) - len(kept))])
    assert standing_with(column, values, read=(column,)) == (values, [])
    with pytest.raises(DataError, match=f"column '{column}' holds .* so no record is valid"):
        standing_with(column, [value for value in values if value not in kept])


@pytest.mark.parametrize(
    ("column", "values", "doubtful"),
    [
        ("answer", ["Paris", "reject it, I say", "accept"], 0),
        ("status", ["open", "rejected"], 1),  # could be the status of a purchase order
        ("is_approved", [True, False, False], 2),
        ("annotation_approver", ["ada", None], 1),
        ("annotation_approver", [None, None], 0),
        ("deleted_at_once", [1, 0], 1),
        ("estate", ["rejected"], 0),
        ("label", [True, False], 1),  # next to a response, this is a preference label
        ("label", [0, 1], 0),
        ("withdrawn", ["no", "Yes"], 1),
        ("withdrawn", ["no", None], 0),
        ("Opted out", ["", "x"], 1),
        ("optOut", [False, True], 1),
        ("do_not_use", [0, 1], 1),
        ("consent_withdrawn_on", [None, "2026-03-01"], 1),
        ("consent", ["yes", "no", "revoked", "not given"], 3),
        ("consent_status", ["given", "declined"], 1),
        ("status", ["active", "opted out"], 1),
        ("withdrawn", ["Yes - by phone", "12 March 2024", "\N{CHECK MARK}", -1, "not yet", "n/a"], 4),
        ("withdrawn_at", [1700000000, None], 1),
        ("opt-outs", ["opted out of research", ""], 1),
        ("consent_status", ["given", "consent withdrawn by patient"], 1),
        ("consent", ["yes", ""], 1),
        ("participation", ["enrolled", "withdrawn"], 1),
        ("withdrawal_date", [None, "2026-03-01"], 1),
        ("withdrawal_date", ["2026-02-01", "2026-03-01"], 0),
        ("withdrawal_amount", [20, 350, 1], 0),
        ("withdrawn", [0, 250, 1, 30.5], 0),
        ("approved_amount", [0, 5000], 0),
        ("lines_removed", [0, 1], 0),
        ("verified_purchase", [True, False], 0),
        ("transaction_status", ["deposit", "withdrawal"], 0),
        ("order_status", ["shipped", "cancelled"], 0),
        ("answer", ["4", "skip counting"], 0),
        ("status", ["Not cancelled"], 0),
    ],
)
def test_a_mark_stops_the_reading_until_its_column_is_ignored(column: str, values: list[Any], doubtful: int) -> None:
    rows = [Row(f"line {n}", Path(), {column: value}) for n, value in enumerate(values)]
    assert drop_rejected(rows, (), ignored=[column]) == rows
    if doubtful:
        with pytest.raises(DataError, match=f"line .: column '{column}' may mark {doubtful} of .*ignore_columns"):
            drop_rejected(rows, ())
    else:
        assert standing_with(column, values) == (values, [])


@pytest.mark.parametrize(
    "content",
    [
        "Anna B-PER\nlacht O\n\nEr O\n",
        "-DOCSTART- -X- -X- O\n\nAnna NNP B-NP B-PER\nlacht VBZ B-VP O\n\nEr PRP B-NP O\n",  # CoNLL-2003
        "#\thttp://a [2009-10-17]\n1\tAnna\tB-PER\tO\n2\tlacht\tO\tO\n\n#\thttp://b\n1\tEr\tO\tO\n",  # GermEval
        "1 Anna B-PER\r\n2 lacht O\r\n\r\n1 Er O\r\n",
        "# text = Anna lacht O\n1-2\tAnnas\t_\tO\n1\tAnna\t_\tB-PER\n1.1\tdie\t_\tO\n2\tlacht\t_\tO\n\n1\tEr\t_\tO\n",
        "1\tAnna\tstart_char=0|ner=B-PER\n2\tlacht\tner=O\n\n1\tEr\t_\n",  # Stanza
        "B-PER\tAnna\nO\tlacht\n\nO\tEr\n",
        "note-7\t0-4\tAnna\tB-PER\nnote-7\t5-9\tlacht\tO\n\nnote-8\t0-2\tEr\tO\n",
    ],
)
def test_conll_columns_are_detected_from_their_contents(tmp_path: Path, content: str) -> None:
    (tmp_path / "a.conll").write_text(content, newline="")
    rows = [row.values for row in read_rows(tmp_path / "a.conll")]
    assert [row["tokens"] for row in rows] == [["Anna", "lacht"], ["Er"]]
    assert [row["tags"] for row in rows] == [["B-PER", "O"], ["O"]]


def test_tokens_may_all_have_numbers_in_them(tmp_path: Path) -> None:
    (tmp_path / "a.conll").write_text("p53 NN B-GENE\nCD4 NNP B-GENE\n\n2,5 CD B-DOSE\nB12 NN O\n")
    assert [row["tokens"] for row in read_rows(tmp_path / "a.conll")] == [["p53", "CD4"], ["2,5", "B12"]]


def test_the_last_tag_column_is_used_unless_it_is_nested_in_the_first(tmp_path: Path) -> None:
    path = tmp_path / "a.conll"
    for content, tags in (
        ("Bern B-LOC B-ORG\nUni O I-ORG\n", ["B-ORG", "I-ORG"]),
        ("Uni B-ORG O\nBern I-ORG B-LOC\nzu B-LOC O\n", ["B-ORG", "I-ORG", "B-LOC"]),
        ("Bern B-ASPECT O\nschoen O B-OPINION\n", ["O", "B-OPINION"]),
        ("Bern B-NP O\n", ["O"]),
    ):
        path.write_text(content)
        assert [row["tags"] for row in read_rows(path)] == [tags]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("1\tAnna\tPROPN\t_\n2\tlacht\tVERB\tSpaceAfter=No\n", "none of its 4 columns holds tags such as O"),
        ("1\tso\tO\n" * 20 + "Anna\tB-PER\n", r"line 21: 2 column\(s\), but the file has 3"),
        (
            "New York B-PLACE\nis O\nbig O\n",
            r"line 1: 3 column\(s\), but the file has 2; .* tabs if a token contains a space",
        ),
        ("Anna\tB-PER\nlacht\t\n", "line 2: a token and its tag are expected, found 'lacht"),
    ],
)
def test_a_conll_file_without_clear_columns_is_refused(tmp_path: Path, content: str, message: str) -> None:
    (tmp_path / "a.conll").write_text(content)
    with pytest.raises(DataError, match=message):
        list(read_rows(tmp_path / "a.conll"))


def test_the_content_and_not_the_name_says_how_a_file_is_compressed(tmp_path: Path) -> None:
    content = b"text,label\nhi,card\n"
    skippable_frame = b"\x50\x2a\x4d\x18" + bytes(4)
    (tmp_path / "unpacked by a browser.csv.gz").write_bytes(content)
    (tmp_path / "by pzstd.csv.zstd").write_bytes(skippable_frame + pyarrow.compress(content, "zstd", asbytes=True))
    assert [pairs(path) for path in tmp_path.iterdir()] == [[("hi", "card")]] * 2


@pytest.mark.parametrize("start", [gzip.compress(b"", mtime=0)[:10], b"\x28\xb5\x2f\xfd"])
def test_a_corrupt_compressed_file_is_reported(tmp_path: Path, start: bytes) -> None:
    (tmp_path / "a.csv").write_bytes(start + b"\xff" * 99)
    with pytest.raises(DataError, match=r"a\.csv: cannot be decompressed"):
        pairs(tmp_path / "a.csv")


@pytest.mark.parametrize(("pack", "kind"), [(bz2.compress, "bzip2"), (lzma.compress, "xz")])
@pytest.mark.parametrize("name", ["a.csv", "a.csv.gz"])
def test_a_format_whose_later_streams_could_be_lost_is_refused(tmp_path, pack, kind, name):
    (tmp_path / name).write_bytes(pack(b"text,label\ngood,yes\n") + b"\xff" + pack(b"bad,no\n")[1:])
    with pytest.raises(DataError, match=f"{kind} file; unpack it"):
        pairs(tmp_path / name)


def test_a_text_may_begin_with_the_letters_of_bzip2(tmp_path):
    (tmp_path / "ids.txt").write_bytes(b"BZh4kQ\n")
    assert read_text(tmp_path / "ids.txt") == "BZh4kQ\n"
