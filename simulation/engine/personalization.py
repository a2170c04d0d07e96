"""Per-client comparison of the local-only, global and personalized adapters after a federation has finished.

The training recipe and the model selection are the worker's, so a real site decides as its simulation does. Nothing
here affects the federation.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import numpy as np

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.cursor import Cursor, round_blocks
from raflora.common.recipe.epoch_parts import examples_in_round, plan_for_site
from raflora.common.recipe.rules import has_local_pass
from raflora.common.secure_aggregation.training_roster import steps_in
from raflora.common.tasks import Target, task_spec
from raflora.coordinator.settings_rules import counts_facts
from raflora.simulation.clients.distribution import AdapterDistributor, ReceivedAdapter
from raflora.simulation.clients.local_work import ExampleScores, LocalTask, StatisticsTask, StatisticsWork
from raflora.simulation.data.population import SimulatedClient
from raflora.simulation.engine.driver import Checkpoint, Setup
from raflora.simulation.engine.local_pass import SimulatedSite
from raflora.simulation.results import GainRow, RunKey
from raflora.worker.agent.personalization.class_prior import with_class_prior
from raflora.worker.agent.personalization.initialization import from_both
from raflora.worker.agent.personalization.local_only.baseline import extra_stage, own_head_layer, with_own_head
from raflora.worker.agent.personalization.local_pass.plan import Choice, SiteAdapter, plan_for
from raflora.worker.agent.personalization.recipe import Stage, fine_tuning_stage, local_only, without_skew
from raflora.worker.agent.personalization.selection import Adapter as Kept
from raflora.worker.agent.personalization.selection import (
    Outcomes,
    Personalization,
    choose,
    difference,
    share,
    with_better_personalization,
)
from raflora.worker.trainer_protocol import Diverged


@dataclass(frozen=True)
class FinishedFederation:
    """A finished federation."""

    setup: Setup
    checkpoint: Checkpoint
    train_labels: Sequence[int] = ()  # of all clients' examples; without them no class prior is tried


@dataclass(frozen=True)
class _CandidateScores:
    """Each candidate's scores on a client's validation split, followed by those on its test split."""

    alone: ExampleScores | None  # None if its training diverged
    together: ExampleScores
    fine_tuned: ExampleScores
    class_prior: ExampleScores | None  # None if the model or the task allows none


def gains_of(
    key: RunKey, over: FinishedFederation, told: Callable[[int], None] = lambda _: None
) -> tuple[GainRow, ...]:
    """Return one row per client; `told` gets the number done. Raises NotFinite if the adapter cannot be encoded."""
    setup = over.setup
    checkpoint = over.checkpoint
    # Sort by rank, so that the model changes rank as rarely as possible.
    clients = sorted(setup.population, key=lambda client: (client.rank, client.client_id))
    last = AdapterDistributor(setup.manifest, checkpoint.adapter)
    rows = []
    setup.work.put_base({})
    if setup.has_builtin_training and has_local_pass(setup.manifest.model.task, setup.manifest.recipe):
        for client in clients:
            rows.append(gain_of_local_pass(key, over, client, last.for_rank(client.rank)))
            told(len(rows))
        return tuple(sorted(rows, key=lambda row: row.client))
    first = AdapterDistributor(setup.manifest, setup.manifest.first_adapter())
    baselines = []
    for done, client in enumerate(clients, start=1):
        alone = _train_local_only(over, client, first.for_rank(client.rank))
        baselines.append((alone, _best_baseline(over, client, first.for_rank(client.rank), alone)))
        told(done)
    setup.work.put_base(checkpoint.base)
    for client, (alone, judged) in zip(clients, baselines, strict=True):
        received = last.for_rank(client.rank)
        shifted = _with_class_prior(over, client, received)
        # A closed-form head cannot be combined with the baseline's (worker/agent/personalization/training.py).
        start, other = (shifted or received, None) if checkpoint.state.freezes_head else (received, alone)
        scores = _CandidateScores(
            alone=judged,
            together=_score_examples(over, client, received),
            fine_tuned=_score_examples(over, client, _personalize(over, client, start, other)),
            class_prior=None if shifted is None else _score_examples(over, client, shifted),
        )
        rows.append(_row(key, client, scores))
        told(len(rows))
    return tuple(sorted(rows, key=lambda row: row.client))


def _train_local_only(
    finished: FinishedFederation, client: SimulatedClient, initial: ReceivedAdapter
) -> ReceivedAdapter | None:
    """Train the local-only adapter for the same number of steps, decaying the learning rate; None if it diverges."""
    rounds = rounds_of(finished, client)
    if not rounds:
        return initial
    last = local_only(fine_tuning_stage(rounds))
    steps = last.plan.local_steps + sum(plan.local_steps for plan in rounds)
    try:
        return _trained(finished, client, initial, replace(last, plan=replace(last.plan, local_steps=steps)))
    except Diverged:
        return None


def _best_baseline(
    finished: FinishedFederation, client: SimulatedClient, initial: ReceivedAdapter, alone: ReceivedAdapter | None
) -> ExampleScores | None:
    """Return the scores of the local-only attempt that is best on the validation split (see baseline.py).

    Return None if there is no attempt, because training diverged.
    """
    rounds = rounds_of(finished, client)
    own = _with_own_head(finished, client, initial)
    # Later attempts win ties, which a small or empty validation split makes common.
    attempts = [each for each in (alone, own) if each is not None]
    if attempts and rounds:
        stage = extra_stage(rounds, client.num_examples, has_own_head=own is not None)
        with suppress(Diverged):
            attempts.append(_trained(finished, client, attempts[-1], stage))
    scores = [_score_examples(finished, client, each) for each in reversed(attempts)]
    return max(scores, key=lambda each: float(each.outcomes[: client.validation.size].sum()), default=None)


def _with_own_head(
    finished: FinishedFederation, client: SimulatedClient, initial: ReceivedAdapter
) -> ReceivedAdapter | None:
    """Return the untrained adapter with a head computed from the client's records, or None if there is none."""
    manifest = finished.setup.manifest
    work = finished.setup.work
    layer = own_head_layer(manifest.spec, len(manifest.model.labels), manifest.model.task)
    if layer is None or not isinstance(work, StatisticsWork):
        return None
    statistics = work.collect(StatisticsTask(client, initial.adapter, layer, min_records=1))
    adapter = with_own_head(initial.adapter, layer, statistics)
    return None if adapter is None else replace(initial, adapter=adapter)


def _with_class_prior(
    finished: FinishedFederation, client: SimulatedClient, received: ReceivedAdapter
) -> ReceivedAdapter | None:
    """Return the received adapter with the client's class prior, or None if the model or the task allows none."""
    manifest = finished.setup.manifest
    if task_spec(manifest.model.task).target is not Target.CLASS or not len(finished.train_labels):
        return None
    labels = np.array([finished.train_labels[index] for index in client.train], np.int64)
    counts = np.bincount(labels, minlength=len(manifest.model.labels))
    is_closed_form = finished.checkpoint.state.freezes_head
    shifted = with_class_prior(received.adapter, manifest.spec, counts.tolist(), has_closed_form_head=is_closed_form)
    return None if shifted is None else replace(received, adapter=shifted)


def _personalize(
    finished: FinishedFederation, client: SimulatedClient, received: ReceivedAdapter, alone: ReceivedAdapter | None
) -> ReceivedAdapter:
    """Fine-tune on the client's own records and return the result, or the received adapter if training diverges."""
    rounds = rounds_of(finished, client)
    start = received if alone is None else replace(received, adapter=from_both(alone.adapter, received.adapter))
    try:
        return _trained(finished, client, start, fine_tuning_stage(rounds)) if rounds else received
    except Diverged:
        return received


def rounds_of(finished: FinishedFederation, client: SimulatedClient) -> list[TrainingPlan]:
    """Return the plans of the rounds that the client contributed to, as a worker's history holds them."""
    state = finished.checkpoint.state
    name = client.client_id
    position = 0.0
    plans = []
    for record in state.kept_history:
        if not any(each.client_id == name for each in record.contributions):
            continue
        num_rounds = state.known_rules.num_rounds
        plan = finished.setup.manifest.plan(record.number, name, num_rounds=num_rounds, training=record.training)
        plan = plan_for_site(without_skew(plan), client.num_examples)
        steps = steps_in(plan, examples_in_round(plan, client.num_examples))
        if state.clients[name].profile.min_round_examples:
            blocks = round_blocks(Cursor(position), plan, client.num_examples)
            steps = blocks.stops[-1]
            position = blocks.end
        plans.append(replace(plan, local_steps=steps, local_epochs=0.0, freezes_head=state.freezes_head))
    return plans


def gain_of_local_pass(
    key: RunKey, finished: FinishedFederation, client: SimulatedClient, got: ReceivedAdapter
) -> GainRow:
    """Execute local_pass/plan.py for one client, and return its row."""
    manifest = finished.setup.manifest
    site = SimulatedSite(finished.setup.work, client, manifest.scaling(client.rank), counts_facts(manifest))
    received = SiteAdapter(got.adapter, got.remainder)
    choice = Choice(Kept.TOGETHER)
    found: Mapping[Kept, SiteAdapter] = {Kept.TOGETHER: received}
    if rounds := rounds_of(finished, client):
        plan = plan_for(rounds, client.num_examples)
        choice, found = site.personalize(received, plan.own, plan.alone)
    scores = {kept: site.scores(each, client.test).outcomes.tolist() for kept, each in found.items()}
    together = scores[Kept.TOGETHER]
    return _gain_row(
        key, client, Outcomes(scores.get(Kept.ALONE, ()), together, scores.get(Kept.HOME, together)), choice.kept
    )


def _trained(
    finished: FinishedFederation, client: SimulatedClient, start: ReceivedAdapter, stage: Stage
) -> ReceivedAdapter:
    """Train the adapter for one stage and return the result. Raises Diverged."""
    manifest = finished.setup.manifest
    task = LocalTask(
        client=client,
        adapter=start.adapter,
        scaling=manifest.scaling(client.rank),
        plan=stage.plan,
        method=replace(manifest.aggregation.options, prune_penalty=0.0),  # pruning is useless after the last round
        remainder=start.remainder,
        decays=stage.decays,
    )
    return replace(start, adapter=finished.setup.work.train(task).adapter)


def _score_examples(finished: FinishedFederation, client: SimulatedClient, received: ReceivedAdapter) -> ExampleScores:
    """Score the client's validation split, then its test split. If evaluation diverges, every example scores 0."""
    held_out = np.concatenate([client.validation, client.test])
    scaling = finished.setup.manifest.scaling(client.rank)
    try:
        return finished.setup.work.judge(received.adapter, held_out, scaling=scaling, remainder=received.remainder)
    except Diverged:
        return ExampleScores(np.zeros(held_out.size), None)


def _row(key: RunKey, client: SimulatedClient, scores: _CandidateScores) -> GainRow:
    split = client.validation.size
    alone, together, fine_tuned, class_prior = (
        [] if each is None else each.outcomes.tolist()
        for each in (scores.alone, scores.together, scores.fine_tuned, scores.class_prior)
    )
    on_validation = Outcomes(alone[:split], together[:split], fine_tuned[:split], scores.fine_tuned.num_classes)
    on_validation = with_better_personalization(on_validation, class_prior[:split])
    home = class_prior if on_validation.personalization is Personalization.CLASS_PRIOR else fine_tuned
    on_test = Outcomes(alone[split:], together[split:], home[split:])
    return replace(
        _gain_row(key, client, on_test, choose(on_validation)),
        personalization=on_validation.personalization.value,
        fine_tuned=_accuracy(fine_tuned[split:]),
        class_prior=_accuracy(class_prior[split:]),
    )


def _gain_row(key: RunKey, client: SimulatedClient, on_test: Outcomes, kept: Kept) -> GainRow:
    return GainRow(
        key=key,
        client=client.client_id,
        rank=client.rank,
        num_examples=client.num_examples,
        num_test=int(client.test.size),
        alone=_accuracy(on_test.alone),
        together=_accuracy(on_test.together),
        home=_accuracy(on_test.home),
        together_give_or_take=_confidence_margin(on_test.together, on_test.alone),
        home_give_or_take=_confidence_margin(on_test.home, on_test.alone),
        kept=kept.value,
        fine_tuned=_accuracy(on_test.home),
    )


def _accuracy(outcomes: Sequence[float]) -> float:
    return share(outcomes) if outcomes else math.nan


def _confidence_margin(outcomes: Sequence[float], alone: Sequence[float]) -> float:
    return difference(outcomes, alone).give_or_take if alone else math.nan
