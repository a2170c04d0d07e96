"""A federation with planned rounds, without a model."""

from collections import defaultdict
from dataclasses import replace

from coordinators import SPEC
from rounds import ADA, BOB, CEM, At, after, claims, evaluates, fails, publishes, uploads
from timed_sites import Speed, timing_of

from raflora.common.recipe.cursor import Cursor, round_blocks
from raflora.common.telemetry.metric_names import LOSS
from raflora.coordinator.adjustments import change_request
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.requests import Initialize, Join
from raflora.coordinator.federation.rounds import Evaluation, Kind, Update
from raflora.coordinator.federation.state import Profile
from raflora.coordinator.federation.transitions.deadlines import time_limit_of
from raflora.coordinator.federation.workload import continued_round
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.settings_rules import rules_of

SITES = {ADA: (20_000, 1.0), BOB: (5_000, 30.0), CEM: (2_000, 30.0)}  # records, and records per second


def settings_with(local_steps=0, optimizer="adamw", momentum=0.0, decay="linear", global_rank=2, **rounds):
    rounds = {"passes": 3, "min_clients": 3, "round_deadline_seconds": 1e7, **rounds}
    training = {"learning_rate": 1e-3, "batch_size": 8, "local_steps": local_steps, "optimizer": optimizer}
    training |= {"decay": decay, "epoch_parts": 3 if decay == "cooldown" else 1}
    model = {"base_model": "tiny", "task": "causal-lm"}
    adapter = {"target_modules": ["q_proj"], "global_rank": global_rank}
    adapter |= {"core": True, "download": "whole"} if momentum else {}
    return CoordinatorConfig(
        name="passes",
        model=model,
        adapter=adapter,
        rounds=rounds,
        training=training,
        aggregation={"momentum": momentum},
        recovery={"max_rollbacks": 3},
    )


class Run:
    """A federation on a simulated clock, whose sites only count their steps."""

    def __init__(self, sites=SITES, overhead=100.0, **rounds):
        self.config = settings_with(**rounds)
        self.manifest = Manifest.of(self.config, SPEC, "")
        self.state = after(Initialize(rules_of(self.manifest), "manifest", "adapter-0"))
        self.overhead = overhead
        self.now = 0.0
        self.loss_after = None  # the validation loss as a function of the passes so far
        self.metrics_after = lambda _: {}  # likewise, any other metrics
        self.knowledge_after = None  # likewise, each site's fact counts
        self.sums_after = lambda _: {}  # likewise, each site's other sums
        self.missed_evaluation = None  # the round that the last site fails to evaluate
        self.sites = {}
        self.positions = defaultdict(float)  # by site and round
        for name, site in sites.items():
            self.join(name, *site)

    def ask(self, *acts):
        self.state = after(*(At(self.now, act) for act in acts), start=self.state)

    def join(self, name, records, speed, fewest=1, rank=2):
        self.sites[name] = records, Speed(speed)
        self.ask(Join(name, name, Profile(rank, records, min_round_examples=fewest)))

    def set(self, key, value):
        self.ask(change_request(self.config, self.state, {key: str(value)}))

    def until(self, number=10_000):
        while (opened := self.state.open) and (opened.kind is Kind.EVALUATE or opened.number <= number):
            names = [each.client_id for each in opened.assignments]
            self.ask(*map(claims, names))
            if opened.kind is Kind.EVALUATE:
                self._evaluate(names, is_missed=opened.number == self.missed_evaluation)
                continue
            updates = [self._update(name) for name in names]
            self.now += self.overhead + max(update.training_seconds for update in updates)
            self.ask(*(uploads(update.digest, update=update) for update in updates), publishes())
        return self

    def passes(self, name):
        return self.positions[name, self.state.adapter_round]

    def _evaluate(self, names, *, is_missed):
        given = {}
        if self.loss_after:
            passes = self.passes(ADA)
            given = {"evaluation": Evaluation(10, {LOSS: self.loss_after(passes), **self.metrics_after(passes)})}
        if self.knowledge_after:
            evaluation = given.get("evaluation", Evaluation(0))
            given = {"evaluation": replace(evaluation, sums=self.knowledge_after(self.passes(ADA)).sums)}
        if sums := self.sums_after(self.passes(ADA)):
            given = {"evaluation": replace(given.get("evaluation", Evaluation(0)), sums=sums)}
        *others, last = names
        self.ask(*(evaluates(name, **given) for name in others))
        self.ask(*([fails(last), claims(last), fails(last)] if is_missed else [evaluates(last, **given)]))

    def _update(self, name):
        opened = self.state.open
        records, speed = self.sites[name]
        plan = self.manifest.plan(opened.number, name, num_rounds=opened.num_rounds, training=opened.training)
        blocks = round_blocks(Cursor(self.positions[name, continued_round(self.state, opened, name)]), plan, records)
        limit = max(0.0, time_limit_of(self.state, opened, self.now))
        timing = timing_of(speed, plan, records, transfer_bytes=(0, 0), time_limit=limit, block_ends=blocks.stops)
        self.positions[name, opened.number] = blocks.position_after(timing.partial.steps if timing.partial else 0)
        return Update(name, 100, records, training_seconds=timing.training_seconds, partial=timing.partial)
