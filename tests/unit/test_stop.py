"""`raflora stop` makes the open round the last one, and the status says how long the end takes."""

from dataclasses import replace

import pytest
from planned_runs import Run
from rounds import ADA, EVERYBODY, after, claims, evaluates, founded, one_round, opened, outcome, started

from raflora.common.errors import InvalidRequest
from raflora.coordinator.federation.explain import explain
from raflora.coordinator.federation.requests import AbortRound, ChangeRules, Outcome, Pause, Resume, RollBack, Stop
from raflora.coordinator.federation.rounds import Kind
from raflora.coordinator.federation.state import Phase, State
from raflora.coordinator.settings_rules import rules_of
from raflora.coordinator.stores.event_codec import snapshot_of, state_of
from raflora.coordinator.watching.participation import pace_of
from raflora.coordinator.watching.summary import summary_of
from raflora.coordinator.watching.time_left import time_left
from raflora.coordinator.watching.verdict import verdict_of

EVALUATED = tuple(act for name in EVERYBODY for act in (claims(name), evaluates(name)))


def with_profiles(state: State, **changes: object) -> State:
    for client in state.clients.values():
        state = state.with_client(replace(client, profile=replace(client.profile, **changes)))
    return state


def stopped_in_round_3() -> Run:
    run = Run().until(2)
    run.ask(Stop())
    return run


def test_the_open_round_is_trained_evaluated_and_scored():
    state = with_profiles(started(num_rounds=9, evaluate_every=5, scores_answers=True), scores_answers=True)
    state = after(*one_round(), Stop(), start=state)
    assert explain(state, 0.0).endswith("; this is the last round")
    assert outcome(state, Stop()) is Outcome.DUPLICATE
    state = after(*one_round(), start=state)
    assert (opened(state).kind, opened(state).number) == (Kind.EVALUATE, 2)
    state = after(*EVALUATED, start=state)
    assert state.is_scoring
    state = after(*EVALUATED, start=state)
    assert explain(state, 0.0) == "finished early, after 2 of 9 rounds: the operator stopped it"


def test_a_paused_run_ends_with_the_evaluation_that_the_pause_held_back():
    state = after(Pause(), *one_round(), Stop(), *EVALUATED, start=started(num_rounds=9, evaluate_every=1))
    assert (state.phase, state.round, len(state.history[0].evaluations)) == (Phase.FINISHED, 1, 3)


def test_an_aborted_last_round_is_retried_only_if_it_is_the_first():
    state = after(Stop(), AbortRound(1), start=started(num_rounds=9))
    assert (opened(state).number, opened(state).attempt) == (1, 2)
    state = after(*one_round(), Stop(), AbortRound(2), start=started(num_rounds=9))
    assert (state.phase, state.round) == (Phase.FINISHED, 1)


def test_there_is_nothing_to_stop_before_round_1():
    with pytest.raises(InvalidRequest, match="no run to stop"):
        after(Stop(), start=founded())


def test_no_restart_new_setting_or_rollback_undoes_a_stop():
    run = stopped_in_round_3()
    run.state = state_of(snapshot_of(run.state))
    run.ask(ChangeRules(rules_of(run.manifest)))
    run.set("training.learning_rate", 5e-4)
    assert (run.until().state.phase, run.state.round) == (Phase.FINISHED, 3)
    run.set("rounds.finish_in", "8h")
    run.ask(ChangeRules(rules_of(run.manifest)), RollBack(rules_of(run.manifest).training, 2))
    assert (run.until().state.phase, run.state.round, run.state.adapter_round) == (Phase.FINISHED, 3, 2)


@pytest.mark.parametrize("passes", [None, 3, 4])
@pytest.mark.parametrize("last", [2, 3])
def test_a_stopped_run_can_complete_its_passes(passes, last):
    run = stopped_in_round_3().until(last)
    run.set("rounds.passes", passes) if passes else run.ask(Resume())
    assert run.until().passes(ADA) == pytest.approx(passes or 3, abs=0.01)


def test_the_time_left_is_that_of_the_last_round():
    run = stopped_in_round_3()
    end = run.now + pace_of(run.state, run.now).seconds_left
    step = summary_of(run.state, run.config, verdict_of(run.state, 1.0)).next_step
    assert step.headline == "Wait for the end of round 3, the last one"
    assert run.until().now == pytest.approx(end, rel=0.05)


def test_the_time_left_includes_the_scoring_and_the_sites_own_models():
    run = Run({name: (1000, 2.0) for name in EVERYBODY}).until(1)
    config = run.config.model_copy(
        update={"evaluation": run.config.evaluation.model_copy(update={"scored_answers": 50})}
    )
    untested = time_left(run.state, config, run.manifest, run.now)
    assert untested.seconds_left == pace_of(run.state, run.now).seconds_left + untested.after_rounds_seconds
    assert untested.after_rounds_seconds == pytest.approx(1000, rel=0.05), "two passes"
    state = with_profiles(run.state, num_eval_examples=100, scores_answers=True)
    tested = time_left(state, config, run.manifest, run.now)
    scored = time_left(replace(state, rules=replace(state.rules, scores_answers=True)), config, run.manifest, run.now)
    assert untested.seconds_left < tested.seconds_left < scored.seconds_left
    step = summary_of(state, config, verdict_of(state, 1.0), manifest=run.manifest, pace=scored).next_step
    assert "Of that, the final scores and the sites' own models take roughly 24 min." in step.details
