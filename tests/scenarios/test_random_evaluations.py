"""Complete rounds with random evaluations: the best adapter and early stopping must match a reference model.

test_random_histories.py sends arbitrary requests and rarely gets far. Here every step is a round, so patience often
runs out. Evaluators join, go silent or switch to training, test records change, the operator changes the stopping
rules, and the journal is replayed.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

import pytest
from best_model import BestModel, check_tasks
from hypothesis import given, settings
from hypothesis import strategies as st
from rounds import EVERYBODY, RULES, Act, claims, joins, lost, opened, publishes, returns, uploads
from summary_properties import check_advice_is_accepted, check_figures_have_sources, check_verdict_stays

from raflora.common.errors import TooBusy
from raflora.common.reports.answer_scores import Grade, GradedRecord, vector_of
from raflora.common.reports.sums import ANSWER_SCORES
from raflora.coordinator.federation.events import FederationReopened, FederationStopped
from raflora.coordinator.federation.evolve import evolve
from raflora.coordinator.federation.explain import explain, explain_no_best
from raflora.coordinator.federation.requests import (
    ChangeRules,
    Initialize,
    Join,
    Outcome,
    Pause,
    RequestAudit,
    SubmitEvaluation,
    Tick,
)
from raflora.coordinator.federation.rounds import Evaluation, Kind
from raflora.coordinator.federation.rules import StoppingRules
from raflora.coordinator.federation.state import Phase, Profile, State
from raflora.coordinator.federation.step import step
from raflora.coordinator.stores.entry import Entry
from raflora.coordinator.stores.event_codec import entry_of, event_of

pytestmark = pytest.mark.search

EVE = "eve"  # normally an evaluator
# Sums of these are exact: the model may add them up in any order.
METRICS = st.sampled_from([{}, {"accuracy": 0.25}, {"accuracy": 0.5}, {"accuracy": 0.75, "eval_loss": 1.0}])
RIGHT_ANSWER = vector_of([GradedRecord(Grade(), Grade(1.0, stopped_answers=1.0))], {})
STOPPINGS = st.builds(
    StoppingRules,
    metric=st.sampled_from(["accuracy", "accuracy", "accuracy", "eval_loss"]),
    is_larger_better=st.sampled_from([True, True, False]),
    is_central=st.booleans(),
    min_delta=st.sampled_from([0.0, 0.25]),
    patience=st.sampled_from([0, 1, 2, 3]),
)


@dataclass(frozen=True)
class Step:
    """One round, and what happens before it."""

    told: Mapping[str, Mapping[str, float]]  # metrics by client; a missing client reports nothing
    eve_is: str  # what she does when the round opens
    stopping: StoppingRules | None  # new stopping rules from the operator
    changed: str = ""  # the client whose test records change


STEPS = st.builds(
    Step,
    st.dictionaries(st.sampled_from([*EVERYBODY, EVE]), METRICS, min_size=2),
    st.sampled_from(["here", "here", "lost", "training", "evaluating"]),
    st.one_of(st.none(), st.none(), st.none(), STOPPINGS),
    st.sampled_from(["", "", "", EVE, *EVERYBODY]),
)


class Story:
    """A federation, its journal and the model of it."""

    def __init__(self, stopping: StoppingRules, every: int) -> None:
        self.state = State()
        self.model = BestModel()
        self.journal = list[Entry]()
        self.now = 0.0
        self.versions = Counter[str]()
        rules = replace(RULES, num_rounds=6, evaluate_every=every, stopping=stopping, scores_answers=True)
        self.ask(Initialize(rules, "manifest", "adapter-0"))
        self.ask(Join(EVE, f"key-of-{EVE}", Profile(6, 100, evaluates_only=True)))
        for client_id in EVERYBODY:
            join = joins(client_id)
            self.ask(replace(join, profile=replace(join.profile, scores_answers=True)))

    def ask(self, act: Act) -> Outcome:
        transition = step(self.state, act(self.state) if callable(act) else act, self.now)
        state = self.state
        for event in transition.events:
            self.model.follow(state, event)
            check_verdict_stays(state, event)
            self.journal.append(entry_of(event, len(self.journal) + 1, self.now))
            state = evolve(state, event)
        self.state = transition.state
        self.model.compare(self.state)
        check_tasks(self.state)
        check_figures_have_sources(self.state)
        check_advice_is_accepted(self.state, self.now)
        return transition.outcome

    def play(self, story: Step) -> None:
        if story.stopping is not None:
            self.ask(ChangeRules(replace(self.state.known_rules, stopping=story.stopping)))
        self.versions[story.changed] += 1
        self.move_eve(story.eve_is)
        if self.state.is_scoring:
            self.evaluate(story.told)
        if self.state.phase is Phase.FINISHED:
            self.ask(RequestAudit(again=True))
            self.ask(Pause())
            self.evaluate({})
            return
        for part in opened(self.state).assignments:
            self.ask(claims(part.client_id))
            self.ask(uploads(part.client_id))
        self.ask(publishes())
        if self.state.open is not None and self.state.open.kind is Kind.EVALUATE:
            self.evaluate(story.told)

    def move_eve(self, what: str) -> None:
        if what in ("training", "evaluating"):
            try:
                self.ask(Join(EVE, f"key-of-{EVE}", Profile(6, 100, evaluates_only=what == "evaluating")))
            except TooBusy:
                assert self.state.takeable_by(EVE) is not None
        else:
            self.ask(lost(EVE) if what == "lost" else returns(EVE))

    def evaluate(self, told: Mapping[str, Mapping[str, float]]) -> None:
        round = opened(self.state)
        for part in round.assignments:
            if part.client_id in told:
                self.ask(claims(part.client_id))
                held = opened(self.state).assignment_of(part.client_id)
                assert held is not None
                result = Evaluation(10 if part.client_id in EVERYBODY else 30, told[part.client_id])
                result = replace(result, test_version=self.versions[part.client_id] or None)
                if self.state.is_scoring:
                    result = Evaluation(20, sums={ANSWER_SCORES: tuple(20 * value for value in RIGHT_ANSWER)})
                lease = (part.client_id, held.lease_token, round.number, round.attempt, held.slice_digest)
                self.ask(SubmitEvaluation(*lease, result))
        self.now += RULES.round_deadline_seconds
        self.ask(Tick())

    def folded(self) -> State:
        state = State()
        for entry in self.journal:
            state = evolve(state, event_of(entry))
        return state


def stops_of(steps: Iterable[Step], stopping: StoppingRules, every: int) -> Story:
    """Run these steps and check the invariants after each."""
    story = Story(stopping, every)
    for each in steps:
        story.play(each)
        assert story.folded() == story.state, "the journal folds to something else"
        assert explain(story.state, story.now)
        if story.state.best is None:
            assert explain_no_best(story.state)
    ends = [e.kind for e in story.journal if e.kind in (FederationStopped.__name__, FederationReopened.__name__)]
    assert (ends[-1:] == [FederationStopped.__name__]) == bool(story.state.stopped_early)
    return story


@given(steps=st.lists(STEPS, min_size=3, max_size=8), stopping=STOPPINGS, every=st.sampled_from([1, 1, 2]))
@settings(deadline=None)  # tests/conftest.py sets the number of examples
def test_the_best_adapter_and_the_early_stop_are_what_a_small_model_finds(
    steps: list[Step], stopping: StoppingRules, every: int
) -> None:
    stops_of(steps, stopping, every)


def test_right_answers_that_are_scored_after_the_run_do_not_change_its_verdict() -> None:
    silent, scored = (Step({"ada": {}, "bob": told}, "here", None) for told in ({}, {"accuracy": 0.25}))
    rules = StoppingRules(metric="accuracy", is_larger_better=True)
    assert stops_of([*[silent] * 3, *[scored] * 3, silent], rules, 1).state.scorings


def test_the_generated_steps_can_stop_early() -> None:
    """The property above is not vacuous: repeating the same evaluation stops a federation."""
    again = Step({client_id: {"accuracy": 0.5} for client_id in [*EVERYBODY, EVE]}, "here", None)
    story = stops_of([again] * 6, StoppingRules("accuracy", patience=2), 1)
    assert (story.state.round, story.state.phase) == (3, Phase.FINISHED)
    assert story.state.stopped_early == "no improvement of accuracy for 2 evaluations; best 0.5 in round 1"
