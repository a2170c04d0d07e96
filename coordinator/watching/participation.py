"""How much of each site's data an adapter has seen, which sites are missing, and when the federation will end. Pure.

The passes follow from the plans and the accepted updates. A custom script may train on other records than planned.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from functools import cache, lru_cache
from math import ceil
from typing import Any

from raflora.common.modes import Protection
from raflora.common.recipe.epoch_parts import count_parts
from raflora.common.recipe.round_plan import Workload, duration_of, training_seconds_of
from raflora.common.reports.leakage import UNTRAINED_RECORDS
from raflora.common.reports.protection import PrivacyRecord
from raflora.coordinator.federation.provenance import privacy_record
from raflora.coordinator.federation.rounds import Contribution, Kind, RoundRecord
from raflora.coordinator.federation.schedule import Training
from raflora.coordinator.federation.small_sites import rounds_covered, skipped_rounds
from raflora.coordinator.federation.state import Phase, State
from raflora.coordinator.federation.workload import evaluation_seconds_left, rounds_left, workload_of
from raflora.coordinator.manifest import Manifest, training_of
from raflora.coordinator.migrate import own_examples


@dataclass(frozen=True)
class Participation:
    """What the rounds behind an adapter hold of one site."""

    client_id: str
    passes: float  # over its training records
    updates: int
    partial_updates: int
    expected_passes: float  # at the end, at the speeds of the latest rounds


@dataclass(frozen=True)
class Pace:
    """When the federation will end, at the speeds of the latest rounds."""

    seconds_left: float
    slowest: str  # the client that needs longest for a whole round; empty: none reported its time
    limit_seconds_left: float | None = None  # until the end that `rounds.finish_in` sets
    after_rounds_seconds: float = 0.0  # the part of `seconds_left` that follows the last round; see time_left.py


@dataclass(frozen=True)
class _Rounds:
    """The rounds behind an adapter. Two are equal if they end with the same updates, so that their sums are cached."""

    state: State = field(compare=False)
    manifest: Manifest = field(compare=False)
    number: int
    last_updates: int  # the identity of their tuple, which `state` keeps alive


def participation_in(state: State, manifest: Manifest, number: int) -> list[Participation]:
    """Return the participation in a round's adapter of every site that trains or has trained, by client ID."""
    last_updates = id(state.history[number - 1].contributions) if number else 0
    passes, latest, updates, partial = _totals(_Rounds(state, manifest, number, last_updates))
    rules = state.known_rules
    remaining = 0 if state.has_finished else max(0, state.last_round - state.round)
    if rules.fraction < 1 and number:  # the latest round is one of many samples
        num_rounds = len(state.lineage_of(number))
        latest = {name: total / num_rounds for name, total in passes.items()}
    elif state.history and (load := workload_of(state, _began_at(state))):
        latest = _passes_per_round(load, state, manifest)
    found = []
    for name in sorted({*updates, *_expected_sites(state)}):
        done = passes.get(name, 0.0)
        found.append(Participation(name, done, updates[name], partial[name], done + remaining * latest.get(name, 0)))
    return found


def record_with_passes(state: State, manifest: Manifest, number: int) -> PrivacyRecord:
    """Return the `privacy_record` of a round's adapter, with each site's passes."""
    found: dict[str, dict[str, Any]] = {
        each.client_id: {"passes": each.passes, "partial_updates": each.partial_updates}
        for each in participation_in(state, manifest, number)
        if each.updates
    }
    record = privacy_record(state, number)
    return replace(record, sites=tuple(replace(site, **found.get(site.client_id, {})) for site in record.sites))


def pace_of(state: State, now: float) -> Pace | None:
    """Return the pace of the rounds, or None before the first round has ended and while no round is open."""
    timed = state.history[:-1] if state.phase is Phase.EVALUATING else state.history
    if not timed or state.open is None or state.open.quantity:
        return None
    limit = max(0.0, state.finish_at - now) if state.finish_at else None
    if not state.is_stopped and (load := workload_of(state, _began_at(state))):
        plan = rounds_left(state)
        seconds = duration_of(load, plan)
        seconds += evaluation_seconds_left(state) - min(seconds / plan.rounds, now - _began_at(state))
        return Pace(seconds, max(load.sites, key=lambda site: site.seconds).name if load.slowest_seconds else "", limit)
    record = timed[-1]
    began_at = state.history[-1].opened_at if state.phase is Phase.EVALUATING else now
    if state.open.kind is Kind.TRAIN:
        began_at = state.open.opened_at
    elapsed = min(record.seconds, now - began_at)
    seconds_left = max(0, state.last_round - len(timed)) * record.seconds - elapsed
    slowest = max(record.contributions, key=_seconds_for_all_steps, default=None)
    name = slowest.client_id if slowest and slowest.update.training_seconds else ""
    return Pace(max(0.0, seconds_left), name, limit)


def missing_from_training(state: State, sites: Sequence[Participation], number: int) -> Mapping[str, int]:
    """Return how many of the rounds behind a round's adapter each site has missed. With sampling, only all or none."""
    rounds = len(state.lineage_of(number))
    if state.known_rules.fraction < 1:
        return {each.client_id: rounds for each in sites if rounds and not each.updates}
    expected = set(_expected_sites(state))
    skipped = skipped_rounds(state, [state.history[each - 1] for each in sorted(state.lineage_of(number))])
    missed = {each.client_id: rounds - each.updates - skipped[each.client_id] * bool(each.updates) for each in sites}
    return {name: count for name, count in missed.items() if count > 0 and name in expected}


def missing_from_score(state: State, scored: Set[str]) -> list[str]:
    """Return the training sites that are not among those behind a federated score."""
    return sorted(set(_expected_sites(state)) - scored)


def share_of_records(state: State, names: Sequence[str]) -> float:
    """Return these sites' share of all training records."""
    total = sum(state.clients[name].profile.num_examples for name in _expected_sites(state))
    return sum(state.clients[name].profile.num_examples for name in names) / max(1, total)


def coverage_warning(manifest: Manifest, state: State) -> str:
    """Return a warning for a leakage test if the global adapter has not been trained on every record, or else ""."""
    rounds = state.lineage_of(state.adapter_round)
    if rounds and state.training and state.training.passes is not None:
        sites = participation_in(state, manifest, state.adapter_round)
        fewest = round(min(site.passes for site in sites if site.updates), 2)
        return f"The adapter holds {fewest:g} passes over a site's records. {UNTRAINED_RECORDS}" if fewest < 1 else ""
    if cut := sum(each.update.partial is not None for n in rounds for each in state.history[n - 1].contributions):
        return f"The adapter holds {cut} partial updates. {UNTRAINED_RECORDS}"
    parts = manifest.epoch_parts
    covered = len({number % parts for number in rounds})
    if covered in {0, parts} or (state.training or manifest.training).local_steps:
        return ""
    return f"The adapter's rounds covered {covered} of the {parts} parts of an epoch. {UNTRAINED_RECORDS}"


@lru_cache(maxsize=4)  # a status is built often, and this reads every update of every round
def _totals(rounds: _Rounds) -> tuple[Mapping[str, float], Mapping[str, float], Counter[str], Counter[str]]:
    """Return by site the passes in all rounds and in the last one, and the numbers of updates and of partial ones."""
    state = rounds.state
    passes: dict[str, float] = defaultdict(float)
    latest: dict[str, float] = {}
    updates = Counter[str]()
    partial = Counter[str]()
    for record in (state.history[each - 1] for each in sorted(state.lineage_of(rounds.number))):
        latest = passes_in(record, state, rounds.manifest)
        for name, value in latest.items():
            passes[name] += value
        updates.update(latest.keys())
        partial.update(each.client_id for each in record.contributions if each.update.partial)
    return passes, latest, updates, partial


def _began_at(state: State) -> float:
    return state.open.opened_at if state.open else state.history[-1].published_at


def _passes_per_round(load: Workload, state: State, manifest: Manifest) -> dict[str, float]:
    """Return what each site that is present will train in each of the planned rounds."""
    plan = rounds_left(state)
    training = state.training or training_of(manifest.training)
    found = {}
    for site in (site for site in load.sites if state.clients[site.name].is_active):
        profile = state.clients[site.name].profile
        whole = _planned_passes(profile.examples_in_batches, training, 1 if profile.privacy else manifest.epoch_parts)
        complete = 0.0 if profile.privacy else site.seconds * plan.local_epochs
        found[site.name] = whole * (training_seconds_of(site, load, plan) / complete if complete else 1.0)
    return found


def _seconds_for_all_steps(contribution: Contribution) -> float:
    return contribution.update.training_seconds / contribution.update.share_of_steps


def _expected_sites(state: State) -> Iterator[str]:
    """Yield the sites that should train: all but the evaluators, and those that were removed."""
    for name, client in state.clients.items():
        if not client.profile.evaluates_only and not client.is_shut_out:
            yield name


def passes_in(record: RoundRecord, state: State, manifest: Manifest) -> dict[str, float]:
    """Return the passes over its records that each site has made in a round."""
    if manifest.protection is Protection.PRIVATE:
        return {each.client_id: 1.0 for each in record.contributions}
    training = record.training or training_of(manifest.training)
    planned = cache(lambda num_examples, parts: _planned_passes(num_examples, training, parts))
    parts = manifest.epoch_parts
    found = {}
    for each in record.contributions:
        profile = state.clients[each.client_id].profile
        covered = rounds_covered(state, training, each.client_id)
        examples = profile.batched_examples or max(profile.num_examples, own_examples(state, record, each))
        whole = planned(examples, 1 if profile.privacy else parts)
        found[each.client_id] = covered * whole * each.update.share_of_steps
    return found


def _planned_passes(num_examples: int, training: Training, parts: int) -> float:
    if training.local_steps:
        return training.local_steps / ceil(num_examples / training.batch_size)
    return training.local_epochs / count_parts(num_examples, parts, training.batch_size)
