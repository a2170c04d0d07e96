"""What must hold of the verdict and the summary in every random history."""

import re

from plans import config_of

from raflora.coordinator.adjustments import change_request
from raflora.coordinator.federation import events
from raflora.coordinator.federation.evolve import evolve
from raflora.coordinator.federation.explain import explain
from raflora.coordinator.federation.requests import AbortRound, CloseRound, Outcome, Pause, Request, Resume, Stop
from raflora.coordinator.federation.state import Membership, Phase, State
from raflora.coordinator.federation.step import step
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


def advised_requests(state: State, config) -> dict[str, Request]:
    """Return the requests behind the complete commands that the status advises, by command."""
    verdict = verdict_of(state, 1e-3)
    now = summary_of(state, config, verdict).next_step
    texts = (f"`{now.command}`", *now.details, verdict.next_step, explain(state, 0.0))
    found = {}
    for command in re.findall(r"`raflora ([^`A-Z]+)`", " ".join(texts)):
        match command.split():
            case ["set", *pairs] if pairs:
                found[command] = change_request(config, state, dict(pair.split("=") for pair in pairs))
            case ["close-round" | "abort-round" as verb, number]:
                found[command] = (CloseRound if verb == "close-round" else AbortRound)(int(number))
            case ["resume" | "stop" | "pause" as verb]:
                found[command] = {"resume": Resume, "stop": Stop, "pause": Pause}[verb]()
    return found


def check_advice_is_accepted(state: State, now: float, config=CONFIG) -> None:
    """Check that no advised command is refused or ignored, and that one which asks for more training starts it."""
    for command, request in advised_requests(state, config).items() if state.rules else ():
        transition = step(state, request, now)
        assert transition.outcome is Outcome.ACCEPTED, command
        if state.phase is Phase.FINISHED and "learning_rate" not in command:
            assert not transition.state.has_finished, command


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
