"""One verdict on how training is going, with the next step, as a pure function of the state.

The verdict compares the latest evaluations of the metric that selects the best adapter with the earlier ones. It is
advice: nothing acts on it.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import compress
from math import ceil, isnan, sqrt

from raflora.common.modes import Protection
from raflora.common.telemetry.metric_names import LOSS, WHOLE_ANSWERS
from raflora.coordinator.federation.explain import has_paused_for_divergence
from raflora.coordinator.federation.learning import improvement_is_known, stalled_since, unfinished_learning
from raflora.coordinator.federation.provenance import site_claims
from raflora.coordinator.federation.rounds import RoundRecord
from raflora.coordinator.federation.rules import StoppingRules
from raflora.coordinator.federation.schedule import Change
from raflora.coordinator.federation.scores import (
    are_comparable,
    counted_examples,
    counted_value,
    reason_to_stop,
    rules_in_force,
    sites_in_score,
)
from raflora.coordinator.federation.state import RECENT_ROUNDS, State
from raflora.coordinator.global_adapter.merging import train_loss_of
from raflora.coordinator.watching.main_score import score_in
from raflora.coordinator.watching.participation_words import named_sites
from raflora.coordinator.watching.private_quality import noised_score
from raflora.coordinator.watching.quality import counted_round, knowledge_in, knowledge_in_words, lacks_facts

MIN_VALUES = 3
_MAX_VALUES = 50  # the latest ones; a status is built often
_MAX_WINDOW = 5
_GAIN = 0.005  # an improvement of a share; of any other metric, twice this fraction of its value
_DROP = 4  # a deterioration is this many times as large, and for a share also two standard errors
_EXPORT = "take the best adapter with `raflora export --best FOLDER`"


class Trend(StrEnum):
    """How training is going."""

    UNKNOWN = "unknown"
    IMPROVING = "improving"
    PLATEAU = "plateau"
    OVERFITTING = "overfitting"
    UNSTABLE = "unstable"


@dataclass(frozen=True)
class Verdict:
    """A trend, the observation behind it, and what the operator can do."""

    trend: Trend
    sentence: str
    next_step: str = ""
    never_evaluated: bool = False

    @property
    def command(self) -> str:
        """The first command in the next step, or an empty string."""
        return self.next_step.partition("`")[2].partition("`")[0]


@dataclass(frozen=True)
class _Point:
    record: RoundRecord
    value: float
    merit: float  # the value, negated if lower is better
    sites: frozenset[str]  # that it was measured at
    is_central: bool

    def compares_with(self, other: _Point) -> bool:
        return are_comparable(self.record, other.record, is_central=self.is_central)


def verdict_of(state: State, learning_rate: float) -> Verdict:
    """Judge the rounds so far. `learning_rate` is that of the current round."""
    lower = f"`raflora set training.learning_rate={learning_rate / 2:.2g}`"
    if has_paused_for_divergence(state):
        return Verdict(Trend.UNSTABLE, "unstable: training keeps diverging", f"run {lower}, then `raflora resume`")
    if by_facts := stalled(state) or ended_too_early(state) or _without_loss(state):
        return by_facts
    if advice := _advice_without_scores(state):
        return Verdict(Trend.UNKNOWN, "never evaluated: nothing shows that the adapter works", advice, True)
    if (scored := state.newest_evaluated or state.initial) and (score := noised_score(scored)):
        sites = named_sites(state, sites_in_score(scored, is_central=False))
        return Verdict(Trend.UNKNOWN, f"round {scored.number}: {score} at {sites}")
    rules = rules_in_force(state.known_rules.stopping, state.best)
    points = _points(state.kept_history, rules)
    initial = _points([state.initial], rules) if state.initial else []
    condition = _missing_condition(points)
    points = _comparable(points)
    initial = [point for point in initial if not points or point.compares_with(points[-1])]
    # Round 0 can be the best adapter only in a warm start.
    candidates = [*initial, *points] if state.known_rules.is_warm else points
    fallen = _fall(state, candidates, rules, lower) if points else None
    rollback = _recent_automatic_rollback(state)
    if rollback is not None and (fallen is None or points[-1].record.number <= rollback.after_round):
        advice = _more_rounds(state) if state.has_finished else "nothing, unless it diverges again"
        return Verdict(Trend.UNSTABLE, "unstable: training diverged, and the coordinator rolled it back", advice)
    if fallen is not None:
        return fallen
    if len(points) < MIN_VALUES:
        # Nearly every round beats round 0, so the latest must also beat the round before it.
        before = max([*initial, *points[:-1]], key=lambda point: point.merit) if initial and points else None
        if before and (early := _progress(state, [before, points[-1]], rules)).trend is Trend.IMPROVING:
            return early
        return Verdict(Trend.UNKNOWN, f"no verdict before {MIN_VALUES} rounds are evaluated{condition}")
    return _progress(state, points, rules)


def ended_too_early(state: State) -> Verdict | None:
    """Return the verdict on a language model that was still learning when its passes ran out, and can get more."""
    planning = state.known_rules.planning
    if not (state.has_finished and planning and planning.trains_until_learned) or any(site_claims(state)):
        return None
    if (found := unfinished_learning(state)) is None or (_is_all_right(state) and not lacks_facts(state)):
        return None
    sentence = f"the run ended while it was still learning: {found.sentence} in round {found.round}"
    return Verdict(Trend.IMPROVING, sentence, _more_rounds(state))


def stalled(state: State) -> Verdict | None:
    """Return the verdict on a finished run whose missing facts no further passes would teach."""
    if not state.has_finished or (since := stalled_since(state)) is None:
        return None
    known = knowledge_in(state)
    found = "the adapter still lacks some sites' facts after a long run"
    if known.num_facts:
        then = f"when it knew {since.knowledge.num_known:,} of {known.num_facts:,}"
        found = f"the adapter has learned hardly any facts since round {since.number}, {then}"
    sentence = f"{found}; the likely cause is contradicting answers, in one file or between sites"
    return Verdict(Trend.PLATEAU, sentence, "let the sites compare the records that their missed-facts.txt lists")


def _without_loss(state: State) -> Verdict | None:
    """Return the verdict on sites that have facts, but too few test records for a score."""
    if (counted := counted_round(state)) and isnan(counted_value(counted, StoppingRules(LOSS))):
        return Verdict(Trend.UNKNOWN, f"round {counted.number} {knowledge_in_words(counted, 'the')}")
    return None


def _is_all_right(state: State) -> bool:
    """Return whether every test record is answered right, so that a falling loss is no reason to train on."""
    last = state.newest_evaluated
    shares = (replace(state.known_rules.stopping, metric=name) for name in ("accuracy", WHOLE_ANSWERS))
    return last is not None and any(counted_value(last, rules) >= 1 for rules in shares)


def _advice_without_scores(state: State) -> str:
    """Return how to get a score if rounds were trained and no evaluation has given or will give one. Otherwise ""."""
    if not state.history or any(each.metrics for record in reversed(state.history) for *_, each in record.evaluations):
        return ""
    if any(record.pooled for record in state.history):
        return ""
    if withheld := next((record.withheld for record in reversed(state.history) if record.withheld), ""):
        return withheld
    if not state.known_rules.evaluate_every:
        return "set rounds.evaluate_every = 1 and restart the coordinator"
    if all(record.evaluated_at is None for record in state.history):
        return ""
    if state.known_rules.protection is Protection.PRIVATE:
        return 'too few sites have test records and policy.privacy.metrics = "noised"; run `raflora predict`'
    return "no site has test records and a policy that lets it report on them; run `raflora predict` on other records"


def _recent_automatic_rollback(state: State) -> Change | None:
    """Return the latest rollback, if it is recent and the coordinator made it."""
    last = next((change for change in reversed(state.changes) if change.tries or change.to_round is not None), None)
    return last if last is not None and last.tries and state.round - last.after_round < RECENT_ROUNDS - 1 else None


def _fall(state: State, points: Sequence[_Point], rules: StoppingRules, lower: str) -> Verdict | None:
    """Return the verdict if the latest score is clearly below the best one."""
    last = points[-1]
    if rules.second_metric and state.best and state.best.round == last.record.number:
        return None
    best = max(points, key=lambda point: point.merit)
    gain, drop = _thresholds(best, rules)
    is_lasting = all(point.merit < best.merit - gain for point in points[-2:])
    if last.merit >= best.merit - drop or (not is_lasting and _is_in_interval(state, last.value, best, rules)):
        return None
    course = _course(state, rules.metric, best, last)
    is_over = state.has_finished
    if is_lasting and train_loss_of(last.record) < train_loss_of(best.record):
        sentence = f"overfitting: {course}, while the training loss fell"
        return Verdict(Trend.OVERFITTING, sentence, _EXPORT if is_over else f"{_stop(state)}, and {_EXPORT}")
    return Verdict(Trend.UNSTABLE, f"unstable: {course}", _EXPORT if is_over else f"lower the rate with {lower}")


def _is_in_interval(state: State, value: float, point: _Point, rules: StoppingRules) -> bool:
    """Return whether a value is inside the 95 % interval that the summary shows for a point."""
    score = score_in(state, point.record.number, rules)
    if score is None or score.estimate.low is None or score.estimate.high is None:
        return False
    return score.estimate.low <= value <= score.estimate.high


def _progress(state: State, points: Sequence[_Point], rules: StoppingRules) -> Verdict:
    window = min(_MAX_WINDOW, len(points) - 1, max(2, len(points) // 4))
    is_over = state.has_finished
    last = points[-1]
    best = max(points, key=lambda point: point.merit)
    before = max(points[:-window], key=lambda point: point.merit)
    gain, drop = _thresholds(best, rules)
    if (is_over and best is not last) or last.merit < best.merit - drop:
        before = best
    if last.merit > before.merit + gain:
        before = _instead_of_trial(state, before, rules)
    has_learned = rules.second_metric and improvement_is_known(state) and not unfinished_learning(state)
    if is_over and (has_learned or _is_all_right(state)):
        return Verdict(Trend.PLATEAU, f"finished learning: {_course(state, rules.metric, points[0], last)}", _EXPORT)
    if last.merit > before.merit + gain:
        sentence = f"still improving{' at the last round' * is_over}: {_course(state, rules.metric, before, last)}"
        return Verdict(Trend.IMPROVING, sentence, _more_rounds(state) if is_over else "let it run")
    sentence = f"plateau: {_course(state, rules.metric, before, last)}"
    return Verdict(Trend.PLATEAU, sentence, _EXPORT if is_over else f"let the learning rate decay, or {_stop(state)}")


def _instead_of_trial(state: State, point: _Point, rules: StoppingRules) -> _Point:
    """Return round 0 in place of a planned federation's round 1, which is short because it only times the sites."""
    if point.record.number != 1 or state.known_rules.planning is None or state.initial is None:
        return point
    return next((start for start in _points([state.initial], rules) if start.compares_with(point)), point)


def _points(history: Sequence[RoundRecord], rules: StoppingRules) -> list[_Point]:
    evaluated = [record for record in history if record.evaluations][-_MAX_VALUES:]
    values = ((record, counted_value(record, rules)) for record in evaluated)
    return [
        _Point(
            record,
            value,
            value if rules.is_larger_better else -value,
            sites_in_score(record, is_central=rules.is_central),
            rules.is_central,
        )
        for record, value in values
        if not isnan(value)
    ]


def _missing_condition(points: Sequence[_Point]) -> str:
    if len({point.sites for point in points}) > 1:
        return " at the same sites"
    return " on the same test records" * any(point.record.has_new_records for point in points[1:])


def _comparable(points: Sequence[_Point]) -> list[_Point]:
    """Return the points that compare with the latest, back to where the search for the best adapter started again."""
    is_same = [point.compares_with(points[-1]) for point in points]
    start = max((place for place in range(1, len(points)) if not is_same[place] and not is_same[place - 1]), default=0)
    return list(compress(points[start:], is_same[start:]))


def _thresholds(best: _Point, rules: StoppingRules) -> tuple[float, float]:
    """Return the smallest improvement and the smallest deterioration that count."""
    is_share = rules.is_larger_better and 0.0 <= best.value <= 1.0 and rules.metric != LOSS
    gain = max(rules.min_delta, _GAIN if is_share else 2 * _GAIN * abs(best.value))
    examples = max(1, counted_examples(best.record, rules))
    noise = 2 * sqrt(best.value * (1.0 - best.value) / examples) if is_share else 0.0
    return gain, max(_DROP * gain, noise)


def _course(state: State, metric: str, first: _Point, last: _Point) -> str:
    then, now = (f"{point.value:.3g} in round {point.record.number}" for point in (first, last))
    return f"{metric} went from {then} to {now} at {named_sites(state, last.sites)}"


def _more_rounds(state: State) -> str:
    if reason_to_stop(state.best, state.known_rules.stopping):  # added rounds would not open
        return "restart the coordinator with a higher evaluation.patience and enough rounds"
    if state.is_stopped and state.round < state.known_rules.num_rounds:
        return "go on with `raflora resume`"
    if state.training and (passes := state.training.passes):
        # To match a run of twice the length, a continued run repeats the third that it has spent cooling down.
        added = passes + ceil(passes / 3) if state.training.decay == "cooldown" else max(1, passes // 2)
        return f"add passes with `raflora set rounds.passes={passes + added:.3g}`"
    return f"add rounds with `raflora set rounds.num_rounds={state.round + max(2, state.round // 2)}`"


def _stop(state: State) -> str:
    return "wait for the end" if state.is_stopped else "stop with `raflora stop`"
