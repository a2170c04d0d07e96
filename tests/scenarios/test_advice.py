"""An operator who does what the status advises is never refused, whatever the run's settings and its course."""

from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from planned_runs import Run
from rounds import ADA, BOB, CEM, lost, returns
from summary_properties import advised_requests, check_advice_is_accepted

from raflora.common.errors import InvalidRequest
from raflora.common.telemetry.metric_names import TOKEN_ACCURACY
from raflora.coordinator.federation.requests import Pause, Resume, Stop

pytestmark = pytest.mark.search

LOSSES = {
    "falling": lambda passes: 0.9 * 0.8**passes,
    "settled": lambda _: 0.2,
    "rising": lambda passes: 0.2 + abs(passes - 1),
}
SETTINGS = st.fixed_dictionaries(
    {"decay": st.sampled_from(["linear", "cooldown"]), "passes": st.sampled_from([0.5, 3])},
    optional={
        "max_passes": st.just(6),
        "num_rounds": st.just(4),
        "local_steps": st.just(5),
        "finish_in": st.just("1h"),
    },
)
ORDERS = {"stop": Stop(), "pause": Pause(), "resume": Resume(), "lose": lost(CEM), "return": returns(CEM)}
STEPS = st.sampled_from([*ORDERS, "train", "train", "finish", "finish", "obey", "obey", "fix the rounds"])


@given(chosen=SETTINGS, records=st.sampled_from([36, 960]), loss=st.sampled_from([*LOSSES]), steps=st.lists(STEPS))
@settings(deadline=None)  # tests/conftest.py sets the number of examples
def test_every_advised_step_is_accepted(chosen, records, loss, steps):
    sites = dict.fromkeys((ADA, BOB, CEM), (records, 30.0))
    run = Run(sites, optimizer="muon", momentum="auto", overhead=1000.0, **chosen)
    run.loss_after = LOSSES[loss]
    run.metrics_after = lambda passes: {TOKEN_ACCURACY: 1 - min(1, run.loss_after(passes))}
    for each in steps:
        if each in ORDERS:
            with suppress(InvalidRequest):  # a stop before round 1
                run.ask(ORDERS[each])
        elif each == "obey":
            run.ask(*list(advised_requests(run.state, run.config).values())[:1])
        elif each == "fix the rounds":
            run.set("rounds.num_rounds", run.state.round + 2)
        elif run.state.clients[CEM].is_active:
            run.until(run.state.round + (1 if each == "train" else 30))
        check_advice_is_accepted(run.state, run.now, run.config)
