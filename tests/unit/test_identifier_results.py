"""An export is free of warnings only if the weights were audited, and no test has found anything."""

from dataclasses import replace

import pytest

from raflora.common.reports.leakage import Verdict
from raflora.worker.agent.identifier_results import identifier_test_lines, record_identifier_test
from raflora.worker.recitation import Recitation, Recited, Standing

DIGEST = "0" * 64
CLEAN = Recitation(num_tested=3)
RECITING = Recitation((Recited("4821", "number", Standing.PRESENT, "", "number of Adler", "4821"),), num_tested=3)
RECITING_TWO = replace(RECITING, recited=RECITING.recited * 2)
UNSURE = replace(RECITING, recited=(replace(RECITING.recited[0], standing=Standing.UNSURE),))


@pytest.mark.parametrize("verdict", [None, *Verdict])
def test_a_clean_identifier_test_hides_no_other_finding(tmp_path, verdict):
    record_identifier_test(tmp_path, DIGEST, CLEAN, verdict)
    (line,) = identifier_test_lines(tmp_path, DIGEST)
    assert line.startswith("note: " if verdict in (Verdict.PASSED, Verdict.TOO_SMALL) else "warning: ")
    assert (verdict or "short test") in line


def test_the_short_test_of_a_restarted_worker_does_not_replace_an_audit(tmp_path):
    record_identifier_test(tmp_path, DIGEST, CLEAN, Verdict.LEAKS, " It repeats passages.")
    record_identifier_test(tmp_path, DIGEST, CLEAN)
    (line,) = identifier_test_lines(tmp_path, DIGEST)
    assert "leakage found" in line
    assert "It repeats passages." in line


@pytest.mark.parametrize("later", [Verdict.PASSED, Verdict.LEAKS])
def test_an_audit_that_searches_for_less_hides_no_recited_value(tmp_path, later):
    record_identifier_test(tmp_path, DIGEST, RECITING, Verdict.RECITES)
    record_identifier_test(tmp_path, DIGEST, CLEAN, later)
    latest, earlier = identifier_test_lines(tmp_path, DIGEST)
    assert later in latest
    assert earlier.startswith("warning: ")
    assert "gives away 1 of the 3" in earlier


@pytest.mark.parametrize(
    ("earlier", "expected"),
    [
        ([(RECITING, Verdict.RECITES), (UNSURE, Verdict.REVIEW)], "gives away 1 of the 3"),
        ([(RECITING_TWO, Verdict.RECITES), (RECITING, Verdict.RECITES)], "gives away 2 of the 3"),
        ([(CLEAN, Verdict.LEAKS), (CLEAN, Verdict.REVIEW)], ": leakage found"),
        ([(UNSURE, None), (CLEAN, Verdict.LEAKS)], "may be a person's name"),
        ([(Recitation(real_in_prompts=("Marta",)), Verdict.PASSED), (CLEAN, Verdict.PASSED)], "prompts hold 1"),
    ],
)
def test_a_smaller_finding_hides_no_larger_one_and_none_of_another_kind(tmp_path, earlier, expected):
    for found, verdict in (*earlier, (CLEAN, Verdict.PASSED)):
        record_identifier_test(tmp_path, DIGEST, found, verdict)
        warnings = [line for line in identifier_test_lines(tmp_path, DIGEST) if line.startswith("warning: ")]
        assert sum(expected in line for line in warnings) == 1


def test_an_audit_that_finds_as_much_as_the_short_test_is_shown_alone(tmp_path):
    record_identifier_test(tmp_path, DIGEST, RECITING)
    record_identifier_test(tmp_path, DIGEST, RECITING, Verdict.RECITES)
    (line,) = identifier_test_lines(tmp_path, DIGEST)
    assert line.startswith("warning: audit at this site")


def test_identifiers_in_prompts_are_a_warning_and_no_identifier_is_stored(tmp_path):
    record_identifier_test(tmp_path, DIGEST, Recitation(real_in_prompts=("Marta",)), Verdict.PASSED)
    (line,) = identifier_test_lines(tmp_path, DIGEST)
    assert line.startswith("warning: ")
    assert "The prompts hold 1 identifier" in line
    record_identifier_test(tmp_path, DIGEST, RECITING, Verdict.RECITES)
    (file,) = tmp_path.glob("*/*.json")
    assert not any(value in file.read_text() for value in ("Marta", "Adler", "4821"))


@pytest.mark.parametrize("content", ["", "[1]", "{}"])
def test_a_damaged_result_counts_as_none(tmp_path, content):
    record_identifier_test(tmp_path, DIGEST, CLEAN, Verdict.PASSED)
    (file,) = tmp_path.glob("*/*.json")
    file.write_text(content)
    assert "no identifier test of this adapter" in identifier_test_lines(tmp_path, DIGEST)[0]
