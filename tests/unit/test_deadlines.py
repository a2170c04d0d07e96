"""A round waits for a site that makes progress, drops a hung one, and shares out a federation's time limit."""

from dataclasses import replace
from math import inf

import pytest
from coordinators import config_of
from rounds import ADA, BOB, CEM, EVERYBODY, At, after, claims, evaluates, publishes, started, trains, uploads

from raflora.common.errors import InvalidRequest
from raflora.common.text.durations import parse_duration
from raflora.coordinator.adjustments import change_request
from raflora.coordinator.federation.evolve import evolve
from raflora.coordinator.federation.leaving import ClientLost
from raflora.coordinator.federation.requests import ChangeRules, ChangeTraining, Pause, Tick
from raflora.coordinator.federation.rounds import Update
from raflora.coordinator.federation.rules import Timing
from raflora.coordinator.federation.schedule import Training
from raflora.coordinator.federation.state import Phase
from raflora.coordinator.federation.step import step
from raflora.coordinator.federation.transitions.deadlines import upload_by
from raflora.coordinator.stores.event_codec import snapshot_of, state_of

WAITING = Timing(max_wait_seconds=400.0, finish_in_seconds=0.0)
LIMITED = Timing(max_wait_seconds=400.0, finish_in_seconds=120.0)
TRAINING = Training(0.1, "linear", 0.1, 0, 1.0, 8)


def only_cem_is_left(**rules):
    return after(*trains(ADA), *trains(BOB), claims(CEM), start=started(**rules))


def at(state, now, progress_at):
    return step(state, Tick(), now, progress_at=lambda name: progress_at if name == CEM else now).state


def limit_of(state):
    return upload_by(state, state.open)


def test_a_round_waits_while_a_site_makes_progress_and_up_to_its_bound():
    state = only_cem_is_left(timing=WAITING)
    deadlines = []
    while state.phase is Phase.TRAINING:
        deadlines.append(state.open.deadline_at)
        state = at(state, deadlines[-1], progress_at=deadlines[-1] - 10)
    assert deadlines == [100, 190, 280, 370, 460, 500]


def test_a_hung_site_is_dropped_although_the_others_made_progress():
    state = at(only_cem_is_left(timing=WAITING), 100, progress_at=30)
    assert state.open.deadline_at == 130
    assert [each.client_id for each in at(state, 130, progress_at=30).open.contributions] == [ADA, BOB]
    assert at(state, 130, progress_at=30).phase is Phase.AGGREGATING


def test_a_federation_without_the_setting_closes_at_its_deadline():
    state = at(only_cem_is_left(), 100, progress_at=99)
    assert state.phase is Phase.AGGREGATING


def test_a_deadline_shorter_than_a_heartbeat_drops_nobody():
    state = after(*trains(ADA), *trains(BOB), start=started(timing=WAITING, round_deadline_seconds=1.0))
    assert at(state, 1, progress_at=-inf).open.deadline_at == 10


def test_an_evaluation_waits_too():
    rounds = [act for name in EVERYBODY for act in trains(name)]
    state = after(
        *rounds, publishes(), claims(ADA), evaluates(ADA), claims(CEM), start=started(timing=WAITING, evaluate_every=1)
    )
    assert at(state, 100, progress_at=99).phase is Phase.EVALUATING
    assert limit_of(state) == inf


@pytest.mark.parametrize(
    ("rules", "seconds"),
    [({}, 100), ({"quorum": 1.0}, 200), ({"timing": WAITING}, 500), ({"timing": LIMITED}, 60)],
    ids=["deadline", "the extension is certain", "waiting", "one of two shares"],
)
def test_a_site_uploads_what_it_has_just_before_its_update_would_be_lost(rules, seconds):
    assert limit_of(started(**rules)) == seconds


@pytest.mark.parametrize(("seconds_of_bob", "limit"), [(50, 100), (150, 200)])
def test_sites_that_needed_the_extension_in_the_last_round_are_not_cut_before_it(seconds_of_bob, limit):
    def took(name, seconds):
        return claims(name), uploads(name, update=Update(name, 100, 10, training_seconds=seconds))

    assert (
        limit_of(after(*took(ADA, 50), *took(BOB, seconds_of_bob), *took(CEM, 150), publishes(), start=started()))
        == limit
    )


def test_the_next_round_gets_the_time_left_without_the_overhead_of_the_last():
    def took(name, seconds):
        claim, upload = trains(name)
        return claim, At(seconds, lambda s: replace(r := upload(s), update=replace(r.update, training_seconds=seconds)))

    state = after(*took(ADA, 5), *took(BOB, 5), *took(CEM, 40), At(50, publishes()), start=started(timing=LIMITED))
    assert limit_of(state) == 120 - 10
    assert state_of(snapshot_of(state)) == state


def test_a_limit_that_is_set_counts_from_then_and_survives_a_restart():
    state = after(At(20, ChangeTraining(TRAINING, {}, finish_in="1m")), start=started(timing=LIMITED))
    assert (state.finish_at, state.changes[-1].sentence) == (80, "from round 2 on: rounds.finish_in = 1m")
    assert after(At(30, ChangeRules(state.rules)), start=state).finish_at == 80
    assert after(At(30, ChangeRules(replace(state.rules, timing=WAITING))), start=state).finish_at == 0
    assert limit_of(after(ChangeTraining(TRAINING, {}, finish_in="off"), start=state)) == 500


@pytest.mark.parametrize(("finish_in", "seconds"), [("", 1500), ("30s", 1030)])
def test_rounds_that_are_added_after_the_end_are_not_cut_by_the_old_limit(finish_in, seconds):
    rounds = [act for name in EVERYBODY for act in trains(name)]
    state = after(*rounds, publishes(), start=started(timing=LIMITED, num_rounds=1))
    assert limit_of(after(At(1000, ChangeTraining(TRAINING, {}, 2, finish_in)), start=state)) == seconds


@pytest.mark.parametrize(("text", "seconds"), [("12h", 43_200), ("1h30m", 5400), ("1.5 d", 129_600), ("off", 0)])
def test_a_duration_has_units(text, seconds):
    assert parse_duration(text) == seconds


@pytest.mark.parametrize("text", ["", "12", "0h", "-1h", "12 hours", "1e9s", "nan", "9" * 30 + "h"])
def test_any_other_duration_is_refused(text, tmp_path):
    with pytest.raises(InvalidRequest, match="expected a duration such as"):
        change_request(config_of(tmp_path), started(), {"rounds.finish_in": text})


def test_a_private_federation_says_why_it_has_no_time_limit(tmp_path):
    config = config_of(tmp_path, aggregation__method="core", aggregation__masked=True, aggregation__epsilon=8)
    with pytest.raises(InvalidRequest, match="each of its sums reads all records"):
        change_request(config, started(), {"rounds.finish_in": "1h"})


@pytest.mark.parametrize(("heard_at", "is_awaited"), [(100.0, False), (400.0, True)])
def test_a_round_waits_for_the_restart_of_a_site_that_has_a_checkpoint(heard_at, is_awaited):
    state = evolve(only_cem_is_left(timing=WAITING, round_deadline_seconds=1800.0), ClientLost(CEM, heard_at))
    state = at(state, heard_at + 90, progress_at=heard_at)
    assert (state.phase is Phase.TRAINING) == is_awaited
    assert at(state, heard_at + 1800, progress_at=heard_at).phase is Phase.AGGREGATING


def test_a_paused_federation_ends_once_it_has_no_rounds_left():
    rounds = [act for name in EVERYBODY for act in trains(name)]
    paused = after(Pause(), *rounds, publishes(), start=started(num_rounds=3))
    assert not paused.has_finished
    assert after(ChangeTraining(TRAINING, {}, 1), start=paused).has_finished
