"""The privacy report for a data protection officer: what was sent, the epsilon spent, and what epsilon does not cover.

The report is built from the worker's state folder only, without network access.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from raflora.common.reports.quantities import QUANTITIES
from raflora.worker import egress
from raflora.worker.agent.privacy.accounting import MIN_NOISE, compute_epsilon
from raflora.worker.agent.privacy.ledger import LedgerEntry, entries_for_split, trainings_in
from raflora.worker.config import PrivacyPolicy


@dataclass(frozen=True)
class EgressSummary:
    """A summary of what has left the site, according to its egress log."""

    private_updates: int = 0
    other_updates: int = 0  # trained without differential privacy: no epsilon covers them
    update_bytes: int = 0
    evaluations: int = 0
    metrics: tuple[str, ...] = ()  # names of all metrics ever sent
    unreadable_lines: int = 0
    head_statistics: int = 0  # distinct messages
    masked_head_statistics: int = 0  # those of them that the coordinator sees only in a sum
    class_counts: int = 0  # evaluations that came with class counts
    data_summaries: int = 0
    other_sums: tuple[str, ...] = ()  # names of the further sums over sites ever sent
    noised_sums: int = 0  # for a private head and of test counts; `evaluations` and `head_statistics` exclude them


@dataclass(frozen=True)
class PrivacyReport:
    """The state of a site's privacy budget."""

    budget: float  # 0: the site does not use differential privacy and never has
    delta: float
    spent: float  # epsilon of all trainings together, at that delta
    trainings: tuple[LedgerEntry, ...]
    left: EgressSummary
    not_covered: tuple[str, ...]  # human-readable descriptions
    unit: str = "record"  # or "person"
    shares_noise: bool = False  # `spent` then rests on the assumption in `disclosure.SHARED_NOISE`
    spent_alone: float | None = 0.0  # if no other site is honest; None: too large to mean anything


def report_on(state_dir: Path, policy: PrivacyPolicy | None, *, has_groups: bool = False) -> PrivacyReport:
    """Build the privacy report. Without `policy`, the budget is taken from the ledger's last entry.

    `has_groups` says whether an empty ledger will be per person. Raises LedgerDamaged.
    """
    trainings = trainings_in(state_dir)
    left = _summarize_egress(state_dir)
    last = trainings[-1] if trainings else None
    budget = policy.epsilon if policy else last.epsilon if last else 0.0
    delta = (policy.delta if policy else None) or (last.delta if last else 0.0)
    alone = [replace(each, noise=each.own_noise or each.noise) for each in trainings]
    spent_alone = None if any(0 < each.own_noise < MIN_NOISE for each in trainings) else _spent(alone, delta)
    per_person = trainings[0].per_person if trainings else has_groups
    shares = any(each.own_noise for each in trainings)
    not_covered = _not_covered(left, policy, per_person=per_person)
    unit = "person" if per_person else "record"
    return PrivacyReport(
        budget, delta, _spent(trainings, delta), trainings, left, not_covered, unit, shares, spent_alone
    )


def _spent(trainings: Sequence[LedgerEntry], delta: float) -> float:
    """Return the epsilon of a unit of the training split or of the test split, whichever is larger."""
    sides = [
        entries_for_split(trainings, trainings[-1].split, is_test=is_test) for is_test in (False, True) if trainings
    ]
    return max((compute_epsilon([each.cost for each in side], delta) for side in sides), default=0.0)


def _summarize_egress(state_dir: Path) -> EgressSummary:
    entries, unreadable = egress.read_entries(state_dir)
    updates = [entry for entry in entries if entry["kind"] == "update"]
    private = sum(egress.is_private(entry) for entry in updates)
    exact = [entry for entry in entries if not egress.is_private(entry)]
    statistics = {entry["digest"]: entry["words"] for entry in exact if entry["kind"] == egress.STATISTICS}
    return EgressSummary(
        private_updates=private,
        other_updates=len(updates) - private,
        update_bytes=sum(entry["size_bytes"] for entry in updates),
        evaluations=sum(entry["kind"] == "evaluation" for entry in exact),
        noised_sums=len(entries) - len(exact) - private,
        metrics=tuple(sorted({name for entry in entries for name in entry["metrics"]})),
        unreadable_lines=unreadable,
        head_statistics=len(statistics),
        masked_head_statistics=sum(words == egress.MASKED for words in statistics.values()),
        class_counts=sum("confusion" in entry.get("report", ()) for entry in entries),
        data_summaries=sum(bool(entry.get("report", {}).get("num_records")) for entry in entries),
        other_sums=tuple(
            n for n, one in QUANTITIES.items() if one.size and any(n in e.get("report", ()) for e in exact)
        ),
    )


def _not_covered(left: EgressSummary, policy: PrivacyPolicy | None, *, per_person: bool = False) -> tuple[str, ...]:
    found = []
    if left.other_updates:
        found.append(f"updates that were trained without differential privacy: {left.other_updates}")
    if left.head_statistics:
        summed = ", only as part of a secure sum" if left.masked_head_statistics == left.head_statistics else ""
        found.append(f"head statistics: the number of records and the mean features of each class{summed}")
    how = f" ({policy.num_examples})" if policy else ""
    found.append(f"the number of this site's records{how}, which is sent with every update")
    if left.metrics:
        found.append(f"metrics that were sent: {', '.join(left.metrics)}")
    if left.evaluations:
        found.append(f"evaluations on this site's test records: {left.evaluations}")
    if left.class_counts:
        found.append(f"evaluations with a confusion matrix and score histograms: {left.class_counts}")
    if left.data_summaries:
        found.append("a data summary: counts of records by class and by length")
    found += (f"sums over the test records, for {QUANTITIES[name].title}" for name in left.other_sums)
    found += (
        "how long a training took, and whether it failed",
        "a personalized adapter, which is trained without noise and stays at the site: protect it like the records",
        "training on the same records by other workers or with other state folders",
        "a person's records that lack a group or have different ones"
        if per_person
        else "several records of the same person: each record is protected separately",
    )
    return tuple(found)
