"""A simulated client's execution of the worker's plan for a language model (personalization/local_pass/plan.py)."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from math import ceil

from raflora.common.lora.adapter import Adapter
from raflora.common.reports.knowledge import Knowledge
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.simulation.clients.local_work import EvaluationSet, ExampleScores, LocalTask, LocalWork
from raflora.simulation.data.partition import Indices
from raflora.simulation.data.population import SimulatedClient
from raflora.worker.agent.personalization.local_pass.plan import (
    FRACTIONS,
    Choice,
    Evidence,
    SiteAdapter,
    choose,
    for_what_is_left,
    interpolated,
    missed_share,
    truncated,
    untrained,
)
from raflora.worker.agent.personalization.recipe import Stage
from raflora.worker.agent.personalization.runner import MAX_SCORED_RECORDS
from raflora.worker.agent.personalization.selection import Adapter as Kept
from raflora.worker.trainer_protocol import Diverged


@dataclass(frozen=True)
class SimulatedSite:
    """A client with the model that trains for it. Its rank is the highest that fits, also in the local pass."""

    work: LocalWork
    client: SimulatedClient
    scaling: float = 1.0
    uses_flashcards: bool = False

    def personalize(
        self, received: SiteAdapter, own: Stage, alone: Stage | None
    ) -> tuple[Choice, Mapping[Kept, SiteAdapter]]:
        """Return the choice and the candidates. These lack an adapter that is not needed or has diverged."""
        found = {Kept.TOGETHER: received}
        try:
            evidence = {0.0: self._evidence(received)}
            choice = Choice(Kept.TOGETHER)
            if (needed := self.for_what_is_left(received, own)) is not None:
                update = self.train(received, needed)
                evidence |= {each: self._evidence(self.candidate(received, update, each)) for each in FRACTIONS if each}
                choice = choose(evidence)
                found[Kept.HOME] = self.candidate(received, update, choice.fraction)
        except Diverged:
            return Choice(Kept.TOGETHER), found
        if alone is not None:
            with suppress(Diverged):
                found[Kept.ALONE] = self.train_alone(alone, received.rank)
        return choice, found

    def for_what_is_left(self, received: SiteAdapter, stage: Stage) -> Stage | None:
        """Return the pass that the client still needs, if any. Raises Diverged."""
        train = self.client.train
        sample = EvaluationSet("validation", train[:: ceil(len(train) / MAX_SCORED_RECORDS)])
        found = self.work.evaluate(received.adapter, sample, scaling=self.scaling, remainder=received.remainder)
        return for_what_is_left(stage, missed_share(self.knowledge(received), found.metrics))

    def train_alone(self, stage: Stage, global_rank: int) -> SiteAdapter:
        """Train from the base model. Raises Diverged."""
        start = untrained(self.work.spec, rank=self.client.rank, global_rank=global_rank)
        return self.candidate(start, self.train(start, stage), 1.0)

    def candidate(self, start: SiteAdapter, update: Adapter, fraction: float) -> SiteAdapter:
        """Return the model that has this fraction of a run's change, at the global rank."""
        return truncated(interpolated(start, update, fraction), start.rank, scaling=self.scaling)

    def scores(self, candidate: SiteAdapter, examples: Indices) -> ExampleScores:
        """Score each of these examples. Raises Diverged."""
        return self.work.judge(candidate.adapter, examples, scaling=self.scaling, remainder=candidate.remainder)

    def knowledge(self, candidate: SiteAdapter) -> Knowledge:
        """Count the client's facts that a candidate knows. Raises Diverged."""
        facts = EvaluationSet("facts", self.client.train)
        return self.work.evaluate(
            candidate.adapter, facts, scaling=self.scaling, remainder=candidate.remainder
        ).knowledge

    def _evidence(self, candidate: SiteAdapter) -> Evidence:
        found = self.scores(candidate, self.client.validation)
        return Evidence(found.losses, found.outcomes.tolist(), self.knowledge(candidate))

    def train(self, start: SiteAdapter, stage: Stage) -> Adapter:
        """Run a stage, and return its update. Raises Diverged."""
        return self.work.train(self.task_for(start, stage)).adapter

    def task_for(self, start: SiteAdapter, stage: Stage) -> LocalTask:
        """Return the task that runs a stage."""
        return LocalTask(
            client=self.client,
            adapter=start.adapter,
            scaling=self.scaling,
            plan=stage.plan,
            method=MethodOptions("raflora"),
            remainder=start.remainder,
            extra_core_rank=start.core_rank,
            decays=stage.decays,
            uses_flashcards=self.uses_flashcards,
        )
