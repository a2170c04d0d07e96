"""The work that a federation with `rounds.passes` has left, and the speeds that its latest rounds have shown."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import ceil, inf
from statistics import median_low

from raflora.common.recipe.round_plan import MAX_ROUNDS, RoundPlan, SiteWork, Workload, blocks_per_part
from raflora.coordinator.federation.rounds import Kind, OpenRound, RoundRecord
from raflora.coordinator.federation.rules import Rules
from raflora.coordinator.federation.schedule import Training
from raflora.coordinator.federation.small_sites import blocks_of, may_skip, rounds_covered
from raflora.coordinator.federation.state import Client, State

_MEASURED_ROUNDS = 5


def workload_of(state: State, now: float) -> Workload | None:
    """Return the workload after the latest published round. None if no rounds are left to derive from passes."""
    rules = state.known_rules
    training = state.training
    if not (rules.planning and training and training.passes and state.training_clients):
        return None
    if state.round >= rules.num_rounds:
        return None
    recent = state.history[-_MEASURED_ROUNDS:]
    seconds = _seconds_per_unit(state, recent)
    clients = [each for each in state.enrolled_to_train if each.is_active or each.client_id in seconds]
    return replace(
        initial_workload(rules, training, clients, seconds),
        work=_work_left(state, training.passes),
        overhead_seconds=_overhead_seconds(recent, len(clients)),
        seconds_left=max(0.0, state.finish_at - now - evaluation_seconds_left(state)) if state.finish_at else inf,
        max_rounds=MAX_ROUNDS - state.round,
    )


def initial_workload(
    rules: Rules, training: Training, clients: Sequence[Client], seconds: Mapping[str, float]
) -> Workload:
    """Return the whole work of these clients, who take so many seconds per unit, without a round's overhead."""
    planning = rules.planning
    assert planning is not None, "the rounds are planned"  # noqa: S101
    # While a site is lost, a smaller one takes its place in every round, so the rounds must be long enough for it.
    active = [client for client in clients if client.is_active]
    needed = {client.client_id for client in active} - may_skip(rules, training, active)
    optional = may_skip(rules, training, clients) - needed
    sites = []
    for client in clients:
        name = client.client_id
        blocks = blocks_of(client.profile, rules, training)
        parts = min(planning.epoch_parts, blocks_per_part(client.profile.examples_in_batches, 1, training.batch_size))
        records = client.profile.num_examples // (parts * blocks)
        sites.append(SiteWork(name, blocks, seconds.get(name, 0.0), may_skip=name in optional, block_records=records))
    return Workload(
        work=(training.passes or 0.0) * planning.epoch_parts,
        sites=sites,
        seconds_left=rules.finish_in_seconds or inf,
        is_masked=rules.masks_updates,
        min_blocks=planning.min_blocks,
        overhead_share=planning.overhead_share,
        min_records=ceil((planning.min_records or 0) / rules.fraction),
    )


def records_in(state: State) -> list[int]:
    """Return each training site's number of records."""
    return [client.profile.num_examples for client in state.enrolled_to_train]


def with_fixed_rounds(state: State) -> list[str]:
    """Return the clients that need the announced rounds: for a privacy budget, a quota or their own training loop.

    A budget is divided among those rounds, so it counts even while its site is away.
    """
    with_budget = (client for client in state.clients.values() if client.profile.privacy and not client.is_shut_out)
    return [each.client_id for each in (*state.training_clients, *with_budget) if not each.profile.min_round_examples]


def rounds_left(state: State) -> RoundPlan:
    """Return the rounds that are planned after the latest published one."""
    return RoundPlan(state.known_rules.num_rounds - state.round, state.training.local_epochs if state.training else 1.0)


def rounds_for(state: State, passes: float) -> int:
    """Return the number of rounds in all, if they keep their length until these passes are complete."""
    opened = [state.open_training] if state.open_training else []
    work = max(0.0, _work_left(state, passes) - sum(map(work_in, opened)))
    return state.round + len(opened) + ceil(round(work / rounds_left(state).local_epochs, 6))


def evaluation_seconds_left(state: State) -> float:
    """Return the time for the evaluations of the rounds to come, if each takes as long as the latest one."""
    every = state.evaluation_interval
    durations = (each.evaluated_at - each.published_at for each in reversed(state.history) if each.evaluated_at)
    return next(durations, 0.0) * (ceil(state.known_rules.num_rounds / every) - state.round // every) if every else 0.0


def continued_round(state: State, opened: OpenRound, client_id: str) -> int | None:
    """Return the client's latest round in the global adapter, or 0. None if the open round does not continue one."""
    training = opened.training
    if opened.kind is not Kind.TRAIN or training is None or training.passes is None or training.local_steps:
        return None
    cohort = (state.clients[each.client_id].profile for each in opened.assignments)
    if state.known_rules.masks_updates and not all(profile.min_round_examples for profile in cohort):
        return None  # the members compare it, and a site without short rounds has no cursor
    own = (r for r in reversed(state.kept_history) if any(each.client_id == client_id for each in r.contributions))
    return next((record.number for record in own), 0)


def work_in(record: RoundRecord | OpenRound) -> float:
    """Return a round's work, of which a pass has `epoch_parts` units."""
    return record.training.local_epochs if record.training else 1.0


def _work_left(state: State, passes: float) -> float:
    planning = state.known_rules.planning
    return max(0.0, passes * (planning.epoch_parts if planning else 1) - sum(map(work_in, state.kept_history)))


def _overhead_seconds(records: Sequence[RoundRecord], num_sites: int) -> float:
    """Return the usual overhead. A single round that lacks a site shows none, since it may have waited for it."""
    if len(records) == 1 and len(records[0].contributions) < num_sites:
        return 0.0
    return median_low([record.overhead_seconds for record in records] or [0.0])


def _seconds_per_unit(state: State, records: Sequence[RoundRecord]) -> Mapping[str, float]:
    seconds: dict[str, float] = defaultdict(float)
    work: dict[str, float] = defaultdict(float)
    for record in records:
        for each in record.contributions:
            seconds[each.client_id] += each.update.training_seconds
            covered = rounds_covered(state, record.training, each.client_id)
            work[each.client_id] += covered * work_in(record) * each.update.share_of_steps
    return {name: seconds[name] / work[name] for name in work}
