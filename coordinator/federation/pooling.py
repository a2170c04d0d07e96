"""Metrics of the pooled predictions, computed from the clients' class counts and sums when an evaluation closes.

Clients with the same test records count once. The state keeps full reports only for the latest and the best round.
"""

import json
from base64 import b64decode
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from math import fsum

from raflora.common.reports.combined_metrics import combined_metrics
from raflora.common.reports.counts import MAX_COUNT_BYTES, CountsStatus, add_counts, decode_counts
from raflora.common.reports.knowledge import FACT_COUNTS, Knowledge
from raflora.common.reports.report import class_coverage, report_of
from raflora.common.reports.sums import ANSWER_SCORES, Sums, add_sums, joined_scores
from raflora.common.telemetry.metric_names import POOLED
from raflora.coordinator.federation.leaving import NO_NAME
from raflora.coordinator.federation.rounds import (
    Assignment,
    Audit,
    Evaluation,
    Kind,
    Pooled,
    RoundRecord,
    Scoring,
    SecureSum,
)
from raflora.coordinator.federation.state import Membership, State

MAX_ROUND_BYTES = 2 << 20  # of all clients' counts, which bounds the journal and the time to close an evaluation
_MIN_COUNT_BYTES = 2 << 10


@dataclass(frozen=True)
class EvaluationClosed:
    """The journal event for an evaluation that closed with the results received so far."""

    evaluated_at: float
    pooled: tuple[Pooled, ...] = ()
    copies: tuple[str, ...] = ()  # the clients that evaluated on the same records as another
    sums: Sums = field(default_factory=dict)
    secure: SecureSum | None = None
    # An earlier evaluation had other clients, so `best_after` compares the two sets. It is journaled, so that a
    # replay chooses the adapters that were kept.
    has_other_sites: bool = False
    has_new_records: bool = False  # a client's test records differ from those of its evaluation before

    @classmethod
    def of(
        cls, state: State, now: float, secure: SecureSum | None = None, totals: Sequence[Evaluation] = ()
    ) -> EvaluationClosed:
        """Close the open evaluation, pooling what it has received with the `totals` of its secure sum."""
        copies = () if state.open and state.open.quantity else copies_in(state)  # their other records differ
        clear = _weighted_scores(state) if state.is_scoring else [result.sums for result in _readable(state, copies)]
        clear += [Knowledge.of(result.sums).sums for one, result in _evaluated(state) if _is_copy(one, result, copies)]
        sums = add_sums(_in_one_format([*clear, *(total.sums for total in totals)]))
        pooled = pooled_in(state, copies, totals)
        return cls(now, pooled, copies, sums, secure, _has_other_sites(state), _has_new_records(state))

    def audit_in(self, state: State) -> Audit:
        """Return the outcome of the open round for a requested quantity."""
        name = state.open.quantity if state.open else ""
        secure = self.secure or SecureSum()
        values = tuple(self.sums.get(name, ()))
        clear = (one.client_id for one, result in _evaluated(state) if len(result.sums.get(name, ())) == len(values))
        tested = sorted({*clear, *secure.counted})
        return Audit(state.adapter_round, tuple(tested) if values else (), values, secure.withheld)

    def scoring_in(self, state: State) -> Scoring:
        """Return the outcome of the open scoring."""
        found = self.audit_in(state)
        clear = {
            one.client_id: joined_scores(result.sums) for one, result in _evaluated(state) if _score_size(result.sums)
        }
        by_site = {name: clear[name] for name in found.tested if name in clear}
        sums = self.sums if found.values else {}
        return Scoring(state.result_round, state.round, found.tested, sums, found.withheld, by_site)

    def evaluations_in(self, state: State) -> tuple[tuple[str, int, Evaluation], ...]:
        """Return the open round's evaluations as its record keeps them."""
        found = []
        counted = set(self.secure.counted if self.secure else ())
        for assignment, result in _evaluated(state):
            name = assignment.client_id
            status = result.counts_status
            status = CountsStatus.NOT_SUMMED.value if status == CountsStatus.SUMMED and name not in counted else status
            kept = replace(result, counts="", sums={}, counts_status=status, is_copy=name in self.copies)
            has_withdrawn = state.clients[name].membership is Membership.WITHDRAWN  # during the secure sum
            found.append((NO_NAME if has_withdrawn else name, assignment.rank, kept))
        return tuple(found)


def max_count_bytes(state: State) -> int:
    """Return the size limit of one client's counts in the open evaluation."""
    cohort = len(state.open.assignments) if state.open is not None and state.open.kind is Kind.EVALUATE else 1
    return max(_MIN_COUNT_BYTES, min(MAX_COUNT_BYTES, MAX_ROUND_BYTES // max(1, cohort)))


def copies_in(state: State) -> tuple[str, ...]:
    """Return the clients that evaluated on the same records as another. One with counts and the highest rank counts."""
    seen = set[tuple[str, bool, int]]()
    copies = list[str]()
    for assignment, result in sorted(_evaluated(state), key=lambda both: (not both[1].counts, -both[0].rank)):
        data = state.clients[assignment.client_id].profile.data
        if data is not None and data.test_digest:
            key = (data.test_digest, result.is_central, result.num_examples)
            if key in seen:
                copies.append(assignment.client_id)
            seen.add(key)
    return tuple(sorted(copies))


def pooled_in(state: State, copies: Sequence[str], totals: Sequence[Evaluation] = ()) -> tuple[Pooled, ...]:
    """Return the pooled metrics of the training clients and of the evaluators, as far as they sent counts or sums."""
    results = [*_readable(state, copies), *totals]
    pooled = []
    for is_central in (False, True):
        own = [result for result in results if result.is_central == is_central]
        summed = combined_metrics([(result.num_examples, result.metrics) for result in own])
        means = _means(own, totals) if totals and not is_central else {}  # otherwise the record has every site's own
        if parts := [decode_counts(b64decode(result.counts)) for result in own if result.counts]:
            report = report_of(add_counts(parts))
            metrics = {name: estimate.value for name, estimate in report.metrics.items()}
            if report.is_reduced or len(parts) < len(own):
                # A metric that the clients report themselves covers more records than these counts do.
                metrics = {name: value for name, value in metrics.items() if all(name not in r.metrics for r in own)}
            if class_coverage([one.support for one in report.classes], is_reduced=report.is_reduced):
                # These would ignore the withheld classes. Without them, the loss selects the best adapter.
                metrics = {name: value for name, value in metrics.items() if name not in POOLED}
            num_examples = sum(result.num_examples for result in own if result.counts)
            text = json.dumps(asdict(report), separators=(",", ":"))
            pooled.append(Pooled(is_central, num_examples, means | metrics | summed, text))
        elif summed := means | summed:
            pooled.append(Pooled(is_central, sum(result.num_examples for result in own if result.metrics), summed))
    return tuple(pooled)


def without_old_reports(history: Sequence[RoundRecord], best_round: int) -> tuple[RoundRecord, ...]:
    """Drop the full reports of all rounds but the best and the latest that has one. Their metrics stay."""
    kept = (best_round, next((record.number for record in reversed(history) if record.pooled), 0))
    return tuple(
        replace(record, pooled=tuple(replace(one, report_json="") for one in record.pooled))
        if record.number not in kept and any(one.report_json for one in record.pooled)
        else record
        for record in history
    )


def _is_copy(assignment: Assignment, result: Evaluation, copies: Sequence[str]) -> bool:
    """Return whether a client has facts of its own, but another client's test records."""
    return assignment.client_id in copies and FACT_COUNTS in result.sums


def _weighted_scores(state: State) -> list[Sums]:
    """Let sites with the same test questions share one site's weight. Their answers can differ, so all must count."""
    found = []
    for assignment, result in _evaluated(state):
        data = state.clients[assignment.client_id].profile.data
        if result.sums:
            found.append(((data and data.test_digest) or assignment.client_id, result.sums))
    sharers = Counter(key for key, _ in found)
    return [{name: tuple(value / sharers[key] for value in sums[name]) for name in sums} for key, sums in found]


def _in_one_format(parts: Sequence[Sums]) -> list[Sums]:
    """Leave out stored answer scores without baselines if others have them, since they count other records."""
    size = max(map(_score_size, parts), default=0)
    return [part for part in parts if _score_size(part) in (0, size)]


def _score_size(sums: Sums) -> int:
    return len(sums.get(ANSWER_SCORES, ()))


def _has_new_records(state: State) -> bool:
    if state.open is None or state.open.quantity:
        return False
    unmatched = {assignment.client_id: result.records for assignment, result in _evaluated(state)}
    for record in filter(None, (*reversed(state.history), state.initial)):
        if not unmatched:
            break
        if any(unmatched.pop(name, result.records) != result.records for name, _, result in record.evaluations):
            return True
    return False


def _has_other_sites(state: State) -> bool:
    if state.open is None or state.open.quantity:
        return False
    names = {assignment.client_id for assignment, _ in _evaluated(state)}
    earlier = (record for record in (state.initial, *state.history) if record is not None and record.evaluations)
    return any(record.has_other_sites or {name for name, *_ in record.evaluations} != names for record in earlier)


def _evaluated(state: State) -> list[tuple[Assignment, Evaluation]]:
    assignments = state.open.assignments if state.open is not None else ()
    return [(one, one.evaluation) for one in assignments if one.evaluation is not None]


def _readable(state: State, copies: Sequence[str]) -> list[Evaluation]:
    return [result for one, result in _evaluated(state) if one.client_id not in copies and not result.is_summed]


def _means(results: Sequence[Evaluation], totals: Sequence[Evaluation]) -> dict[str, float]:
    """Return the weighted mean over the results of each metric that the totals have."""
    having = {name: [one for one in results if name in one.metrics] for total in totals for name in total.metrics}
    return {
        name: fsum(one.metrics[name] * one.num_examples for one in own) / sum(one.num_examples for one in own)
        for name, own in having.items()
    }
