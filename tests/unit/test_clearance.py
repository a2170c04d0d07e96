"""The sites' words on the result reach its record, and the gate reads them."""

from dataclasses import replace

import pytest
from rounds import ADA, after, started, transition

from raflora.cli.results.origin import Origin, PrivacySection
from raflora.cli.results.sharing import Source, findings_on
from raflora.common.errors import InvalidRequest
from raflora.common.reports.clearance import clearance_in
from raflora.common.reports.leakage import Verdict
from raflora.common.reports.protection import SiteRecord
from raflora.coordinator.federation.requests import ReportClearance
from raflora.worker.agent.identifier_results import record_verdict

EXPORT = Origin("f", "model", "", "causal-lm", (), (), (), "", "", "raflora", 3, 3, 8, 8, "0")


def risks(*words, is_sent, **changes):
    sites = tuple(SiteRecord(str(number), 1, clearance=word) for number, word in enumerate(words))
    origin = replace(EXPORT, privacy=PrivacySection(sites, None), **changes)
    return [each.risk for each in findings_on(origin, is_sent=is_sent)]


def test_only_a_known_word_on_the_result_is_recorded_and_only_once():
    state = after(ReportClearance(ADA, 0, "cleared"), ReportClearance(ADA, 7, "leakage"), start=started())
    assert state.clients[ADA].clearances == {0: "cleared"}
    assert transition(state, ReportClearance(ADA, 0, "cleared")).events == ()
    with pytest.raises(InvalidRequest, match="one of cleared"):
        transition(state, ReportClearance(ADA, 0, "fine"))


def test_an_opt_out_is_recorded_for_any_round_and_only_once():
    state = after(ReportClearance(ADA, 3, "withdrawn"), ReportClearance(ADA, 4, "withdrawn"), start=started())
    assert state.clients[ADA].clearances == {3: "withdrawn"}


def test_a_pass_holds_for_one_round_and_a_finding_for_all():
    assert [clearance_in({3: "cleared"}, number) for number in (2, 3)] == ["untested", "cleared"]
    assert [clearance_in({3: "leakage", 5: "cleared"}, n) for n in (2, 3, 5)] == ["doubted", "leakage", "cleared"]
    assert clearance_in({3: "cleared", 5: "withdrawn"}, 3) == "withdrawn"


@pytest.mark.parametrize(("word", "risk"), [("leakage",) * 2, ("withdrawn",) * 2, ("doubted", "untested")])
def test_one_sites_finding_stops_every_export(word, risk):
    assert risks("cleared", word, is_sent=False) == [risk]
    assert risks("untested", word, is_sent=True, task="sequence-classification") == [risk]


def test_sending_a_model_that_writes_text_needs_every_sites_pass_at_its_rank():
    assert risks("cleared", "cleared", is_sent=True) == []
    assert risks("cleared", "untested", is_sent=False) == []
    assert risks("cleared", "untested", is_sent=True) == ["untested"]
    assert risks("cleared", "cleared", is_sent=True, rank=4) == ["untested"]


@pytest.mark.parametrize(("kept", "expected"), [("together", ["untested"]), ("home", ["untested"]), ("alone", [])])
def test_a_sites_own_pass_sends_no_text_model_that_holds_other_sites_data(kept, expected, tmp_path):
    record_verdict(tmp_path, "digest", Verdict.PASSED)
    origin = replace(EXPORT, site_adapter=kept)
    source = Source(tmp_path / "adapter", origin, "digest", (tmp_path,), None)
    assert [each.risk for each in findings_on(origin, source, is_sent=True)] == expected
    assert not findings_on(origin, source)
