"""Data files from editors, spreadsheets and Windows are read if their format is clear, or rejected with advice."""

import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest

from raflora.worker.config import DataConfig
from raflora.worker.data.loading import PreparedExamples, load_data, read_source
from raflora.worker.readers.reading import read_rows
from raflora.worker.readers.rows import DataError, Row


@pytest.mark.parametrize("separator", [",", ";", "\t"])
def test_a_csv_is_read_whatever_separates_its_cells(tmp_path: Path, separator: str) -> None:
    path = tmp_path / "a.csv"
    path.write_text(f'text{separator}label\n"a; b, c\td"{separator}1\n', encoding="utf-8-sig")
    assert [row.values for row in read_rows(path)] == [{"text": "a; b, c\td", "label": "1"}]


def test_a_csv_with_one_column_or_both_separators_is_comma_separated(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    for content, values in (
        ("text\ngood; very\n", {"text": "good; very"}),
        ("text,a;b;c\ngood,1\n", {"text": "good", "a;b;c": "1"}),
        ('"a;b"\ngood\n', {"a;b": "good"}),
    ):
        path.write_text(content)
        assert [row.values for row in read_rows(path)] == [values]


def test_a_tsv_of_one_column_may_have_commas_in_its_texts(tmp_path: Path) -> None:
    (tmp_path / "a.TSV").write_text("text\nHello, you\n")
    assert [row["text"] for row in read_rows(tmp_path / "a.TSV")] == ["Hello, you"]


def test_spaces_after_commas_and_empty_rows_in_a_csv_are_ignored(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text('text , label\ngood, 1\n,\n  \n\n" so, so", 2\n')
    assert [row.values for row in read_rows(path)] == [
        {"text": "good", "label": "1"},
        {"text": " so, so", "label": "2"},
    ]
    path.write_text("text,label\n good,1\n")  # no space in this header, so the space belongs to the text
    assert [row["text"] for row in read_rows(path)] == [" good"]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize(("name", "content"), [("A.CSV", "text\tlabel\nfür\t1\n"), ("a.Jsonl", '{"text": "für"}\n')])
def test_a_windows_file_is_decoded_by_its_byte_order_mark(
    tmp_path: Path, name: str, content: str, encoding: str
) -> None:
    (tmp_path / name).write_text(content, encoding=encoding)
    assert [row["text"] for row in read_rows(tmp_path / name)] == ["für"]


def test_the_error_for_another_encoding_gives_a_working_conversion_command(tmp_path: Path) -> None:
    path = tmp_path / "a b.csv"
    content = "text,label\ngood,1\nfür,1\n"
    path.write_text(content, encoding="latin-1")
    with pytest.raises(DataError, match=r"a b\.csv: line 3: not UTF-8: 'für,1' in WINDOWS-1252, ") as complaint:
        list(read_rows(path))
    subprocess.run(["sh", "-c", str(complaint.value).partition("looks correct: ")[2]], check=True)
    assert (tmp_path / "a b-utf8.csv").read_text(encoding="utf-8") == content


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.jsonl", '{"n": 1}\n{"n": \n', "a.jsonl, line 2: not JSON"),
        ("a.jsonl", "[1, 2]\n", "a.jsonl, record 1: an object with columns as keys is expected"),
        ("a.json", "1\n", "a.json, line 1: an object with columns as keys is expected"),
        ("a.json", "[{}, {]", "a.json, line 1: not JSON: .*, found ']'"),
        ("a.jsonl", "\n\n", "holds no records"),
        ("a.csv", "text,label\ngood,1,2\n", "a.csv, line 2: 3 cell.*has 2 column"),
        (
            "a.csv",
            "text;label\ngood;1;2\n",
            "line 2: 3 cell.* 2 column.*, separated by ';'.*in double quotes",
        ),
        ("a.csv", 'text,label\n"good,1\n', "a.csv, line 2: not CSV"),
        ("a.csv", "text,label\n", "holds no records"),
        ("a.parquet", "no parquet", "not a parquet file"),
        ("a.ods", "", "a file that ends in .jsonl, .json, .csv, .*is expected"),
    ],
)
def test_a_bad_file_is_named_with_its_line(tmp_path: Path, name: str, content: str, message: str) -> None:
    (tmp_path / name).write_text(content)
    with pytest.raises(DataError, match=message):
        read_source(str(tmp_path / name), None, "train", offline=True)


def test_a_missing_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"no\.jsonl: cannot be read: No such file"):
        read_source(str(tmp_path / "no.jsonl"), None, "train", offline=True)


def test_a_truncated_utf_16_file_is_not_taken_for_windows_1252(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_bytes("text,label\nfür,1\n".encode("utf-16")[:-1])
    with pytest.raises(DataError, match=r"a\.csv: UTF-16, but invalid or truncated"):
        list(read_rows(tmp_path / "a.csv"))


def test_an_oversized_line_is_rejected_as_not_csv(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_bytes(b"x" * (1 << 24 | 1))
    with pytest.raises(DataError, match=r"a\.csv, line 1: not CSV: field larger than field limit"):
        list(read_rows(tmp_path / "a.csv"))


class AsTheyAre:
    """Passes rows through unchanged."""

    def examples(self, rows: Sequence[Row], *, is_training: bool) -> PreparedExamples:  # noqa: ARG002
        return PreparedExamples([row.values for row in rows], len(rows))


def test_rejected_records_are_dropped_unless_the_column_holds_answers(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("text,label,answer\nhi,card,accept\nhi,rate,reject\nho,rate,ignore\n")

    def learnt(**columns: str) -> int:
        return load_data(
            DataConfig(train=str(path), test=str(path), **columns), AsTheyAre(), seed=0, offline=True
        ).num_examples

    assert learnt() == 1
    assert learnt(response_column="answer") == learnt(choices_column="label") == 3
