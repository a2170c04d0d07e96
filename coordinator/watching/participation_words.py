"""The sentences on missing sites, partial updates, passes and the time left, for the summary and the warnings."""

from collections.abc import Iterator, Sequence, Set

from raflora.common.recipe.epoch_parts import count_parts
from raflora.common.text.durations import approximate_duration
from raflora.common.text.formatting import some_and_count
from raflora.coordinator.federation.rounds import RoundRecord
from raflora.coordinator.federation.small_sites import skipped_in
from raflora.coordinator.federation.state import Membership, State
from raflora.coordinator.watching.participation import (
    Pace,
    Participation,
    missing_from_score,
    missing_from_training,
    share_of_records,
)

_SHOWN = 3  # sites that `some_and_count` names
_TOLERATED_OVERRUN = 1.2  # the next rounds are shortened to make up for a small one


def absence_headline(state: State, sites: Sequence[Participation], number: int, scored: Set[str]) -> str:
    """Name the sites that most rounds behind an adapter lack, or that the federated score lacks. Empty if none."""
    rounds = len(state.lineage_of(number))
    untrained = [name for name, missed in missing_from_training(state, sites, number).items() if 2 * missed > rounds]
    untrained = untrained if state.known_rules.fraction >= 1 else []  # a site may just not have been sampled
    unscored = missing_from_score(state, scored) if scored else []
    if untrained and untrained == unscored:
        return f"Missing from the training and the score: {some_and_count(untrained)}."
    parts = {"training": untrained, "score": unscored}
    return " ".join(f"Missing from the {what}: {some_and_count(names)}." for what, names in parts.items() if names)


def named_sites(state: State, sites: Set[str]) -> str:
    """Name the sites behind a figure, except those that have withdrawn."""
    names = sorted(name for name in sites if name and state.clients[name].membership is not Membership.WITHDRAWN)
    return some_and_count(names + ["withdrawn sites"] * (len(names) < len(sites)))


def gap_sentences(state: State, sites: Sequence[Participation], number: int) -> Iterator[str]:
    """Yield what a round's adapter lacks of each site."""
    rounds = len(state.lineage_of(number))
    if not rounds:
        return
    if missed := missing_from_training(state, sites, number):
        worst_first = sorted(missed, key=lambda name: -missed[name])
        counts = some_and_count([f"{name} ({missed[name]} of {rounds})" for name in worst_first])
        share = 100 * share_of_records(state, worst_first)
        yield f"Rounds missed by sites with {share:.0f} % of the records: {counts}."
    if partial := [f"{each.client_id} ({each.partial_updates} of {rounds})" for each in sites if each.partial_updates]:
        yield f"Rounds in which a site ran out of time: {some_and_count(partial)}."


def passes_sentences(state: State, sites: Sequence[Participation], number: int) -> Iterator[str]:
    """Yield the passes over the sites' records that a round's adapter holds, unless it is untrained."""
    until = "" if number == state.adapter_round else f", up to round {number}"
    if state.lineage_of(number):
        yield f"Passes over the sites' records: {_passes({each.client_id: each.passes for each in sites})}{until}."
        yield from repeat_sentences(state)


def repeat_sentences(state: State) -> Iterator[str]:
    """Yield why some sites make more passes than `rounds.passes`."""
    planning = state.known_rules.planning
    training = state.training
    if not (planning and training and training.passes):
        return
    most = planning.epoch_parts
    profiles = {site.client_id: site.profile for site in state.enrolled_to_train if not site.profile.privacy}
    parts = {name: count_parts(each.examples_in_batches, most, training.batch_size) for name, each in profiles.items()}
    if small := {name for name in parts if parts[name] < most}:
        yield (
            f"The records at {named_sites(state, small)} are too few to fill the {most} rounds of a pass, so they are "
            f"repeated: rounds.passes = {training.passes:g} makes up to "
            f"{training.passes * most / min(parts.values()):.3g} passes there."
        )


def sample_sentences(state: State, scored: RoundRecord | None) -> Iterator[str]:
    """Yield which sites have evaluated only a sample of their test records."""
    samples = [
        f"{name} ({result.num_examples:,} of {client.profile.num_eval_examples:,})"
        for name, _, result in (scored.evaluations if scored else ())
        if (client := state.clients.get(name)) and 0 < result.num_examples < client.profile.num_eval_examples
    ]
    if samples:
        yield f"Scored on a sample of the test records: {some_and_count(samples)}. A site counts by its sample."


def pace_sentences(pace: Pace, sites: Sequence[Participation]) -> Iterator[str]:
    """Yield the time left, any time limit, and the passes that the sites will have completed by then."""
    slowest = f", and {pace.slowest} is the slowest site" if pace.slowest else ""
    yield f"About {approximate_duration(pace.seconds_left)} are left{slowest}."
    if 0 < (after := pace.after_rounds_seconds) < pace.seconds_left:
        yield f"Of that, the final scores and the sites' own models take roughly {approximate_duration(after)}."
    if (limit := pace.limit_seconds_left) is not None:
        is_missed = pace.seconds_left - after > _TOLERATED_OVERRUN * limit
        ends = f"ends in {approximate_duration(limit)}" if limit else "has passed"
        yield f"The time limit {ends}." + " At this pace, the federation will miss it." * is_missed
    yield f"Passes at the end: {_passes({each.client_id: each.expected_passes for each in sites})}."


def round_warnings(state: State) -> Iterator[tuple[str, str]]:
    """Yield a key and a warning for the sites that the latest round lacks, in whole or in part."""
    if not state.history:
        return
    record = state.history[-1]
    expected = {client.client_id for client in state.enrolled_to_train} - skipped_in(state, record.number)
    absent = sorted(expected - {each.client_id for each in record.contributions})
    if absent and state.known_rules.fraction >= 1:
        share = 100 * share_of_records(state, absent)
        yield (
            f"missing from a round: {some_and_count(absent)}",
            f"round {record.number} has no update of {some_and_count(absent)}, with {share:.0f} % of the records; see "
            "`raflora clients`, and for a slow site raise rounds.max_wait_seconds",
        )
    cuts = {each.client_id: cut for each in record.contributions if (cut := each.update.partial)}
    if cuts:
        steps = some_and_count([f"{name} ({cut.steps} of {cut.planned_steps} steps)" for name, cut in cuts.items()])
        remedy = "run `raflora set rounds.finish_in=off`" if state.finish_at else "raise rounds.max_wait_seconds"
        yield (
            f"out of time: {some_and_count(list(cuts))}",
            f"round {record.number} has only a partial update of {steps}; to train on all records, {remedy}",
        )


def _passes(by_site: dict[str, float]) -> str:
    """List the sites with the fewest passes and the one with the most, or say that all have the same."""
    figures = {name: f"{round(by_site[name], 2):g}" for name in sorted(by_site, key=lambda name: by_site[name])}
    if len(set(figures.values())) == 1:
        return f"{next(iter(figures.values()))} at each site"
    *fewer, most = (f"{figure} at {name}" for name, figure in figures.items())
    return f"{some_and_count(fewer)}, and {most}" if len(fewer) > _SHOWN else ", ".join([*fewer, most])
