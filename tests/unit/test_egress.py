"""The egress report: one durable line for everything that leaves the site."""

import json
import stat
from dataclasses import asdict, replace
from hashlib import sha256
from pathlib import Path

import pytest

from raflora.worker.site_state.egress import REPORT, EgressEntry, record

UPDATE = EgressEntry(
    kind="update",
    round=2,
    attempt=1,
    digest="a" * 64,
    size_bytes=1000,
    num_tensors=5,
    dtype="bfloat16",
    lora_rank=4,
    num_examples=40,
    metrics={"train_loss": 0.25},
)


def test_every_entry_is_one_line_with_all_its_fields(tmp_path: Path) -> None:
    record(tmp_path, UPDATE, time="2026-01-01T00:00:00+00:00")
    record(tmp_path, replace(UPDATE, round=3), time="2026-01-01T00:01:00+00:00")

    first, second = map(json.loads, (tmp_path / REPORT).read_text().splitlines())
    assert "report" not in first
    assert {**first, "report": {}} == {
        "time": "2026-01-01T00:00:00+00:00",
        "previous": sha256().hexdigest(),
        **asdict(UPDATE),
    }
    assert second["round"] == 3


def test_only_the_owner_can_read_the_report(tmp_path: Path) -> None:
    record(tmp_path, UPDATE, time="2026-01-01T00:00:00+00:00")
    assert stat.S_IMODE((tmp_path / REPORT).stat().st_mode) == 0o600


def test_an_entry_that_cannot_be_recorded_raises_and_writes_nothing(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="not JSON compliant"):
        record(tmp_path, replace(UPDATE, metrics={"train_loss": float("nan")}), time="2026-01-01T00:00:00+00:00")
    assert not (tmp_path / REPORT).exists()
