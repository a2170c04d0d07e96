"""The score by which a federation is summarized: its round, its 95 % interval, round 0 and chance. Pure.

Everything follows from the metrics that the sites reported, so a new task needs no entry here.
"""

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from math import exp, hypot, isnan, sqrt
from typing import Any

from raflora.common.reports.answer_scores import (
    EXACT_MATCH,
    ROUGE_L,
    STOPPED,
    VALID_JSON,
    AnswerScore,
    headline_metric,
)
from raflora.common.reports.combined_metrics import TARGET_SD
from raflora.common.reports.quantities import LOSS_SPREAD
from raflora.common.reports.report import Estimate, beats_baseline, wilson
from raflora.common.reports.sums import ANSWER_SCORES, joined_scores
from raflora.common.tasks import task_spec
from raflora.common.telemetry.metric_names import BASELINES, CHANCE, FREE_TEXTS, HIGH, LOSS, LOW, SCORES, SHARES
from raflora.coordinator.federation.leaving import NO_NAME
from raflora.coordinator.federation.rounds import RoundRecord, Scoring
from raflora.coordinator.federation.rules import StoppingRules
from raflora.coordinator.federation.scores import changed_sites, counted_examples, counted_value, sites_in_score
from raflora.coordinator.federation.state import State
from raflora.coordinator.migrate import stored_scores

PERCENTAGES = SHARES | {"balanced_accuracy", "macro_f1", "micro_f1", "preference_accuracy", "wer"}
PERCENTAGES |= {STOPPED, VALID_JSON}
MIN_TEST_RECORDS = 30
_WIDEST_INTERVAL = 0.5  # of a noised score of generated answers that still says something
_ONE_TRIAL_PER_RECORD = frozenset({"accuracy", "exact_match", "whole_answers", "preference_accuracy"})
_BY_CHANCE = {"preference_accuracy": 0.5, "r2": 0.0, "wer": 1.0}
_Z = 1.96
_ROUNDING = 1e-9
_LEAST_UNCERTAINTY = 0.01  # relative, of a metric without an interval


@dataclass(frozen=True)
class MainScore:
    """One round's value of a metric, and what it is compared with."""

    rules: StoppingRules  # the metric, its direction and its source
    round: int
    estimate: Estimate
    num_examples: int = 0  # 0 for a noised score
    chance: float | None = None  # of a model that ignores its input
    is_noised: bool = False
    is_approximate: bool = False  # its interval
    initial: Estimate | None = None  # of round 0, if that is an earlier round and was evaluated at these sites
    sites: frozenset[str] = frozenset()
    is_initial_of_other_sites: bool = False
    is_initial_of_other_records: bool = False
    chance_margin: float = 0.0  # half of the 95 % interval of the noise in `chance`
    is_generated: bool = False  # it is from the scoring of answers, not from a round's evaluation

    @property
    def has_too_few(self) -> bool:
        """Whether the test records are too few to judge the model."""
        if self.is_generated and self.is_noised:
            return (self.estimate.high or 0.0) - (self.estimate.low or 0.0) > _WIDEST_INTERVAL
        return 0 < self.num_examples < MIN_TEST_RECORDS

    @property
    def gain(self) -> float | None:
        """The improvement on round 0, which is negative for a deterioration."""
        if self.initial is None:
            return None
        return (self.estimate.value - self.initial.value) * (1 if self.rules.is_larger_better else -1)

    @property
    def has_not_improved(self) -> bool:
        """Whether round 0 is known to score at least as well, up to rounding."""
        return self.gain is not None and self.gain <= _ROUNDING

    @property
    def is_below_initial(self) -> bool:
        """Whether round 0 is known to score better."""
        return self.gain is not None and self.gain < -_ROUNDING

    @property
    def is_gain_uncertain(self) -> bool:
        """Whether the two intervals could explain the difference from round 0."""
        both = filter(None, (self.estimate, self.initial))
        halves = [(one.high - one.low) / 2 for one in both if one.low is not None and one.high is not None]
        margin = hypot(*halves) if halves else _LEAST_UNCERTAINTY * abs(self.estimate.value)
        return self.gain is not None and abs(self.gain) < margin

    def reaches_chance(self, estimate: Estimate) -> bool:
        """Return whether an estimate of this metric is not clearly better than chance."""
        if self.chance is None:
            return False
        if self.rules.is_larger_better:
            margin = 0.0 if estimate.low is None else estimate.value - estimate.low
            return not beats_baseline(estimate.value - hypot(margin, self.chance_margin), self.chance)
        return (estimate.value if estimate.high is None else estimate.high) >= self.chance


def main_score(state: State, task: str) -> MainScore | None:
    """Return the score of the best trained round, or else of the latest evaluated one, which may be round 0."""
    found = _tracked_score(state, task)
    if found is None or found.rules.metric != ROUGE_L:
        return found
    share = score_in(state, found.round, replace(found.rules, metric=FREE_TEXTS))
    if share is None or headline_metric(num_free_texts=share.estimate.value, num_records=1) == ROUGE_L:
        return found
    return score_in(state, found.round, replace(found.rules, metric=EXACT_MATCH)) or found


def _tracked_score(state: State, task: str) -> MainScore | None:
    if (best := state.best) is not None and best.round:
        rules = StoppingRules(best.metric, best.is_larger_better, best.is_central)
        if found := score_in(state, best.round, rules):
            return found
    minimized = (LOSS, *task_spec(task).minimized)
    candidates = [state.known_rules.stopping]
    for is_central in (False, True):
        candidates += [StoppingRules(name, name not in minimized, is_central) for name in (*SCORES, *minimized)]
    records = filter(None, (*reversed(state.kept_history), state.initial))
    scored = (one for one in records if one.pooled or any(result.metrics for *_, result in one.evaluations))
    if (latest := next(scored, None)) is None:
        return None
    return next(filter(None, (score_in(state, latest.number, rules) for rules in candidates)), None)


def scoring_of(state: State) -> Scoring | None:
    """Return the latest scoring of the best adapter's answers, if there is one."""
    return next((each for each in reversed(state.scorings) if each.round == state.result_round), None)


def answer_scores(state: State) -> list[MainScore]:
    """Return the scores of the best adapter's answers, starting with the headline's."""
    if (scoring := scoring_of(state)) is None or not scoring.sums:
        return []
    variance = next(iter(scoring.sums.get(f"{ANSWER_SCORES}/variance", ())), None)
    scores = stored_scores(joined_scores(scoring.sums), variance)
    return [_generated(state, each, frozenset(scoring.sites), is_noised=bool(variance)) for each in scores]


def site_scores(state: State, score: MainScore) -> list[MainScore]:
    """Return each site's own part of a score, worst first. A site whose results went into a secure sum has none."""
    found = _answers_by_site(state, score) if score.is_generated else _evaluations_by_site(state, score)
    return sorted(found, key=lambda each: each.estimate.value * (1 if each.rules.is_larger_better else -1))


def exact_site_scores(state: State) -> list[MainScore]:
    """Return the shares of wholly right answers at the sites that have chosen this metric, worst first."""
    scoring = scoring_of(state)
    chosen = (
        (name, own)
        for name, values in (scoring.by_site if scoring else {}).items()
        for own in stored_scores(values)[:1]
    )
    found = (_generated(state, own, frozenset({name})) for name, own in chosen if own.metric == EXACT_MATCH)
    return sorted(found, key=lambda each: each.estimate.value)


def score_in(state: State, number: int, rules: StoppingRules) -> MainScore | None:
    """Return a round's value of a metric beside that of round 0, or None if it was not measured."""
    record = state.record_of(number)
    found = _measured_at_sites(record, rules)
    initial = _measured_at_sites(state.initial, rules) if found and number else None
    if found is None or initial is None:
        return found
    if initial.sites != found.sites:
        return replace(found, is_initial_of_other_sites=True)
    if record and state.initial and changed_sites(state.initial, record, is_central=rules.is_central):
        return replace(found, is_initial_of_other_records=True)
    return replace(found, initial=initial.estimate)


def _generated(state: State, score: AnswerScore, sites: frozenset[str], *, is_noised: bool = False) -> MainScore:
    return MainScore(
        StoppingRules(score.metric, is_central=all(state.clients[name].profile.evaluates_only for name in sites)),
        state.result_round,
        score.after,
        num_examples=0 if is_noised else score.num_records,
        chance=score.baseline,
        chance_margin=score.baseline_margin,
        is_noised=is_noised,
        initial=score.before,
        sites=sites,
        is_generated=True,
    )


def _answers_by_site(state: State, score: MainScore) -> Iterator[MainScore]:
    scoring = scoring_of(state)
    for name, values in scoring.by_site.items() if scoring else ():
        for own in stored_scores(values, headline=score.rules.metric):
            if own.metric == score.rules.metric:
                yield _generated(state, own, frozenset({name}))


def _evaluations_by_site(state: State, score: MainScore) -> Iterator[MainScore]:
    """A metric of the pooled class counts has no value by site, so one that the sites report stands in."""
    if (record := state.record_of(score.round)) is None:
        return
    reported = {metric for *_, result in record.evaluations for metric in result.metrics}
    stand_ins = (replace(score.rules, metric=name, is_larger_better=True) for name in ("accuracy", "f1"))
    rules = next((each for each in (score.rules, *stand_ins) if each.metric in reported), score.rules)
    for name, rank, result in record.evaluations:
        own = replace(record, evaluations=((name, rank, replace(result, is_copy=False)),), pooled=(), sums={})
        if name != NO_NAME and (found := _measured_at_sites(own, rules)):
            yield found


def _measured_at_sites(record: RoundRecord | None, rules: StoppingRules) -> MainScore | None:
    found = _measured(record, rules)
    return replace(found, sites=sites_in_score(record, is_central=rules.is_central)) if found and record else None


def _measured(record: RoundRecord | None, rules: StoppingRules) -> MainScore | None:
    if record is None or isnan(value := counted_value(record, rules)):
        return None
    name = rules.metric
    pooled = record.pooled_of(is_central=rules.is_central)
    metrics = pooled.metrics if pooled and name in pooled.metrics else {}
    if {LOW, HIGH} <= metrics.keys():
        estimate = Estimate(value, metrics[LOW], metrics[HIGH])
        return MainScore(rules, record.number, estimate, chance=metrics.get(CHANCE), is_noised=True)
    count = counted_examples(record, rules)
    chance = metrics.get(TARGET_SD) if name == "rmse" else _BY_CHANCE.get(name)
    if name in BASELINES:
        chance = _constant_answer(record, rules)
    score = MainScore(rules, record.number, Estimate(value), count, chance)
    if pooled and pooled.report_json and name in (report := _parsed(pooled.report_json))["metrics"]:
        score = replace(score, chance=report["baseline"].get(name))
        if (counted := Estimate(**report["metrics"][name])).value == value:  # the counts may cover fewer records
            return replace(score, estimate=counted, is_approximate=report["is_reduced"])
    if count and name in (*PERCENTAGES, ROUGE_L) and 0 <= value <= 1:
        # A record's share of right tokens or words varies at most as much as one trial does.
        estimate = replace(wilson(value * count, count), value=value)
        return replace(score, estimate=estimate, is_approximate=name not in _ONE_TRIAL_PER_RECORD)
    if count and name == "rmse":
        factor = exp(_Z / sqrt(2 * count))  # for normally distributed errors
        return replace(score, estimate=Estimate(value, value / factor, value * factor), is_approximate=True)
    num_records, squares = record.sums.get(LOSS_SPREAD.name, (0.0, 0.0))
    if count and name == LOSS and num_records > 1:
        half = _Z * sqrt(squares / (num_records - 1) / count)
        estimate = Estimate(value, max(0.0, value - half), value + half)
        return replace(score, estimate=estimate, is_approximate=round(num_records) != count)
    return score


def _constant_answer(record: RoundRecord, rules: StoppingRules) -> float | None:
    """Return a metric's baseline, unless it is known to lack some of the metric's records."""
    own = replace(rules, metric=BASELINES[rules.metric])
    value = counted_value(record, own)
    is_complete = not record.withheld and counted_examples(record, own) == counted_examples(record, rules)
    return value if is_complete and not isnan(value) else None


@lru_cache(maxsize=4)
def _parsed(report_json: str) -> Mapping[str, Any]:
    report = json.loads(report_json)
    return {key: report[key] for key in ("metrics", "baseline", "is_reduced")}
