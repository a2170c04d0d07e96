"""What a site trains after the federation, at which rank, and which adapter it keeps. Pure.

The agent, the simulation and the benchmarks execute this plan. docs/decisions/0050 has the reasons.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import ceil, inf
from typing import Self

import numpy as np

from raflora.common.lora.adapter import Adapter, AdapterSpec, Array, Factors, effective, initial_adapter, slice_adapter
from raflora.common.lora.core_matrix import directions_of, name_of_core, strengths_of, with_remainder
from raflora.common.lora.remainder import Remainder
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.reports.knowledge import Knowledge
from raflora.common.system.threads import single_threaded_blas
from raflora.common.telemetry.metric_names import WHOLE_ANSWERS
from raflora.worker.agent.personalization.initialization import strongest_first, with_frozen_directions
from raflora.worker.agent.personalization.recipe import Stage, single_run
from raflora.worker.agent.personalization.selection import Adapter as Kept
from raflora.worker.agent.personalization.selection import difference, mean_difference

# Of the way from the global adapter to the end of the pass. The last quarter hardly helps the site's own records, and
# the further it goes, the more the adapter forgets of the other sites' records.
FRACTIONS = (0.0, 0.5, 0.75)
USUAL_FRACTION = 0.5
_LEARNED = 0.1  # with this share of missed facts, a pass gains less than it destroys of the other sites' facts
_UNLEARNED = 0.3  # from this share on, it takes the rounds' whole learning rate
_MIN_STEPS = 128  # a small site has had little weight in the global adapter, and needs more than one short pass
_MAX_PASSES = 2
_LONG_BASELINE = 400  # steps; beyond these, its rate grows with them, because Muon's step shrinks with their root
_MAX_RATE_FACTOR = 3.0  # between the best factors of a site at the global rank and of one at an eighth of it


@dataclass(frozen=True)
class SiteAdapter:
    """An adapter as a site holds it: the trainable slice, and any number of frozen directions."""

    adapter: Adapter
    remainder: Remainder

    @classmethod
    def divided(cls, whole: Adapter, rank: int, *, scaling: float) -> Self:
        """Divide an effective adapter for a site that trains `rank` directions, and multiplies them by `scaling`."""
        rest = {name: Factors(each.lora_A[rank:], each.lora_B[:, rank:]) for name, each in whole.modules.items()}
        return cls(slice_adapter(whole, rank, scaling=scaling), rest if rank < whole.rank else {})

    @property
    def rank(self) -> int:
        """The number of all directions."""
        return self.adapter.rank + next((factors.rank for factors in self.remainder.values()), 0)

    @property
    def core_rank(self) -> int:
        """The rank of the core matrices that train the frozen directions, or 0 if there are none."""
        return self.rank if self.remainder else 0


@dataclass(frozen=True)
class LocalPlan:
    """The two runs of a site, in their order."""

    own: Stage  # starts from the best global adapter
    alone: Stage  # starts from `untrained`


@dataclass(frozen=True)
class Choice:
    """The result of the selection."""

    kept: Kept
    fraction: float = USUAL_FRACTION  # that of the personalized adapter, even if another one is kept


@dataclass(frozen=True)
class Evidence:
    """What is known of one candidate: each held-out record's loss and score, and its facts."""

    losses: Sequence[float] = ()
    right: Sequence[float] = ()
    knowledge: Knowledge = field(default_factory=Knowledge)

    def beats(self, other: Evidence) -> bool:
        """Compare by right answers, then by known facts, and by the loss only where these cannot tell."""
        if self.right and abs((lead := difference(self.right, than=other.right)).mean) > lead.standard_error:
            return lead.mean > 0
        if self.knowledge.leads(other.knowledge) or other.knowledge.leads(self.knowledge):
            return self.knowledge.leads(other.knowledge)
        return (
            bool(self.losses) and (lead := mean_difference(other.losses, than=self.losses)).mean > 0 and lead.is_clear
        )


def plan_for(rounds: Sequence[TrainingPlan], num_examples: int, max_pass_steps: float = inf) -> LocalPlan:
    """Return the plan after these rounds, which have their numbers of steps and no skew factor."""
    rate = max(plan.learning_rate for plan in rounds)
    task = replace(rounds[-1], seed=0, part_number=0)
    steps = max(1, int(min(local_steps(num_examples, task.batch_size), max_pass_steps)))
    repeated = max(0, steps - ceil(num_examples / task.batch_size))  # without these, the baseline would lag further
    alone = max(steps, repeated + sum(plan.local_steps for plan in rounds))
    factor = min(_MAX_RATE_FACTOR, max(1.0, alone / _LONG_BASELINE)) if task.uses_adapter_muon else 1.0
    return LocalPlan(own=single_run(task, rate, steps), alone=single_run(task, factor * rate, alone))


def missed_share(knowledge: Knowledge, metrics: Mapping[str, float]) -> float:
    """Return the share of a site's facts that an adapter misses or, without facts, of its training answers."""
    return knowledge.missed if knowledge.num_facts else 1 - metrics[WHOLE_ANSWERS]


def for_what_is_left(stage: Stage, missed: float) -> Stage | None:
    """Return the pass of a site of whose records the global adapter misses this share, or None if it needs none.

    Muon's steps are as long on records that are already fitted, and then only disturb what the adapter knows.
    """
    share_of_rate = round(min(1.0, (missed - _LEARNED) / (_UNLEARNED - _LEARNED)), 1)
    if share_of_rate <= 0:
        return None
    return replace(stage, plan=replace(stage.plan, learning_rate=share_of_rate * stage.plan.learning_rate))


def local_steps(num_examples: int, batch_size: int) -> int:
    """Return the steps of the local pass, in which a small site repeats its records."""
    one_pass = ceil(num_examples / batch_size)
    return max(one_pass, min(_MIN_STEPS, _MAX_PASSES * one_pass))


def untrained(spec: AdapterSpec, *, rank: int, global_rank: int) -> SiteAdapter:
    """Return the start of the local-only baseline, which gets as many directions as the site had in the federation."""
    return SiteAdapter.divided(initial_adapter(spec, global_rank, 0), rank, scaling=1.0)


def interpolated(start: SiteAdapter, update: Adapter, fraction: float) -> SiteAdapter:
    """Return the adapter whose trained values have moved this fraction of the way from `start` to `update`.

    A core matrix mixes all of the start's directions, so all of them stay beside the slice, and nothing is truncated.
    """
    if not fraction:
        return start

    def moved(first: Array, last: Array) -> Array:
        return first + np.float32(fraction) * (last - first)

    modules = {}
    frozen = {}
    for name, first in start.adapter.modules.items():
        last = update.modules[name]
        modules[name] = Factors(moved(first.lora_A, last.lora_A), moved(first.lora_B, last.lora_B))
        if start.remainder:
            core = np.float32(fraction) * update.tensors[name_of_core(name)]
            frozen[name] = _with_core(name, first, start.remainder[name], core)
    tensors = {name: moved(first, update.tensors[name]) for name, first in start.adapter.tensors.items()}
    return SiteAdapter(Adapter(modules, tensors), frozen)


def choose(candidates: Mapping[float, Evidence]) -> Choice:
    """Choose among the adapters at FRACTIONS, or only the global one if the pass has diverged or was not needed.

    The validation records are few, and do not show what an adapter forgets. So a site leaves the usual fraction only
    for one that is clearly better, and the local-only adapter is no candidate.
    """
    best = USUAL_FRACTION if USUAL_FRACTION in candidates else 0.0
    for fraction, evidence in candidates.items():
        best = fraction if evidence.beats(candidates[best]) else best
    return Choice(Kept.HOME if best else Kept.TOGETHER, best or USUAL_FRACTION)


def next_lower(too_high: int, *, own: int) -> int:
    """Return the rank to try after one that did not fit. `own` has fit in the rounds."""
    return max(own, too_high // 2)


def with_slice_of(rank: int, held: SiteAdapter, *, scaling: float) -> SiteAdapter:
    """Return the same function with so many trainable directions."""
    if rank == held.adapter.rank:
        return held
    return SiteAdapter.divided(_whole(held, scaling), rank, scaling=scaling)


def truncated(held: SiteAdapter, global_rank: int, *, scaling: float) -> SiteAdapter:
    """Return the best approximation of the global rank. A slice that was trained beside a core adds its own rank."""
    if held.rank <= global_rank:
        return held
    strongest = slice_adapter(strongest_first(_whole(held, scaling)), global_rank, scaling=1.0)
    return SiteAdapter.divided(strongest, held.adapter.rank, scaling=scaling)


def _with_core(name: str, own: Factors, rest: Factors, core: Array) -> Factors:
    """Return the remainder plus U K V, as the trainer computes them (trainer/model/core_with_slice.py)."""
    whole = with_remainder(own, rest)
    bases = directions_of(name, whole)
    strengths = strengths_of(whole)
    strengths[: own.rank] = 0.0
    with single_threaded_blas():  # the result can depend on the number of threads
        return Factors(bases.lora_A, bases.lora_B @ (np.diag(strengths) + core))


def _whole(held: SiteAdapter, scaling: float) -> Adapter:
    return with_frozen_directions(effective(held.adapter, scaling=scaling), held.remainder, scaling=1.0)
