"""What the summary advises while a site is lost."""

from plans import config_of
from rounds import EVERYBODY, after, claims, lost, returns, started, uploads

from raflora.coordinator.federation.requests import CloseRound
from raflora.coordinator.federation.state import Phase
from raflora.coordinator.watching.summary import summary_of
from raflora.coordinator.watching.verdict import verdict_of

GONE, *OTHERS = EVERYBODY


def advice(state):
    return summary_of(state, config_of(), verdict_of(state, 1.0), deadline_seconds=600).next_step


def test_the_advice_names_the_site_the_wait_and_a_command_that_works():
    state = started(quorum=1.0, round_deadline_seconds=1200)
    state = after(lost(GONE), *map(claims, OTHERS), *map(uploads, OTHERS), start=state)
    found = advice(state)
    assert (found.headline, found.needs_attention) == (f"Waiting for a lost site: {GONE}", True)
    assert "up to 30 min more" in found.details[0]
    assert found.command == "raflora close-round 1"
    assert after(CloseRound(1), start=state).phase is Phase.AGGREGATING
    assert advice(after(returns(GONE), start=state)).headline == "Let it train"


def test_a_round_that_needs_no_lost_site_is_not_said_to_wait():
    assert advice(after(lost(GONE), start=started(quorum=2))).headline == f"Restart the worker of {GONE}"


def test_a_round_without_any_site_cannot_be_closed():
    assert advice(after(*map(lost, EVERYBODY), start=started())).command == "raflora abort-round 1"
