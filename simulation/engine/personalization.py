"""What each client of a finished federation gained: alone, with the federation's adapter, and after steps at home.

With the worker's own recipe and choice, so that a site decides as its simulation does. Nothing here reaches the
federation, which is over.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import numpy as np

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.secure_aggregation.quantization import steps_of
from raflora.simulation.clients.handout import Handout, Received
from raflora.simulation.clients.local_work import Judged, LocalTask, WorkDiverged
from raflora.simulation.data.population import SimulatedClient
from raflora.simulation.engine.federation import Setup, Standing
from raflora.simulation.results import GainRow, RunKey
from raflora.worker.personalization.initialization import from_both
from raflora.worker.personalization.recipe import Stage, leg_at_home
from raflora.worker.personalization.selection import Outcomes, choose, difference, share


@dataclass(frozen=True)
class Over:
    """A federation at its end."""

    setup: Setup
    standing: Standing


def gains_of(key: RunKey, over: Over, told: Callable[[int], None] = lambda _: None) -> tuple[GainRow, ...]:
    """One row a client; `told` hears how many are done. Raises NotFinite if the adapter cannot be handed out."""
    setup, standing = over.setup, over.standing
    # By rank, so that the model is re-ranked as seldom as possible.
    clients = sorted(setup.population, key=lambda client: (client.rank, client.client_id))
    setup.work.put_base({})
    first = Handout(setup.manifest, setup.manifest.first_adapter())
    by_themselves = []
    for done, client in enumerate(clients, start=1):
        alone = _alone(over, client, first.for_rank(client.rank))
        by_themselves.append((alone, None if alone is None else _judged(over, client, alone)))
        told(done)
    setup.work.put_base(standing.base)
    last = Handout(setup.manifest, standing.adapter)
    rows = []
    for client, (alone, judged) in zip(clients, by_themselves, strict=True):
        received = last.for_rank(client.rank)
        home = _at_home(over, client, received, alone)
        rows.append(_row(key, client, judged, _judged(over, client, received), _judged(over, client, home)))
        told(len(rows))
    return tuple(sorted(rows, key=lambda row: row.client))


def _alone(over: Over, client: SimulatedClient, untouched: Received) -> Received | None:
    """What it makes by itself with as many steps, at a rate that sinks to nothing; None if it diverges."""
    rounds = _rounds(over, client)
    if not rounds:
        return untouched
    last = leg_at_home(rounds)
    steps = last.plan.local_steps + sum(plan.local_steps for plan in rounds)
    try:
        return _trained(over, client, untouched, replace(last, plan=replace(last.plan, local_steps=steps)))
    except WorkDiverged:
        return None


def _at_home(over: Over, client: SimulatedClient, received: Received, alone: Received | None) -> Received:
    """After some steps on its own records; if they diverge they are thrown away."""
    rounds = _rounds(over, client)
    start = received if alone is None else replace(received, adapter=from_both(alone.adapter, received.adapter))
    try:
        return _trained(over, client, start, leg_at_home(rounds)) if rounds else received
    except WorkDiverged:
        return received


def _rounds(over: Over, client: SimulatedClient) -> list[TrainingPlan]:
    """What the client trained in the federation: so many steps at these rates."""
    numbers = [
        record.number
        for record in over.standing.state.history
        if any(each.client_id == client.client_id for each in record.contributions)
    ]
    plans = [over.setup.manifest.plan(number, client.client_id) for number in numbers]
    return [replace(plan, local_steps=_steps(plan, client), local_epochs=0.0) for plan in plans]


def _steps(plan: TrainingPlan, client: SimulatedClient) -> int:
    return steps_of(
        client.num_examples,
        local_steps=plan.local_steps,
        local_epochs=plan.local_epochs,
        batch_size=plan.batch_size,
    )


def _trained(over: Over, client: SimulatedClient, begun: Received, leg: Stage) -> Received:
    """What it has after this training. Raises WorkDiverged."""
    manifest = over.setup.manifest
    task = LocalTask(
        client=client,
        adapter=begun.adapter,
        scaling=manifest.scaling(client.rank),
        plan=leg.plan,
        method=replace(manifest.aggregation.options, prune_penalty=0.0),  # nobody waits for a smaller rank
        remainder=begun.remainder,
        decays=leg.decays,
    )
    return replace(begun, adapter=over.setup.work.train(task).adapter)


def _judged(over: Over, client: SimulatedClient, has: Received) -> Judged:
    """On its validation part and then its test part; what comes to no number is wrong."""
    held_out, scaling = np.concatenate([client.validation, client.test]), over.setup.manifest.scaling(client.rank)
    try:
        return over.setup.work.judge(has.adapter, held_out, scaling=scaling, remainder=has.remainder)
    except WorkDiverged:
        return Judged(np.zeros(held_out.size), None)


def _row(key: RunKey, client: SimulatedClient, alone: Judged | None, together: Judged, home: Judged) -> GainRow:
    split = client.validation.size
    by_itself = np.empty(0) if alone is None else alone.outcomes
    answers = (by_itself, together.outcomes, home.outcomes)
    chosen_by = Outcomes(*(each[:split].tolist() for each in answers))
    told = Outcomes(*(each[split:].tolist() for each in answers))
    return GainRow(
        key=key,
        client=client.client_id,
        rank=client.rank,
        num_examples=client.num_examples,
        num_test=int(client.test.size),
        alone=_accuracy(told.alone),
        together=_accuracy(told.together),
        home=_accuracy(told.home),
        together_give_or_take=_give_or_take(told.together, told.alone),
        home_give_or_take=_give_or_take(told.home, told.alone),
        kept=choose(replace(chosen_by, num_classes=home.num_classes)).value,
    )


def _accuracy(outcomes: Sequence[float]) -> float:
    return share(outcomes) if outcomes else math.nan


def _give_or_take(outcomes: Sequence[float], alone: Sequence[float]) -> float:
    return difference(outcomes, alone).give_or_take if alone else math.nan
