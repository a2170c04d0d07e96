"""Changing num_rounds or early stopping at a restart can reopen a finished federation, or finish one sooner."""

import json
from dataclasses import replace

import pytest
from rounds import (
    ADA,
    BOB,
    CEM,
    EVERYBODY,
    Act,
    after,
    claims,
    evaluates,
    lost,
    one_round,
    opened,
    outcome,
    started,
    transition,
)

from raflora.coordinator.federation.events import RulesChanged
from raflora.coordinator.federation.evolve import evolve
from raflora.coordinator.federation.explain import explain
from raflora.coordinator.federation.requests import ChangeRules, Outcome, Pause, Resume
from raflora.coordinator.federation.rounds import Kind
from raflora.coordinator.federation.rules import StoppingRules
from raflora.coordinator.federation.state import Phase, State
from raflora.coordinator.stores.event_codec import snapshot_of, state_of

PATIENT = StoppingRules("accuracy", patience=1)


def with_rules(**rules: object) -> Act:
    """The operator starts the coordinator again with these settings."""
    return lambda state: ChangeRules(replace(state.known_rules, **rules))


def evaluated() -> tuple[Act, ...]:
    """Return actions in which every client reports the same score as for any other adapter."""
    return tuple(act for client_id in EVERYBODY for act in (claims(client_id), evaluates(client_id)))


def finished() -> State:
    state = after(*one_round(), *one_round(), start=started())
    assert state.phase is Phase.FINISHED
    return state


def stopped_early() -> State:
    state = started(num_rounds=9, evaluate_every=1, stopping=PATIENT)
    state = after(*one_round(), *evaluated(), *one_round(), *evaluated(), start=state)
    assert state.stopped_early == "no improvement of accuracy for 1 evaluation; best 0.5 in round 1"
    return state


def test_a_finished_federation_resumes_from_its_adapter_with_the_next_round() -> None:
    before = finished()
    state = after(with_rules(num_rounds=3), start=before)
    assert (opened(state).number, opened(state).attempt, state.adapter_digest) == (3, 1, before.adapter_digest)
    state = after(*one_round(), start=state)
    assert (state.phase, [record.number for record in state.history]) == (Phase.FINISHED, [1, 2, 3])
    assert explain(state, 0.0) == "finished: 3 of 3 rounds are published"


def test_a_reopened_federation_waits_for_lost_clients() -> None:
    gone = after(*map(lost, EVERYBODY), start=finished())
    state = after(with_rules(num_rounds=3), start=gone)
    assert (state.phase, explain(state, 0.0)) == (
        Phase.WAITING_FOR_CLIENTS,
        "waiting for clients: 0 of 3 are active",
    )


@pytest.mark.parametrize("rules", [{"quorum": 1}, {"evaluate_every": 1}, {"num_rounds": 2, "min_clients": 1}])
def test_rules_that_leave_nothing_to_train_keep_it_finished(rules: dict[str, object]) -> None:
    state = after(with_rules(**rules), start=finished())
    assert (state.phase, state.round, state.open) == (Phase.FINISHED, 2, None)


def test_a_pause_persists_after_the_federation_finishes() -> None:
    state = after(Pause(), *one_round(), start=after(*one_round(), start=started()))
    assert (state.phase, state.is_paused) == (Phase.FINISHED, True)
    state = after(with_rules(num_rounds=3), start=state)
    assert explain(state, 0.0) == "paused before round 3; run `raflora resume` to continue"
    assert opened(after(Resume(), start=state)).number == 3


def test_the_last_adapter_is_evaluated_first_if_that_is_due_by_the_new_rules() -> None:
    state = after(with_rules(num_rounds=4, evaluate_every=2), start=finished())
    assert (opened(state).kind, opened(state).number) == (Kind.EVALUATE, 2)
    assert opened(after(*evaluated(), start=state)).number == 3


# ---------------------------------------------------------------- after an early stop


def test_more_patience_undoes_an_early_stop() -> None:
    state = after(with_rules(stopping=replace(PATIENT, patience=2)), start=stopped_early())
    assert (state.stopped_early, opened(state).number) == ("", 3)
    state = after(*one_round(), *evaluated(), start=state)
    assert state.stopped_early == "no improvement of accuracy for 2 evaluations; best 0.5 in round 1"


def test_more_rounds_alone_do_not_undo_an_early_stop() -> None:
    before = stopped_early()
    restarted = transition(before, with_rules(num_rounds=20))
    state = restarted.state
    assert [type(event) for event in restarted.events] == [RulesChanged], "it is not reopened to be stopped again"
    assert (state.phase, state.stopped_early) == (Phase.FINISHED, before.stopped_early)
    assert explain(state, 0.0) == f"finished early, after 2 of 20 rounds: {before.stopped_early}"


def test_more_rounds_with_less_patience_end_with_the_reason() -> None:
    endless = started(evaluate_every=1, stopping=replace(PATIENT, patience=0))
    state = after(*one_round(), *evaluated(), *one_round(), *evaluated(), start=endless)
    assert (state.phase, state.stopped_early) == (Phase.FINISHED, "")
    state = after(with_rules(num_rounds=9, stopping=PATIENT), start=state)
    assert explain(state, 0.0).startswith("finished early, after 2 of 9 rounds: no improvement of accuracy")


# ---------------------------------------------------------------- fewer rounds


def test_an_open_round_is_the_last_one_if_num_rounds_is_lowered() -> None:
    state = after(*one_round(), with_rules(num_rounds=1), start=started(num_rounds=9))
    assert opened(state).number == 2
    state = after(*one_round(), start=state)
    assert (state.phase, state.round) == (Phase.FINISHED, 2)
    assert explain(state, 0.0) == "finished: 2 rounds are published, and rounds.num_rounds is 1 now"


@pytest.mark.parametrize("wanted", [1, 2])
def test_a_federation_between_rounds_finishes_if_it_has_reached_the_new_num_rounds(wanted: int) -> None:
    between = after(*one_round(), Pause(), *one_round(), start=started(num_rounds=9))
    assert (between.phase, between.round) == (Phase.WAITING_FOR_CLIENTS, 2)
    state = after(with_rules(num_rounds=wanted), Resume(), start=between)
    assert (state.phase, state.round, state.stopped_early) == (Phase.FINISHED, 2, "")
    assert opened(after(with_rules(num_rounds=3), start=state)).number == 3


@pytest.mark.parametrize("wanted", [1, 2])
def test_the_last_adapter_is_evaluated_before_it_ends_sooner(wanted: int) -> None:
    between = after(*one_round(), Pause(), *one_round(), start=started(num_rounds=9, evaluate_every=5))
    state = after(with_rules(num_rounds=wanted), Resume(), start=between)
    assert (opened(state).kind, opened(state).number) == (Kind.EVALUATE, 2)
    assert after(*evaluated(), start=state).phase is Phase.FINISHED


# ---------------------------------------------------------------- journals


def test_a_replay_of_new_rules_reopens_nothing_by_itself() -> None:
    """Older journals can have rule changes after the federation finished, and replaying them must not reopen it."""
    before = stopped_early()
    more_patience = replace(before.known_rules, stopping=replace(PATIENT, patience=5))
    assert evolve(before, RulesChanged(more_patience)).phase is Phase.FINISHED


def test_a_round_records_the_num_rounds_in_effect_when_it_opened() -> None:
    state = after(*one_round(), claims(ADA), with_rules(num_rounds=9), claims(BOB), start=started())
    assert opened(state).num_rounds == 2
    state = after(claims(CEM), *one_round(), start=state)
    assert [record.num_rounds for record in state.history] == [2, 2]
    assert opened(state).num_rounds == 9
    old = json.loads(snapshot_of(state))
    for part in (old["open"], *old["history"]):
        del part["num_rounds"]
    assert [record.num_rounds for record in state_of(json.dumps(old)).history] == [0, 0]


def test_unchanged_rules_are_a_duplicate() -> None:
    assert outcome(finished(), with_rules()) is Outcome.DUPLICATE
