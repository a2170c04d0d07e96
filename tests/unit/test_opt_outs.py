"""Lists of persons who opted out, as people write them."""

from pathlib import Path

import pytest

from raflora.worker.config import DataConfig
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.trainer.tasks.site_data.opt_outs import without_opt_outs

ROWS = [Row("", Path(), {"patient_id": name}) for name in ("007", "007", "Doe, J", "45", "P-9")]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    ("text", "kept", "unknown"),
    [
        ("7\np-9 \n\n", ["Doe, J", "45"], 0),
        ('"Doe, J"\r\n8\r\n', ["007", "007", "45", "P-9"], 1),
        ("age;Patient_ID\r\n45;007\r\n;\r\n", ["Doe, J", "45", "P-9"], 0),
        ("007,45\n", ["Doe, J", "45", "P-9"], 0),
    ],
)
def test_the_listed_persons_leave_both_splits(text, kept, unknown, encoding, tmp_path):
    (file := tmp_path / "list.csv").write_bytes(text.encode(encoding))
    train, test, counted = without_opt_outs(ROWS[:4], ROWS[4:], DataConfig(group_column="patient_id", opt_out=file))
    assert [row.values["patient_id"] for row in (*train, *test)] == kept
    assert counted.endswith(f"with {5 - len(kept)} records; listed but not found: {unknown}")


def test_nothing_is_trained_if_the_list_cannot_be_applied(tmp_path):
    for settings, message in (({"group_column": "patient_id"}, "No such file"), ({}, "needs data.group_column")):
        with pytest.raises(DataError, match=message):
            without_opt_outs(ROWS, [], DataConfig(opt_out=tmp_path / "missing", **settings))
