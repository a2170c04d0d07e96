"""An upgrade never weakens a running federation's privacy: what a release has guaranteed, every later one does.

Guarantees are only added here. A change that fails one needs a new setting, which running federations do not have.
"""

from dataclasses import replace
from itertools import product

import pytest
from planned_runs import Run

from raflora.coordinator.federation.events import RoundOpened, TrainingChanged
from raflora.coordinator.federation.evolve import evolve
from raflora.coordinator.federation.requests import Join, Pause, Resume
from raflora.coordinator.federation.rounds import Kind
from raflora.coordinator.federation.schedule import Change
from raflora.coordinator.federation.state import Profile
from raflora.coordinator.federation.transitions.repeated_sums import next_cohort

FEWEST_ORGANIZATIONS = 3  # in a round, wherever so many are active
FEDERATIONS = {  # records by worker, whose first letter is its organization
    "two": {"a": 3000, "b": 100},
    "three": {"a": 3000, "b": 500, "c": 100},
    "six": {"a": 2000, "b": 1000, "c": 200, "d": 100, "e": 100, "f": 64},
    "one has the largest workers": {"a1": 3000, "a2": 3000, "a3": 2000, "b": 200, "c": 100, "d": 64},
}
SHORT_ROUND = 1 / 15  # of a pass, so that a site with fewer than 480 records has less than one block in it


def running(sizes, **rounds):
    """Return a federation whose rounds an earlier release has planned as too short for the small sites."""
    run = Run({}, overhead=0.0, optimizer="muon", skip_small_sites=True, **rounds)
    run.ask(Pause())
    for name, records in sizes.items():
        run.join(name, records, 1.0)
        run.ask(Join(name, name, Profile(2, records, organisation=name[0], min_round_examples=1)))
    training = replace(run.state.training, local_epochs=SHORT_ROUND, is_below_block=True)
    change = Change(0, "planned", training, 45, run.state.configured_rounds, is_planned=True)
    cohort = tuple((name, 2) for name in sizes)
    for event in TrainingChanged(change), RoundOpened(Kind.TRAIN, 1, 1, 0.0, 1e7, cohort):
        run.state = evolve(run.state, event)
    return run.until(1)


@pytest.mark.parametrize("sizes", FEDERATIONS.values(), ids=FEDERATIONS)
def test_no_stored_plan_opens_a_round_with_too_few_organizations_or_sites(sizes):
    state = running(sizes, min_clients=2).state
    for min_clients, summed in product(range(1, len(sizes) + 1), (0, 3, 4)):
        rules = replace(
            state.known_rules, min_clients=min_clients, masks_updates=bool(summed), min_organisations=summed
        )
        names = [name for name, _ in next_cohort(replace(state, rules=rules))]
        fewest = max(FEWEST_ORGANIZATIONS, summed)
        assert len({name[0] for name in names}) >= min(fewest, len({name[0] for name in sizes}))
        assert len(names) >= min_clients


@pytest.mark.search
@pytest.mark.parametrize("sizes", FEDERATIONS.values(), ids=FEDERATIONS)
def test_a_running_federation_gets_its_organizations_back_without_further_passes(sizes):
    run = running(sizes, min_clients=2)
    run.ask(Resume())
    fewest = min(FEWEST_ORGANIZATIONS, len({name[0] for name in sizes}))
    for record in run.until().state.history:
        assert len({each.client_id[0] for each in record.contributions}) >= fewest
    for name, records in sizes.items():
        passes = max(end for (own, _), end in run.positions.items() if own == name)
        one_block = 1 / max(1, records // 32)
        assert passes == pytest.approx(3, abs=one_block + 0.01), name
