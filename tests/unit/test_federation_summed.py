"""The secure sum of an evaluation in the state machine: its steps, dropouts, restarts, and what is decided from it."""

from dataclasses import replace

import pytest
from rounds import (
    ADA,
    BOB,
    CEM,
    EVERYBODY,
    after,
    answers,
    claims,
    does_step,
    evaluates,
    joins,
    lost,
    opened,
    outcome,
    publishes,
    started,
    tick,
)

from raflora.common.errors import InvalidRequest, UpdateConflict
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.coordinator.federation.explain import explain_no_best
from raflora.coordinator.federation.requests import AbortRound, Outcome, PublishSums
from raflora.coordinator.federation.rounds import Evaluation, Kind, SecureSum
from raflora.coordinator.federation.rules import Recovery, StoppingRules
from raflora.coordinator.federation.schedule import Training
from raflora.coordinator.federation.state import Phase, State
from raflora.coordinator.federation.step import SumReports, pending
from raflora.coordinator.stores.event_codec import snapshot_of, state_of

DAN = "dan"
EVE = "eve"
FIVE = (*EVERYBODY, DAN, EVE)
BY_LOSS = StoppingRules("eval_loss", is_larger_better=False, patience=1)
TRAINING = Training(
    learning_rate=0.1, decay="constant", final_fraction=1.0, local_steps=4, local_epochs=1.0, batch_size=1
)


def five(**rules: object) -> State:
    settings = {"min_clients": 5, "quorum": 4, "masks_updates": True, "sums_reports": True, "min_organisations": 3}
    settings |= {"num_rounds": 9, "evaluate_every": 1, "stopping": BY_LOSS}
    return after(*map(joins, (DAN, EVE)), start=started(**{**settings, **rules}))


def trained(state: State) -> State:
    return after(*does_step(*FIVE) * 3, *does_step(*FIVE[:4]), publishes(), start=state)


def offers(*names: str) -> list[object]:
    summed = Evaluation(10, counts_status="summed")
    return [act for name in names for act in (claims(name), evaluates(name, evaluation=summed, keys=f"keys of {name}"))]


def steps(*names: str) -> list[object]:
    return [act for name in names for act in (claims(name), answers(name, of_evaluation=True))]


def summed(state: State, secure: SecureSum = SecureSum(), **metrics: float) -> State:
    state = after(*offers(*FIVE), *steps(*FIVE) * 2, *steps(*FIVE[:4]), start=state)
    return after(PublishSums(state.round, state.attempt, secure, (Evaluation(50, metrics),)), start=state)


def test_a_sum_survives_a_dropout_and_a_restart_at_every_step() -> None:
    state = trained(five())
    for acts in (offers(*FIVE), steps(*FIVE), [*steps(*FIVE[:4]), lost(EVE)], steps(*FIVE[:4])):
        assert opened(state).kind is Kind.EVALUATE
        state = state_of(snapshot_of(after(*acts, start=state)))
    [command] = pending(state)
    assert isinstance(command, SumReports)
    assert [one.client_id for one in command.inputs] == list(FIVE[:4])
    assert {one.update.digest for one in command.inputs} | {"keys of eve"} <= state.required_blobs
    closing = PublishSums(1, 1, SecureSum(counted=FIVE[:4]), (Evaluation(40, {"eval_loss": 0.5}),))
    state = after(closing, start=state)
    assert [one.counts_status for *_, one in state.history[0].evaluations] == ["summed"] * 4 + ["not_summed"]
    assert (state.best.round, state.best.value) == (1, 0.5)
    assert outcome(state, closing) is Outcome.STALE
    assert state_of(snapshot_of(state)) == state


def test_with_too_many_dropouts_the_evaluation_closes_with_the_cause_and_never_pauses() -> None:
    waiting = after(*offers(*FIVE), *steps(ADA, BOB, CEM), lost(DAN), lost(EVE), start=trained(five()))
    assert opened(waiting).step is MaskedStep.SHARE
    state = after(tick(opened(waiting).deadline_at), start=waiting)
    assert "only 3 of the 4 sites" in explain_no_best(state)
    aborted = after(AbortRound(1), start=waiting)
    assert "aborted by the operator" in aborted.history[0].withheld
    assert (state.is_paused, aborted.is_paused) == (False, False)


def test_sites_that_send_their_own_results_are_pooled_with_the_sum_but_do_not_count_toward_it() -> None:
    own = [act for name in (DAN, EVE) for act in (claims(name), evaluates(name))]
    state = after(*own, *offers(*EVERYBODY), *steps(*EVERYBODY) * 3, start=trained(five()))
    state = after(PublishSums(1, 1, SecureSum(), (Evaluation(30, {"accuracy": 1.0}),)), start=state)
    assert state.history[0].pooled[0].metrics == {"accuracy": 0.8}
    two = after(*own, claims(CEM), evaluates(CEM), *offers(ADA, BOB), start=trained(five()))
    assert "only 2 of the 3 organizations" in two.history[0].withheld


def test_answers_cannot_be_changed_nor_taken_for_those_of_the_training_round() -> None:
    state = after(*offers(*FIVE), claims(ADA), start=trained(five()))
    assert outcome(state, answers(ADA)) is Outcome.STALE
    state = after(*steps(*FIVE), *steps(ADA), start=state)
    with pytest.raises(UpdateConflict):
        after(answers(ADA, "another vector", of_evaluation=True), start=state)
    with pytest.raises(InvalidRequest, match="keys come only in place of results"):
        after(*offers(ADA), start=trained(five(sums_reports=False)))


def test_early_stopping_and_recovery_work_from_the_pooled_loss() -> None:
    state = summed(trained(summed(trained(five()), eval_loss=0.5)), eval_loss=0.6)
    assert (state.phase, state.best.round) == (Phase.FINISHED, 1)
    state = summed(five(recovery=Recovery(2), training=TRAINING, stopping=replace(BY_LOSS, patience=0)), eval_loss=0.7)
    state = summed(trained(summed(trained(state), eval_loss=0.5)), eval_loss=9.0)
    assert (state.round, state.adapter_round) == (2, 1)


def test_the_loss_selects_the_best_adapter_once_class_counts_stay_withheld() -> None:
    state = five(stopping=StoppingRules("macro_f1", fallback_metric="eval_loss"))
    state = summed(trained(state), macro_f1=0.6, eval_loss=0.5)
    missing = SecureSum("a site is missing")
    state = summed(trained(state), missing, eval_loss=0.4)
    assert (state.best.round, state.best.metric) == (1, "macro_f1")
    state = summed(trained(state), missing, eval_loss=0.3)
    assert (state.best.round, state.best.metric) == (3, "eval_loss")
