"""The stored tests of weights: which have passed, and which have failed."""

import json
from dataclasses import replace

import pytest

from raflora.common.reports.leakage import Verdict
from raflora.worker.agent.identifier_results import (
    carry_failures,
    failed_tests,
    has_passed,
    identifier_test_lines,
    record_identifier_test,
)
from raflora.worker.site_state.recitation import Recitation, Recited, Standing

DIGEST = "0" * 64
CLEAN = Recitation(num_tested=3)
RECITING = Recitation((Recited("4821", "number", Standing.PRESENT, "", "number of Adler", "4821"),), num_tested=3)
RECITING_TWO = replace(RECITING, recited=RECITING.recited * 2)
UNSURE = replace(RECITING, recited=(replace(RECITING.recited[0], standing=Standing.UNSURE),))


def store(folder, verdict, line="It repeats passages.", num_real_in_prompts=0):
    """Store a result as release 0.11.0 did, whose verdict also counted the other tests."""
    counts = {"num_given_away": 0, "num_unsure": 0, "num_real_in_prompts": num_real_in_prompts}
    result = {"day": "2027-01-04", "line": line, "is_clean": not num_real_in_prompts, **counts, "verdict": verdict}
    (folder / "identifier-tests").mkdir()
    (folder / f"identifier-tests/{DIGEST}.json").write_text(json.dumps([result]))


@pytest.mark.parametrize("found", [CLEAN, RECITING, UNSURE, replace(CLEAN, num_missing=1)])
def test_only_a_cleared_adapter_has_no_warning(tmp_path, found):
    record_identifier_test(tmp_path, DIGEST, found)
    (line,) = identifier_test_lines(tmp_path, DIGEST)
    assert line.startswith("note: " if found is CLEAN else "warning: ")
    assert found.verdict in line
    assert has_passed(tmp_path, DIGEST) is (found is CLEAN)
    assert bool(failed_tests(tmp_path, DIGEST)) is (found in (RECITING, UNSURE))


@pytest.mark.parametrize("verdict", [None, *Verdict])
def test_a_stored_result_keeps_its_verdict(tmp_path, verdict):
    store(tmp_path, verdict)
    (line,) = identifier_test_lines(tmp_path, DIGEST)
    assert line.startswith("note: " if verdict in (Verdict.CLEARED, Verdict.PASSED, Verdict.TOO_SMALL) else "warning: ")
    assert (verdict or "short test") in line


def test_a_stored_pass_for_which_the_patterns_found_nothing_to_ask_is_not_fully_tested(tmp_path):
    line = (
        "No identifier was tested, because none was found that the adapter could give away. The search used patterns "
        "alone, which miss most names and some numbers."
    )
    store(tmp_path, Verdict.CLEARED, line)
    assert (has_passed(tmp_path, DIGEST), failed_tests(tmp_path, DIGEST)) == (False, [])
    assert "not fully tested" in identifier_test_lines(tmp_path, DIGEST)[0]
    known_to_base = Recitation(num_known_to_base=2)
    record_identifier_test(tmp_path, DIGEST, known_to_base)
    assert (known_to_base.line, has_passed(tmp_path, DIGEST)) == (line, True)


def test_a_new_test_hides_no_stored_finding(tmp_path):
    store(tmp_path, Verdict.LEAKS)
    record_identifier_test(tmp_path, DIGEST, CLEAN)
    (earlier,) = failed_tests(tmp_path, DIGEST)
    assert "It repeats passages." in earlier


def test_a_stored_test_that_could_not_ask_for_some_values_is_no_pass_until_it_is_repeated(tmp_path):
    store(tmp_path, Verdict.PASSED, num_real_in_prompts=1)
    assert not has_passed(tmp_path, DIGEST)
    record_identifier_test(tmp_path, DIGEST, CLEAN)
    assert has_passed(tmp_path, DIGEST)


@pytest.mark.parametrize(
    ("earlier", "expected"),
    [
        ([RECITING], "gives away 1 of the 3"),
        ([RECITING, UNSURE], "gives away 1 of the 3"),
        ([RECITING_TWO, RECITING], "gives away 2 of the 3"),
        ([UNSURE, RECITING], "may be a person's name"),
    ],
)
def test_a_smaller_finding_hides_no_larger_one_and_none_of_another_kind(tmp_path, earlier, expected):
    for found in (*earlier, CLEAN):
        record_identifier_test(tmp_path, DIGEST, found)
        assert sum(expected in line for line in failed_tests(tmp_path, DIGEST)) == (
            found is not CLEAN or "gives away" in expected
        )


def test_a_repeated_test_is_shown_once_and_no_identifier_is_stored(tmp_path):
    for _ in range(2):
        record_identifier_test(tmp_path, DIGEST, RECITING)
    (line,) = identifier_test_lines(tmp_path, DIGEST)
    assert line.startswith("warning: audit at this site")
    (file,) = tmp_path.glob("*/*.json")
    assert not any(value in file.read_text() for value in ("Adler", "4821"))


@pytest.mark.parametrize("content", ["", "[]", "[1]", "{}"])
def test_a_damaged_result_counts_as_failed_and_is_kept(tmp_path, content):
    record_identifier_test(tmp_path, DIGEST, RECITING)
    (file,) = tmp_path.glob("*/*.json")
    file.write_text(content)
    assert "is damaged" in failed_tests(tmp_path, DIGEST)[0]
    record_identifier_test(tmp_path, DIGEST, CLEAN)
    assert not has_passed(tmp_path, DIGEST)
    (kept,) = tmp_path.glob("*/*.damaged")
    assert kept.read_text() == content
    kept.unlink()
    assert has_passed(tmp_path, DIGEST)


def test_other_bytes_of_an_adapter_get_its_failures_and_none_of_its_passes(tmp_path):
    record_identifier_test(tmp_path, DIGEST, UNSURE)
    record_identifier_test(tmp_path, DIGEST, CLEAN)
    carry_failures(tmp_path, old=DIGEST, new="settled")
    assert (failed_tests(tmp_path, "settled"), has_passed(tmp_path, "settled")) == ([], False)
    (tmp_path / f"identifier-tests/{DIGEST}.json").write_text("[{")
    carry_failures(tmp_path, old=DIGEST, new="damaged")
    assert "counts as failed" in failed_tests(tmp_path, "damaged")[0]
