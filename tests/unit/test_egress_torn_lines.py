"""A line of the egress log that a crash has torn hides no later entry."""

from pathlib import Path

import pytest
from ledger_entries import trainings_in

from raflora.worker.agent.privacy.ledger import LedgerDamaged
from raflora.worker.site_state import egress

TIME = "2026-01-01T00:00:00+00:00"
UPDATE = egress.EgressEntry("update", round=2, digest="a" * 64, metrics={"attempt": 1}, words=egress.PRIVATE)
TORN = b'{"attempt": 1, "digest": "bb'


@pytest.mark.parametrize("torn", [TORN, b"{", b"\0\0\0"])
def test_an_entry_after_a_torn_line_has_its_own_line(tmp_path: Path, torn: bytes) -> None:
    (tmp_path / egress.REPORT).write_bytes(torn)
    egress.record(tmp_path, UPDATE, time=TIME)

    assert (tmp_path / egress.REPORT).read_bytes().splitlines()[0] == torn
    entries, unreadable = egress.read_entries(tmp_path)
    assert ([entry["round"] for entry in entries], unreadable) == ([2], 1)


def test_a_lost_ledger_is_detected_from_an_update_after_a_torn_line(tmp_path: Path) -> None:
    (tmp_path / egress.REPORT).write_bytes(TORN)
    egress.record(tmp_path, UPDATE, time=TIME)

    with pytest.raises(LedgerDamaged):
        trainings_in(tmp_path)


def test_an_entry_that_an_earlier_release_appended_to_a_torn_line_is_read(tmp_path: Path) -> None:
    egress.record(tmp_path, UPDATE, time=TIME)
    log = tmp_path / egress.REPORT
    log.write_bytes(TORN + log.read_bytes())

    entries, unreadable = egress.read_entries(tmp_path)
    assert ([entry["round"] for entry in entries], unreadable) == ([2], 1)


def test_a_torn_line_counts_once_in_a_running_worker_and_after_a_restart(tmp_path: Path) -> None:
    (tmp_path / egress.REPORT).write_bytes(TORN)
    running = egress.EgressCount(tmp_path)
    running.spent(0.0)
    egress.record(tmp_path, UPDATE, time=TIME)

    expected = egress.SentSoFar(updates=2, evaluations=1, last_day=2)
    assert running.spent(0.0) == egress.EgressCount(tmp_path).spent(0.0) == expected
