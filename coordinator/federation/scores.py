"""Evaluation scores of the published adapters, selection of the best adapter, and early stopping, as pure functions.

The federated score averages over the training clients, each at its own rank, and the central score over the evaluators.
Both are weighted by the number of evaluated examples, except for metrics that are pooled from class counts. Scores
never affect the weight of an update. See docs/how-to/evaluation.md.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, replace
from math import fsum, isclose, isfinite, isnan, nan

from raflora.common.text.formatting import first_few
from raflora.coordinator.federation.rounds import Best, Evaluation, Pooled, RoundRecord
from raflora.coordinator.federation.rules import StoppingRules
from raflora.coordinator.federation.state import State

MAX_NAMES = 64  # metric names reported; clients choose the names and can send new ones in every round
_FAR_WORSE = 1.5  # times a loss
_SHOWN = 8  # metric names listed in a message


@dataclass(frozen=True)
class Score:
    """The combined result of several evaluations."""

    clients: int
    num_examples: int
    metrics: Mapping[str, float]  # each metric's mean over the clients that reported it, weighted by num_examples


@dataclass(frozen=True)
class Scores:
    """The scores of a round. A score without any evaluations has no clients and no metrics.

    Only the MAX_NAMES most frequently reported metrics are kept. Ties are broken by name.
    """

    federated: Score
    by_rank: tuple[tuple[int, Score], ...]  # the federated score of each rank, ascending
    central: Score


def scores_of(record: RoundRecord) -> Scores:
    """Compute a round's scores from its evaluations."""
    own: list[Evaluation] = []
    central: list[Evaluation] = []
    by_rank: dict[int, list[Evaluation]] = defaultdict(list)
    for _, rank, result in record.evaluations:
        if result.is_central:
            central.append(result)
        else:
            own.append(result)
            by_rank[rank].append(result)
    names = _most_reported_names(own)
    return Scores(
        federated=_with_pooled(_score(own, names), record.pooled_of(is_central=False)),
        by_rank=tuple((rank, _score(by_rank[rank], names)) for rank in sorted(by_rank)),
        # The names are limited separately, so that clients cannot displace these metrics.
        central=_with_pooled(_score(central, _most_reported_names(central)), record.pooled_of(is_central=True)),
    )


def counted_value(record: RoundRecord, stopping: StoppingRules) -> float:
    """Return the mean of the tracked metric, or NaN if no client of the configured source reported it."""
    if (pooled := _pooled_with_metric(record, stopping)) is not None:
        return pooled.metrics[stopping.metric]
    mean = _mean(_tracked_values(record, stopping))
    return mean if isfinite(mean) else nan


def counted_examples(record: RoundRecord, stopping: StoppingRules) -> int:
    """Return the number of examples that `counted_value` is based on. Identical test splits count once."""
    if (pooled := _pooled_with_metric(record, stopping)) is not None:
        return pooled.num_examples
    return sum(e.num_examples for e in _counting(record, stopping) if stopping.metric in e.metrics and not e.is_copy)


def sites_in_score(record: RoundRecord, *, is_central: bool) -> frozenset[str]:
    """Return the evaluators or the training clients behind a round's score. Scores of different sets do not compare."""
    return frozenset(name for name, _, result in record.evaluations if result.is_central == is_central)


def changed_sites(one: RoundRecord, other: RoundRecord, *, is_central: bool) -> frozenset[str]:
    """Return the sites that have evaluated both rounds, but on different test records."""
    first, second = (
        {name: each.records for name, _, each in record.evaluations if each.is_central == is_central}
        for record in (one, other)
    )
    return frozenset(name for name in first.keys() & second.keys() if first[name] != second[name])


def are_comparable(one: RoundRecord, other: RoundRecord, *, is_central: bool) -> bool:
    """Return whether two rounds were scored at the same sites and on the same test records."""
    is_same = sites_in_score(one, is_central=is_central) == sites_in_score(other, is_central=is_central)
    return is_same and not changed_sites(one, other, is_central=is_central)


def rules_in_force(stopping: StoppingRules, best: Best | None, record: RoundRecord | None = None) -> StoppingRules:
    """Return the rules with the fallback metric, if neither the best round nor this one has the tracked metric."""
    is_measured = best is not None and _is_comparable(best, stopping)
    if not stopping.fallback_metric or is_measured or (record and not isnan(counted_value(record, stopping))):
        return stopping
    return replace(stopping, metric=stopping.fallback_metric, is_larger_better=False, tie_metric="")


def best_after(
    best: Best | None,
    record: RoundRecord,
    stopping: StoppingRules,
    history: Sequence[RoundRecord] = (),
    initial: RoundRecord | None = None,
) -> Best | None:
    """Return the best adapter after this round's evaluation. `history` holds the earlier rounds, and `initial` round 0.

    By default, the adapter that knows clearly more facts wins. Without a score, it leaves no best adapter, so the
    latest one is the result.
    """
    leader = next((each for each in (initial, *history) if each and best and each.number == best.round), None)
    if best and leader and stopping.second_metric:  # without one, the operator has chosen what decides
        if leader.knows_more_than(record):
            return replace(best, evaluations_since=best.evaluations_since + 1)
        if record.knows_more_than(leader):
            best = None
    return _best_by_score(best, record, stopping, history, initial)


def _best_by_score(
    best: Best | None,
    record: RoundRecord,
    stopping: StoppingRules,
    history: Sequence[RoundRecord],
    initial: RoundRecord | None,
) -> Best | None:
    """Return the best adapter by the tracked metric. A NaN result changes nothing.

    A tie goes to the adapter with the lower `tie_metric`, and otherwise to the earlier one. Winning a tie does not
    reset the early stopping patience.

    A score of other sites than the best one's is not compared with it. It is passed over if it lacks a site, and
    the evaluation before it had the best one's sites. Otherwise, the search starts again with this round, as
    it does whenever a site's test records have changed.
    """
    best = _by_fallback(best, record, stopping, history)
    stopping = rules_in_force(stopping, best, record)
    value = counted_value(record, stopping)
    evaluations_since = 0
    if isnan(value):
        return best
    if best is not None and _has_other_records(record, best, stopping, (initial, *history)):
        if record.number < best.round:  # a rollback has restored it
            return best
        best = None
    if best is not None and _is_comparable(best, stopping) and record.has_other_sites:
        sites = {
            each.number: sites_in_score(each, is_central=stopping.is_central)
            for each in (initial, *history, record)
            if each is not None and each.evaluations
        }
        if _is_passed_over(record.number, best.round, sites):
            return best
        best = best if sites.get(best.round) == sites[record.number] else None
    if best is not None and _is_comparable(best, stopping):
        # Identical predictions can give sums that differ in their last digits because of rounding.
        is_tie = bool(stopping.tie_metric) and isclose(value, best.value, rel_tol=1e-9)
        if is_tie or not (
            _is_better(value, best.value, stopping) or _holds_second(record, stopping, (initial, *history))
        ):
            evaluations_since = best.evaluations_since + 1
            if not (is_tie and _wins_tie(record, best, stopping, history)):
                return replace(best, evaluations_since=evaluations_since)
    return Best(
        round=record.number,
        adapter_digest=record.adapter_digest,
        value=value,
        evaluations_since=evaluations_since,
        metric=stopping.metric,
        is_larger_better=stopping.is_larger_better,
        is_central=stopping.is_central,
    )


def best_after_rollback(state: State, stored: Set[int], before: int) -> Best | None:
    """Return the best of the `stored` rounds that are not discarded. `before` had the global adapter until now."""
    best = state.best
    rules = state.known_rules
    records = state.kept_history
    if best is not None and best.round and state.history[best.round - 1].is_discarded:
        best = None
    candidates = stored if best is None else stored - {0} - state.lineage_of(before)  # it has beaten those
    for record in (state.initial if rules.is_warm else None, *records):
        if record is not None and record.number in candidates:
            best = best_after(best, record, rules.stopping, state.history, state.initial)
    if best is None:
        return None
    since = sum(record.number > best.round and bool(record.evaluations) for record in records)
    return replace(best, evaluations_since=min(since, best.evaluations_since))


def reason_to_stop(best: Best | None, stopping: StoppingRules) -> str:
    """Return the reason for stopping early, or an empty string if training should continue."""
    stopping = rules_in_force(stopping, best)
    if best is None or not _is_comparable(best, stopping) or not 0 < stopping.patience <= best.evaluations_since:
        return ""
    noun = "evaluation" if best.evaluations_since == 1 else "evaluations"
    return (
        f"no improvement of {best.metric} for {best.evaluations_since} {noun}; "
        f"best {best.value:.4g} in round {best.round}"
    )


def reason_not_counted(record: RoundRecord, stopping: StoppingRules) -> str:
    """Return why a round's evaluation does not count, or an empty string if it counts or no client evaluated."""
    if not stopping.metric or not record.evaluations or not isnan(counted_value(record, stopping)):
        return ""
    has_facts = record.knowledge.num_facts or record.num_unlearned_sites is not None
    if has_facts and not all(result.num_examples for *_, result in record.evaluations):
        return ""  # a site has no test records, so that all of its facts are trained
    if record.withheld and not stopping.is_central:
        return record.withheld
    counting = _counting(record, stopping)
    if not counting and stopping.is_central:
        return "evaluation.source is central, but no evaluator took part"
    if not counting:
        return "evaluation.source is federated, but only evaluators took part"
    names = sorted(_most_reported_names(counting))
    reported = first_few(names, _SHOWN)
    return f"evaluation.metric {stopping.metric!r} was not among {reported or '(no metric at all)'}"


def _has_other_records(
    record: RoundRecord, best: Best, stopping: StoppingRules, earlier: Sequence[RoundRecord | None]
) -> bool:
    """Only a journaled change counts, so that a replay chooses the adapters that were kept."""
    records = {each.number: each for each in (*earlier, record) if each is not None}
    if best.round not in records or not any(each.has_new_records for each in records.values()):
        return False
    return bool(changed_sites(records[best.round], record, is_central=stopping.is_central))


def _is_passed_over(number: int, best_round: int, sites: Mapping[int, frozenset[str]]) -> bool:
    """Return whether a round's score must leave the best one alone. `sites` has those of each evaluated round."""
    own = sites[number]
    of_best = sites.get(best_round, own)
    if number < best_round:  # a rollback has restored it
        return own != of_best
    previous = max((each for each in sites if each < number), default=number)
    return not own >= of_best and sites[previous] == of_best


def _by_fallback(
    best: Best | None, record: RoundRecord, stopping: StoppingRules, history: Sequence[RoundRecord]
) -> Best | None:
    """Return the best adapter with its fallback metric, if two secure sums in a row have withheld the tracked one."""
    if best is None or not record.withheld or not stopping.fallback_metric:
        return best
    earlier = [one for one in history if one.number < record.number and one.evaluations]
    if not earlier or not all(one.withheld and isnan(counted_value(one, stopping)) for one in (earlier[-1], record)):
        return best
    rule = rules_in_force(stopping, None)
    value = next((counted_value(one, rule) for one in earlier if one.number == best.round), nan)
    return best if isnan(value) else replace(best, metric=rule.metric, value=value, is_larger_better=False)


def _counting(record: RoundRecord, stopping: StoppingRules) -> list[Evaluation]:
    return [result for _, _, result in record.evaluations if result.is_central == stopping.is_central]


def _pooled_with_metric(record: RoundRecord, stopping: StoppingRules) -> Pooled | None:
    pooled = record.pooled_of(is_central=stopping.is_central)
    return pooled if pooled is not None and stopping.metric in pooled.metrics else None


def _with_pooled(score: Score, pooled: Pooled | None) -> Score:
    return score if pooled is None else replace(score, metrics={**score.metrics, **pooled.metrics})


def _is_comparable(best: Best, stopping: StoppingRules) -> bool:
    """Return whether new values are comparable with the best one. The operator may have changed the metric."""
    asked = (stopping.metric, stopping.is_larger_better, stopping.is_central)
    return (best.metric, best.is_larger_better, best.is_central) == asked


def _wins_tie(record: RoundRecord, best: Best, stopping: StoppingRules, history: Sequence[RoundRecord]) -> bool:
    rule = replace(stopping, metric=stopping.tie_metric)
    before = next((counted_value(r, rule) for r in reversed(history) if r.number == best.round), nan)
    return counted_value(record, rule) < before  # False if either value is NaN


def _holds_second(record: RoundRecord, stopping: StoppingRules, before: Sequence[RoundRecord | None]) -> bool:
    """Return whether no earlier adapter leads in the second metric.

    A lead that a single record could cause does not count, unless the tracked metric is far worse too.
    """
    rule = replace(stopping, metric=stopping.second_metric)
    if not rule.metric or isnan(own := counted_value(record, rule)):
        return False
    earlier = (each for each in before if each and each.number < record.number and not each.is_discarded)
    compared = [each for each in earlier if are_comparable(each, record, is_central=rule.is_central)]
    is_far_worse = any(counted_value(record, stopping) > _FAR_WORSE * counted_value(e, stopping) for e in compared)
    margin = 0.0 if is_far_worse else 1 / max(1, counted_examples(record, rule))
    return bool(compared) and not any(counted_value(each, rule) > own + margin for each in compared)


def _tracked_values(record: RoundRecord, stopping: StoppingRules) -> list[tuple[float, int]]:
    """Return (value, num_examples) for every evaluation that reports a finite value of the tracked metric."""
    reported = ((e.metrics.get(stopping.metric, nan), e.num_examples) for e in _counting(record, stopping))
    return [pair for pair in reported if isfinite(pair[0])]


def _is_better(value: float, best: float, stopping: StoppingRules) -> bool:
    gain = value - best if stopping.is_larger_better else best - value
    return gain > stopping.min_delta


def _most_reported_names(evaluations: Sequence[Evaluation]) -> Set[str]:
    """Return the MAX_NAMES most frequently reported metric names."""
    reported = Counter(name for e in evaluations for name, value in e.metrics.items() if isfinite(value))
    return set(sorted(reported, key=lambda name: (-reported[name], name))[:MAX_NAMES])


def _score(evaluations: Sequence[Evaluation], names: Set[str]) -> Score:
    reported: dict[str, list[tuple[float, int]]] = defaultdict(list)
    for evaluation in evaluations:
        for name, value in evaluation.metrics.items():
            if name in names and isfinite(value):
                reported[name].append((value, evaluation.num_examples))
    means = {name: _mean(reported[name]) for name in sorted(reported)}
    return Score(
        clients=len(evaluations),
        num_examples=sum(evaluation.num_examples for evaluation in evaluations),
        metrics={name: mean for name, mean in means.items() if isfinite(mean)},
    )


def _mean(reported: Sequence[tuple[float, int]]) -> float:
    """Return the weighted mean of (value, num_examples) pairs, or NaN if there are none."""
    total = sum(num_examples for _, num_examples in reported)
    # fsum rounds only once, so that the order of the client IDs cannot decide which of two rounds is better.
    return fsum(value * num_examples for value, num_examples in reported) / total if total else nan
