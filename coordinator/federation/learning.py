"""Whether a run still has something to learn after two thirds of its passes: facts, or right held-out answers. Pure.

The learning rate is still high at that point. Its later decay improves every figure even if further passes would not.
common/recipe/chat.py has the thresholds, and docs/decisions/0045 and 0061 the reasons.
"""

from dataclasses import dataclass, replace
from itertools import accumulate, pairwise

from raflora.common.recipe import chat
from raflora.common.recipe.round_plan import repeats_per_pass
from raflora.common.reports.knowledge import BLIND_STALL_REPEATS, FACT_COUNTS
from raflora.common.telemetry.metric_names import LOSS, TOKEN_ACCURACY, WHOLE_ANSWERS
from raflora.coordinator.federation.rounds import RoundRecord
from raflora.coordinator.federation.scores import are_comparable, counted_value
from raflora.coordinator.federation.state import State
from raflora.coordinator.federation.workload import records_in, work_in

_TOLERANCE = 1e-6


@dataclass(frozen=True)
class _Error:
    """A measure of what the model gets wrong."""

    title: str
    metric: str
    least: float  # fall that counts

    def of(self, record: RoundRecord, state: State) -> float:
        """Return the error, or NaN if it was not reported."""
        if self.metric == FACT_COUNTS:
            return record.knowledge.missed
        value = counted_value(record, replace(state.known_rules.stopping, metric=self.metric))
        return value if self.metric == LOSS else 1 - value


_LOSS = _Error("the validation loss", LOSS, chat.LEAST_FALL_OF_LOSS)
_MISSED_FACTS = _Error("the share of missed facts", FACT_COUNTS, chat.LEAST_FALL_OF_MISSED_FACTS)
# Where no facts are counted: the loss can hide a gain behind tokens that no model can predict.
_WRONG_TOKENS = _Error("the share of wrong tokens in held-out answers", TOKEN_ACCURACY, chat.LEAST_FALL_OF_WRONG_TOKENS)
_WRONG_ANSWERS = _Error(
    "the share of held-out answers with a wrong token", WHOLE_ANSWERS, chat.LEAST_FALL_OF_WRONG_ANSWERS
)


@dataclass(frozen=True)
class Improvement:
    """A reason for more passes."""

    round: int  # whose evaluation has shown it
    sentence: str


@dataclass(frozen=True)
class _Evaluated:
    record: RoundRecord
    progress: float  # the share of the passes that is complete


def improvement_in(state: State) -> Improvement | None:
    """Return what the second third of the current passes has left to learn. None also if that is not known yet."""
    planning = state.known_rules.planning
    passes = state.training and state.training.passes
    if not (planning and state.training and passes) or (compared := _compared(state)) is None:
        return None
    before, latest = compared
    known = latest.knowledge
    repeats = _repeats(state)
    has_stalled = _has_stalled(latest, before, chat.DECIDED_AT * repeats)
    if latest.lacks_facts and not has_stalled and repeats * sum(records_in(state)) < chat.PLATEAU_RECORDS:
        return Improvement(latest.number, few_facts(latest))  # facts come suddenly, after a plateau
    needed = chat.needed_fall(passes, cools_down=planning.trains_until_learned)
    is_gaining = known.missed > chat.FEW_MISSED and known.leads(before.knowledge) and not has_stalled
    errors = [_MISSED_FACTS] if is_gaining else []
    is_worse = all(each.of(latest, state) > each.of(before, state) for each in (_LOSS, _WRONG_TOKENS))
    if not is_worse and (repeats < chat.USUAL_REPEATS or not known.num_facts):
        of_answers = (_WRONG_ANSWERS,) if known.num_facts else (_WRONG_TOKENS, _WRONG_ANSWERS)
        errors += (*of_answers, _LOSS) if planning.trains_until_learned else (_LOSS,)
    for error in errors:
        then = error.of(before, state)
        now = error.of(latest, state)
        if then - now >= max(error.least, needed * then):
            course = f"from {then:.3g} in round {before.number} to {now:.3g}"
            return Improvement(latest.number, f"{error.title} fell {course}")
    return None


def improvement_is_known(state: State) -> bool:
    """Return whether the run has the two evaluations that `improvement_in` compares."""
    return _compared(state) is not None


def unfinished_learning(state: State) -> Improvement | None:
    """Return why a finished run would gain from more passes.

    It would if it lacks facts that it can still learn. Otherwise, it would not if it gets nearly all tokens right, or
    if its cooldown has improved nothing.
    """
    if (result := state.record_of(state.result_round)) and result.lacks_facts:
        return None if stalled_since(state) else Improvement(result.number, few_facts(result))
    last = state.newest_evaluated
    if last is None or _WRONG_TOKENS.of(last, state) < _WRONG_TOKENS.least or (found := improvement_in(state)) is None:
        return None
    decided = state.history[found.round - 1]
    has_gained = any(each.of(decided, state) - each.of(last, state) >= each.least for each in (_LOSS, _WRONG_TOKENS))
    return found if has_gained or decided is last else None


def stalled_since(state: State) -> RoundRecord | None:
    """Return the round after which a finished run that lacks facts has learned hardly any more of them."""
    result = state.record_of(state.result_round)
    if not (result and result.lacks_facts and (compared := _compared(state))):
        return None
    before, decided = compared
    repeats = _repeats(state)
    checks = ((decided, chat.DECIDED_AT * repeats), (result, repeats))
    return before if any(_has_stalled(each, before, done) for each, done in checks) else None


def few_facts(record: RoundRecord) -> str:
    """Say what the adapter of a round that `lacks_facts` knew."""
    if count := record.num_unlearned_sites:
        return f"the adapter knew only part of the facts at {count} of {len(record.evaluations)} sites"
    return f"the adapter knew only {record.knowledge.num_known:,} of {record.knowledge.num_facts:,} facts"


def _has_stalled(record: RoundRecord, before: RoundRecord, repeats: float) -> bool:
    if record.num_unlearned_sites:
        return repeats > BLIND_STALL_REPEATS
    return record.knowledge.has_stalled_since(before.knowledge, repeats)


def _repeats(state: State) -> float:
    """Return how often all passes of a planned run train an average record."""
    planning = state.known_rules.planning
    if not (planning and state.training and state.training.passes):
        return 0.0
    return state.training.passes * repeats_per_pass(records_in(state), planning.epoch_parts, state.training.batch_size)


def _is_measured(record: RoundRecord, state: State) -> bool:
    return _LOSS.of(record, state) >= 0 or record.knowledge.num_facts > 0 or record.num_unlearned_sites is not None


def _compared(state: State) -> tuple[RoundRecord, RoundRecord] | None:
    """Return the evaluations after about one and two thirds of the passes.

    Only the first one from two thirds on that can be compared counts, since noise would get a chance at each.
    """
    planning = state.known_rules.planning
    if not (planning and state.training and state.training.passes):
        return None
    work = state.training.passes * planning.epoch_parts
    records = state.kept_history
    done = accumulate(map(work_in, records))
    every = (_Evaluated(each, own / work) for each, own in zip(records, done, strict=True))
    evaluated = [each for each in every if _is_measured(each.record, state)]
    # A dropout can withhold one secure sum of the fact counts. The next evaluation then decides.
    steps = pairwise(each.record for each in evaluated)
    gaps = {later.number for earlier, later in steps if earlier.knowledge.num_facts and not later.knowledge.num_facts}
    evaluated = [each for each in evaluated if each.record.number not in gaps]
    for latest in (each for each in evaluated if each.progress >= chat.DECIDED_AT - _TOLERANCE):
        earlier = [
            each
            for each in evaluated
            if chat.MIN_COMPARED_GAP <= latest.progress - each.progress <= chat.MAX_COMPARED_GAP
            and are_comparable(each.record, latest.record, is_central=state.known_rules.stopping.is_central)
        ]
        if earlier:
            before = min(earlier, key=lambda each: abs(latest.progress - each.progress - chat.COMPARED_GAP))
            return before.record, latest.record
    return None
