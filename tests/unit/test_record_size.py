"""A record with too much text is refused by its line, before any tokenizer sees it."""

import json

import pytest

from raflora.worker.config import DataConfig
from raflora.worker.data.source import MAX_RECORD_BYTES, Source
from raflora.worker.readers.rows import DataError

HALF = MAX_RECORD_BYTES // 2


def read(folder, record, task="causal-lm", **settings):
    (folder / "a.jsonl").write_text(f'{{"text": "short"}}\n{json.dumps(record)}\n')
    return list(Source(str(folder / "a.jsonl"), task=task, config=DataConfig(**settings)).rows((), offline=True))


@pytest.mark.parametrize(
    "record",
    [
        {"text": "x" * (MAX_RECORD_BYTES + 1)},
        {"text": "é" * (HALF + 1)},
        {"messages": [{"role": role, "content": "x" * HALF} for role in ("user", "assistant")]},
    ],
)
def test_a_larger_record_is_refused(tmp_path, record):
    with pytest.raises(DataError, match=r"a\.jsonl, line 2: this record has .* the limit is 2,000,000"):
        read(tmp_path, record)


def test_the_limit_itself_an_image_and_an_ignored_column_are_read(tmp_path):
    assert read(tmp_path, {"text": "x" * MAX_RECORD_BYTES})
    assert read(tmp_path, {"image": "AAAA" * HALF}, task="image-classification")
    assert read(tmp_path, {"text": "short", "scan": "AAAA" * HALF}, ignore_columns=("scan",))
