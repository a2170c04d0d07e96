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
from raflora.common.recipe.chat import has_local_pass
from raflora.common.recipe.cursor import Cursor, round_blocks
from raflora.common.recipe.epoch_parts import examples_in_round, plan_for_site
from raflora.common.secure_aggregation.training_roster import steps_in
from raflora.common.tasks import Target, task_spec
from raflora.coordinator.settings_rules import counts_facts
from raflora.simulation.clients.distribution import AdapterDistributor, ReceivedAdapter
from raflora.simulation.clients.local_work import ExampleScores, LocalTask, StatisticsTask, StatisticsWork
from raflora.simulation.data.partition import Indices
from raflora.simulation.data.population import SimulatedClient
from raflora.simulation.engine.driver import Checkpoint, Setup
from raflora.simulation.engine.local_pass import SimulatedSite
from raflora.simulation.results import GainRow, RunKey
from raflora.worker.agent.personalization.class_prior import with_class_prior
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
    unmeasured_classes,
    with_better_personalization,
)
from raflora.worker.trainer_protocol import Diverged


@dataclass(frozen=True)
class FinishedFederation:
    """A finished federation."""

    setup: Setup
    checkpoint: Checkpoint
    train_labels: Sequence[int] = ()  # of all clients' examples; without them no class prior is tried


def gains_of(
    key: RunKey, over: FinishedFederation, told: Callable[[int], None] = lambda _: None
) -> tuple[GainRow, ...]:
    """Return one row per client; `told` gets the number done. Raises NotFinite if the adapter cannot be encoded."""
    setup = over.setup
    # Sort by rank, so that the model changes rank as rarely as possible.
    clients = sorted(setup.population, key=lambda client: (client.rank, client.client_id))
    last = AdapterDistributor(setup.manifest, over.checkpoint.result)
    rows = []
    setup.work.put_base({})
    if setup.has_builtin_training and has_local_pass(setup.manifest.model.task, setup.manifest.recipe):
        for client in clients:
            rows.append(gain_of_local_pass(key, over, client, last.for_rank(client.rank)))
            told(len(rows))
        return tuple(sorted(rows, key=lambda row: row.client))
    first = AdapterDistributor(setup.manifest, setup.manifest.first_adapter())
    comparisons = [_Comparison(over, client) for client in clients]
    for done, comparison in enumerate(comparisons, start=1):
        comparison.train_baseline(first.for_rank(comparison.client.rank))
        told(done)
    setup.work.put_base(over.checkpoint.base)
    for comparison in comparisons:
        rows.append(comparison.row(key, last.for_rank(comparison.client.rank)))
        told(len(rows))
    return tuple(sorted(rows, key=lambda row: row.client))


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


class _Comparison:
    """One client's candidates. The baseline needs the original base model, and the others the federation's."""

    def __init__(self, finished: FinishedFederation, client: SimulatedClient) -> None:
        self.client = client
        self._manifest = finished.setup.manifest
        self._work = finished.setup.work
        self._labels = finished.train_labels
        self._freezes_head = finished.checkpoint.state.freezes_head
        self._rounds = rounds_of(finished, client)
        self._baseline: ExampleScores | None = None  # None if there is no attempt, because training diverged

    def train_baseline(self, initial: ReceivedAdapter) -> None:
        """Keep the scores of the local-only attempt that is best on the validation split (see baseline.py)."""
        repeated = None
        with suppress(Diverged):
            repeated = self._train_local_only(initial) if self._rounds else initial
        own = self._with_own_head(initial)
        # Later attempts win ties, which a small or empty validation split makes common.
        attempts = [each for each in (repeated, own) if each is not None]
        if attempts and self._rounds:
            stage = extra_stage(self._rounds, self.client.num_examples, has_own_head=own is not None)
            with suppress(Diverged):
                attempts.append(self._trained(attempts[-1], stage))
        split = self.client.validation.size
        scores = [self._scores(each) for each in reversed(attempts)]
        self._baseline = max(scores, key=lambda each: float(each.outcomes[:split].sum()), default=None)

    def row(self, key: RunKey, received: ReceivedAdapter) -> GainRow:
        """Personalize the received adapter, choose on the validation split, and report on the test split."""
        shifted = self._with_class_prior(received)
        start = (shifted or received) if self._freezes_head else received
        alone = [] if self._baseline is None else self._baseline.outcomes.tolist()
        together = self._scores(received).outcomes.tolist()
        personalized = self._scores(self._personalize(start))
        fine_tuned = personalized.outcomes.tolist()
        class_prior = [] if shifted is None else self._scores(shifted).outcomes.tolist()
        split = self.client.validation.size
        on_validation = Outcomes(alone[:split], together[:split], fine_tuned[:split], personalized.num_classes)
        on_validation = with_better_personalization(on_validation, class_prior[:split])
        if unmeasured_classes(self._class_counts(self.client.train), self._class_counts(self.client.validation)):
            on_validation = replace(on_validation, kept=Kept.TOGETHER)
        home = class_prior if on_validation.personalization is Personalization.CLASS_PRIOR else fine_tuned
        on_test = Outcomes(alone[split:], together[split:], home[split:])
        return replace(
            _gain_row(key, self.client, on_test, choose(on_validation)),
            personalization=on_validation.personalization.value,
            fine_tuned=_accuracy(fine_tuned[split:]),
            class_prior=_accuracy(class_prior[split:]),
        )

    def _train_local_only(self, initial: ReceivedAdapter) -> ReceivedAdapter:
        """Train the local-only adapter for the same number of steps, decaying the learning rate. Raises Diverged."""
        last = local_only(fine_tuning_stage(self._rounds))
        steps = last.plan.local_steps + sum(plan.local_steps for plan in self._rounds)
        return self._trained(initial, replace(last, plan=replace(last.plan, local_steps=steps)))

    def _with_own_head(self, initial: ReceivedAdapter) -> ReceivedAdapter | None:
        """Return the untrained adapter with a head computed from the client's records, or None if there is none."""
        model = self._manifest.model
        layer = own_head_layer(self._manifest.spec, len(model.labels), model.task)
        if layer is None or not isinstance(self._work, StatisticsWork):
            return None
        statistics = self._work.collect(StatisticsTask(self.client, initial.adapter, layer, min_records=1))
        adapter = with_own_head(initial.adapter, layer, statistics)
        return None if adapter is None else replace(initial, adapter=adapter)

    def _with_class_prior(self, received: ReceivedAdapter) -> ReceivedAdapter | None:
        """Return the received adapter with the client's class prior, or None if the model or the task allows none."""
        manifest = self._manifest
        if not (counts := self._class_counts(self.client.train)):
            return None
        shifted = with_class_prior(received.adapter, manifest.spec, counts, has_closed_form_head=self._freezes_head)
        return None if shifted is None else replace(received, adapter=shifted)

    def _class_counts(self, examples: Indices) -> list[int]:
        """Count these examples by class, unless the task has no single classes."""
        model = self._manifest.model
        if task_spec(model.task).target is not Target.CLASS or not len(self._labels):
            return []
        labels = np.array([self._labels[index] for index in examples], np.int64)
        return [*map(int, np.bincount(labels, minlength=len(model.labels)))]

    def _personalize(self, received: ReceivedAdapter) -> ReceivedAdapter:
        """Fine-tune on the client's records and return the result, or the received adapter if training diverges."""
        try:
            return self._trained(received, fine_tuning_stage(self._rounds)) if self._rounds else received
        except Diverged:
            return received

    def _trained(self, start: ReceivedAdapter, stage: Stage) -> ReceivedAdapter:
        """Train the adapter for one stage and return the result. Raises Diverged."""
        task = LocalTask(
            client=self.client,
            adapter=start.adapter,
            scaling=self._manifest.scaling(self.client.rank),
            plan=stage.plan,
            method=replace(self._manifest.aggregation.options, prune_penalty=0.0),  # useless after the last round
            remainder=start.remainder,
            decays=stage.decays,
        )
        return replace(start, adapter=self._work.train(task).adapter)

    def _scores(self, received: ReceivedAdapter) -> ExampleScores:
        """Score the client's validation split, then its test split. If evaluation diverges, every example scores 0."""
        held_out = np.concatenate([self.client.validation, self.client.test])
        scaling = self._manifest.scaling(self.client.rank)
        try:
            return self._work.judge(received.adapter, held_out, scaling=scaling, remainder=received.remainder)
        except Diverged:
            return ExampleScores(np.zeros(held_out.size), None)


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
