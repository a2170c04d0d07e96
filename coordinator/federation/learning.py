"""Whether a run still has something to learn after two thirds of its passes: facts, or right held-out answers. Pure.

The learning rate is still high at that point. Its later decay improves every figure even if further passes would not.
docs/decisions/0045 and 0061 have the reasons.
"""

from dataclasses import dataclass, replace
from itertools import accumulate, pairwise

from raflora.common.recipe.run_length import PLATEAU_RECORDS, USUAL_REPEATS, repeats_per_pass
from raflora.common.reports.knowledge import FACT_COUNTS, Knowledge
from raflora.common.telemetry.metric_names import LOSS, TOKEN_ACCURACY, WHOLE_ANSWERS
from raflora.coordinator.federation.rounds import RoundRecord
from raflora.coordinator.federation.scores import are_comparable, counted_value
from raflora.coordinator.federation.state import State
from raflora.coordinator.federation.workload import records_in, work_in

_FALL_PER_PASS = 0.05  # of an error, so that a long run must gain more before it grows again
_TOLERANCE = 1e-6
_FEW_MISSED = 0.05  # of the facts; the cooldown learns most of these


@dataclass(frozen=True)
class _Error:
    """A measure of what the model gets wrong."""

    title: str
    metric: str
    least: float  # a smaller fall does not count, since an error near zero keeps falling by large fractions

    def of(self, record: RoundRecord, state: State) -> float:
        """Return the error, or NaN if it was not reported."""
        if self.metric == FACT_COUNTS:
            return record.knowledge.missed
        value = counted_value(record, replace(state.known_rules.stopping, metric=self.metric))
        return value if self.metric == LOSS else 1 - value


_LOSS = _Error("the validation loss", LOSS, 0.01)
_MISSED_FACTS = _Error("the share of missed facts", FACT_COUNTS, 0.02)
# Where no facts are counted: the loss can hide a gain behind tokens that no model can predict.
_WRONG_TOKENS = _Error("the share of wrong tokens in held-out answers", TOKEN_ACCURACY, 0.005)
_WRONG_ANSWERS = _Error("the share of held-out answers with a wrong token", WHOLE_ANSWERS, 0.01)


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
    records = records_in(state)
    repeats = passes * repeats_per_pass(records, planning.epoch_parts, state.training.batch_size)
    if known.lacks_facts and repeats * sum(records) < PLATEAU_RECORDS:  # facts come suddenly, after a plateau
        return Improvement(latest.number, _few_facts(known))
    needed = _FALL_PER_PASS * (passes / 3 if planning.trains_until_learned else 1)
    errors = [_MISSED_FACTS] if known.missed > _FEW_MISSED and known.leads(before.knowledge) else []
    is_worse = all(each.of(latest, state) > each.of(before, state) for each in (_LOSS, _WRONG_TOKENS))
    if not is_worse and (repeats < USUAL_REPEATS or FACT_COUNTS not in latest.sums):  # only facts need more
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

    It would if it lacks facts. Otherwise, it would not if it gets nearly all tokens right, or if its cooldown has
    improved nothing.
    """
    if (result := state.record_of(state.result_round)) and result.knowledge.lacks_facts:
        return Improvement(result.number, _few_facts(result.knowledge))
    last = state.newest_evaluated
    if last is None or _WRONG_TOKENS.of(last, state) < _WRONG_TOKENS.least or (found := improvement_in(state)) is None:
        return None
    decided = state.history[found.round - 1]
    has_gained = any(each.of(decided, state) - each.of(last, state) >= each.least for each in (_LOSS, _WRONG_TOKENS))
    return found if has_gained or decided is last else None


def _few_facts(known: Knowledge) -> str:
    return f"the adapter knew only {known.num_known:,} of {known.num_facts:,} facts"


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
    evaluated = [each for each in every if _LOSS.of(each.record, state) >= 0 or each.record.knowledge.num_facts]
    # A dropout can withhold one secure sum of the fact counts. The next evaluation then decides.
    steps = pairwise(each.record for each in evaluated)
    gaps = {later.number for earlier, later in steps if earlier.knowledge.num_facts and not later.knowledge.num_facts}
    evaluated = [each for each in evaluated if each.record.number not in gaps]
    for latest in (each for each in evaluated if each.progress >= 2 / 3 - _TOLERANCE):
        earlier = [
            each
            for each in evaluated
            if 1 / 6 <= latest.progress - each.progress <= 1 / 2
            and are_comparable(each.record, latest.record, is_central=state.known_rules.stopping.is_central)
        ]
        if earlier:
            return min(earlier, key=lambda each: abs(latest.progress - each.progress - 1 / 3)).record, latest.record
    return None
