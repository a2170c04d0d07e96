"""The answer to "What now?" while the federation waits for a site that has gone silent. Pure."""

from collections.abc import Iterator

from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.common.text.durations import approximate_duration
from raflora.coordinator.federation.rounds import Kind, OpenRound
from raflora.coordinator.federation.state import Membership, Phase, State
from raflora.coordinator.federation.transitions.deadlines import may_resume
from raflora.coordinator.federation.transitions.masked_rounds import needed
from raflora.coordinator.watching.answer import Answer
from raflora.coordinator.watching.participation_words import named_sites

_RESTART = "Ask the site to start its worker again."


def lost_site_advice(state: State, deadline_seconds: float) -> Answer | None:
    """Name the lost sites that hold up the federation, the wait, and how to go on. None if there are none."""
    lost = {name for name, client in state.clients.items() if client.membership is Membership.LOST}
    opened = state.open
    if not lost or state.has_finished or state.phase is Phase.AGGREGATING:
        return None
    if opened is None:
        shortage = () if state.is_paused else tuple(_shortage(state))
        return Answer(_headline(state, lost), (_RESTART, *shortage), "raflora clients", True) if shortage else None
    pending = [each for each in opened.assignments if each.client_id in lost and each.is_outstanding]
    num_left = opened.tally.done + opened.tally.outstanding - len(pending)
    is_optional = opened.kind is not Kind.TRAIN and opened.step is MaskedStep.WORK
    lacks_quorum = not is_optional and num_left < needed(state.known_rules, opened)
    awaited = {each.client_id for each in pending if lacks_quorum or may_resume(state, opened, each)}
    if not awaited:
        return None
    command, effect = _way_on(state, opened, num_left)
    details = (_wait(state, opened, deadline_seconds, lacks_quorum=lacks_quorum), _RESTART, effect, *_shortage(state))
    return Answer(_headline(state, awaited), details, command, needs_attention=True)


def _headline(state: State, names: set[str]) -> str:
    return f"Waiting for {'a lost site' if len(names) == 1 else 'lost sites'}: {named_sites(state, names)}"


def _wait(state: State, opened: OpenRound, seconds: float, *, lacks_quorum: bool) -> str:
    if not lacks_quorum or opened.kind is not Kind.TRAIN:
        return f"The round waits up to {approximate_duration(seconds)} more."
    if opened.step.is_unmasking:
        return "The round waits without a limit, because its unmasking has begun."
    extension = 0.0 if opened.is_extended else state.known_rules.round_deadline_seconds
    wait = approximate_duration(seconds + extension)
    return f"The round lacks its quorum, so it waits until its extended deadline: up to {wait} more. Then it restarts."


def _way_on(state: State, opened: OpenRound, num_left: int) -> tuple[str, str]:
    """Return the command that ends the wait, and what it does."""
    rules = state.known_rules
    number = state.round + 1 if state.exchange else opened.number
    fewest = rules.min_organisations if rules.masks_updates else 1
    if opened.step is not MaskedStep.WORK:
        fewest = needed(rules, opened)
    if num_left < fewest and opened.kind is not Kind.EVALUATE:
        return f"raflora abort-round {number}", "Too few sites are left to complete the round. The command discards it."
    when = " Run it once the other sites have finished the round." * (opened.tally.done < num_left)
    if opened.kind is not Kind.EVALUATE and opened.tally.done < (1 if opened.step is MaskedStep.WORK else fewest):
        return "raflora status --watch", "Once the other sites have finished, the status says how to go on without it."
    return f"raflora close-round {number}", f"The command goes on without the site, which can return later.{when}"


def _shortage(state: State) -> Iterator[str]:
    rules = state.known_rules
    active = len(state.training_clients)
    if active >= rules.min_clients:
        return
    yield f"No further round opens with {active} of the {rules.min_clients} sites that it needs."
    if active >= (rules.min_organisations if rules.masks_updates else 1):
        settings = f"--set rounds.min_clients={active} --set rounds.quorum={active}"
        yield f"To train with fewer, restart the coordinator with `{settings}`."
