"""An export shows a note only for weights in which an audit has found nothing."""

import pytest

from raflora.common.reports.leakage import Verdict
from raflora.worker.agent.identifier_results import identifier_test_line, record_identifier_test
from raflora.worker.peft_format import WEIGHTS_FILE
from raflora.worker.recitation import Recitation

CLEAN = Recitation(num_tested=3)


@pytest.fixture
def adapter(tmp_path):
    (tmp_path / WEIGHTS_FILE).write_bytes(b"weights")
    return tmp_path


@pytest.mark.parametrize("verdict", [None, *Verdict])
def test_a_clean_identifier_test_hides_no_other_finding(adapter, verdict):
    record_identifier_test(adapter, adapter, CLEAN, verdict)
    line = identifier_test_line(adapter, adapter)
    assert line.startswith("note: " if verdict in (Verdict.PASSED, Verdict.TOO_SMALL) else "warning: ")
    assert (verdict or "raflora audit") in line


def test_identifiers_in_prompts_are_a_warning_and_are_not_stored(adapter):
    record_identifier_test(adapter, adapter, Recitation(real_in_prompts=("Marta",)), Verdict.PASSED)
    assert identifier_test_line(adapter, adapter).startswith("warning: ")
    assert not any("Marta" in file.read_text() for file in adapter.glob("*/*.json"))


@pytest.mark.parametrize("content", ["", "[]", "{}"])
def test_a_damaged_result_counts_as_none(adapter, content):
    record_identifier_test(adapter, adapter, CLEAN, Verdict.PASSED)
    (file,) = adapter.glob("*/*.json")
    file.write_text(content)
    assert "no identifier test of this adapter" in identifier_test_line(adapter, adapter)
