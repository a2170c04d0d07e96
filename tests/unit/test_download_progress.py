"""A model's download logs how far it is."""

import logging

import pytest

from raflora.cli.run.terminal.progress import ProgressLine, after_event
from raflora.worker.trainer.model.download_progress import logging_bar


@pytest.mark.parametrize(("seconds", "lines"), [(0.1, 0), (3.0, 2)])
def test_only_a_slow_download_is_logged_and_no_byte_counts_twice(caplog, seconds, lines):
    now = 0.0
    bar = logging_bar("lab/tiny", lambda: now)
    received, written = (bar(total=4 << 20, unit="B") for _ in range(2))
    files = bar(total=2)
    for _ in range(4):
        now += seconds
        files.update()
        received.update(1 << 20)
        written.update(1 << 20)
    expected = [f"downloading lab/tiny: {done}.0 MiB of 4.0 MiB" for done in (2, 4)][:lines]
    assert [(each.levelno, each.message) for each in caplog.records] == [(logging.INFO, line) for line in expected]
    assert [after_event(ProgressLine(), {"event": line}).activity for line in expected] == expected
