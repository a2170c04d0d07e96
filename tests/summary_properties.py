"""What must hold of the verdict and the summary in every random history."""

import re

from plans import config_of

from raflora.coordinator.federation import events
from raflora.coordinator.federation.evolve import evolve
from raflora.coordinator.federation.state import Membership, State
from raflora.coordinator.watching.summary import summary_of
from raflora.coordinator.watching.verdict import verdict_of

CONFIG = config_of()
# These train, or decide how much is trained and by which metric it is judged.
_OF_TRAINING = (
    events.AdapterPublished,
    events.RolledBack,
    events.TrainingChanged,
    events.RulesChanged,
    events.FederationStopped,
    events.FederationReopened,
)


def check_verdict_stays(state: State, event: events.Event) -> None:
    """Check that only training changes the verdict. `state` is the state before the event."""
    is_evaluation = isinstance(event, events.EvaluationClosed) and not (state.open and state.open.quantity)
    is_retry = isinstance(event, events.RoundAbandoned) or (isinstance(event, events.PauseSet) and state.pause_reason)
    if state.rules is None or isinstance(event, _OF_TRAINING) or is_evaluation or is_retry:
        return
    after = evolve(state, event)
    assert after.has_finished == state.has_finished, event
    if not isinstance(event, events.ClientWithdrawn):  # which erases the site's name from its scores
        assert verdict_of(after, 1.0) == verdict_of(state, 1.0), event


def check_figures_have_sources(state: State) -> None:
    """Check that every figure names its round, and the sites that the state has for that round."""
    verdict = verdict_of(state, 1.0)
    quality = (summary := summary_of(state, CONFIG, verdict)).quality
    assert summary.next_step.headline != "Let it train" or not state.has_finished
    if "went from" in verdict.sentence:
        _check_same_records(state, map(int, re.findall(r"in round (\d+)", verdict.sentence)))
    for text in (verdict.sentence, " ".join((quality.headline, *quality.details)), *quality.more):
        if not re.search(r"went from|interval|\d %|\d\.\d", text):
            continue
        numbers = [int(number) for number in re.findall(r"in round (\d+)", text)]
        assert numbers, text
        for number in numbers:
            results = state.record_of(number).evaluations
            sources = [[name for name, _, one in results if one.is_central == central] for central in (False, True)]
            if " of the answers " in text and "on too few records" not in text:
                sources = [each.sites for each in state.scorings if each.round == number]
            assert any(_are_named(state, names, text) for names in sources if names), text


def _check_same_records(state: State, numbers) -> None:
    is_central = state.known_rules.stopping.is_central
    first, last = (
        {name: one.test_version for name, _, one in state.record_of(number).evaluations if one.is_central == is_central}
        for number in numbers
    )
    assert first == last


def _are_named(state: State, names, text: str) -> bool:
    kept = sorted(name for name in names if name and state.clients[name].membership is not Membership.WITHDRAWN)
    return f" at {', '.join(kept[:3]) or 'withdrawn sites'}" in text
