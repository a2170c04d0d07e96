"""The privacy report for a data protection officer: what was sent, the epsilon spent, and what epsilon does not cover.

The report is built from the worker's state folder only, without network access.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from raflora.common.reports.quantities import QUANTITIES
from raflora.worker.agent.privacy.accounting import MIN_NOISE, compute_epsilon
from raflora.worker.agent.privacy.ledger import FILE, LedgerEntry, entries_for_split, entries_in, ledger_file
from raflora.worker.agent.privacy.units import PrivacyUnit
from raflora.worker.migrate import INPUT_MOMENTS, SKETCH
from raflora.worker.policy_config import PrivacyPolicy
from raflora.worker.readers.rows import DataError
from raflora.worker.site_state import egress
from raflora.worker.site_state.split_rule import FILE as RULE_FILE
from raflora.worker.site_state.split_rule import read_rule

PERSONALIZED = (
    "a personalized adapter, which is trained without noise and stays at the site: protect it like the records"
)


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
    joins_without_noise: int = 0  # those that told the number of records exactly or rounded
    basis_sketches: int = 0  # distinct messages
    updates_with_moments: int = 0

    @property
    def has_exact_training_values(self) -> bool:
        """Whether anything from the training records has left without noise, apart from counts."""
        return bool(self.other_updates or self.head_statistics or self.basis_sketches)


@dataclass(frozen=True)
class PrivacyReport:
    """The state of a site's privacy budget."""

    budget: float  # 0: the site does not use differential privacy and never has
    delta: float
    spent: float  # epsilon of all trainings together, at that delta
    trainings: tuple[LedgerEntry, ...]
    left: EgressSummary
    not_covered: tuple[str, ...]  # human-readable descriptions
    unit: str = "record"  # as in PrivacyUnit
    shares_noise: bool = False  # `spent` then rests on the assumption in `disclosure.SHARED_NOISE`
    spent_alone: float | None = 0.0  # if no other site is honest; None: too large to mean anything
    group_by: str = ""  # as in PrivacyUnit
    counts: tuple[LedgerEntry, ...] = ()  # the noised counts, which `spent` includes
    shared_ledger: str = ""  # the file of the worker whose ledger this one uses


def report_on(state_dir: Path, policy: PrivacyPolicy | None, *, unit: PrivacyUnit = PrivacyUnit()) -> PrivacyReport:
    """Build the privacy report. Without `policy`, the budget is taken from the ledger's last entry.

    `unit` is that of the site's settings, which holds where the ledger names none. Raises LedgerDamaged.
    """
    entries = entries_in(state_dir)
    left = _summarize_egress(state_dir)
    last = entries[-1] if entries else None
    delta = (policy.delta if policy else None) or (last.delta if last else 0.0)
    alone = [replace(each, noise=each.own_noise or each.noise) for each in entries]
    counts = tuple(each for each in entries if each.is_count)
    unit = _unit_of(entries, unit)
    file = ledger_file(state_dir)
    return PrivacyReport(
        budget=policy.epsilon if policy else last.epsilon if last else 0.0,
        delta=delta,
        spent=_spent(entries, delta),
        trainings=tuple(each for each in entries if not each.is_count),
        left=left,
        not_covered=(*_not_covered(left, policy, unit), *_of_legacy_split(state_dir, entries)),
        unit=unit.kind,
        shares_noise=any(each.own_noise for each in entries),
        spent_alone=None if any(0 < each.own_noise < MIN_NOISE for each in entries) else _spent(alone, delta),
        group_by=unit.group_by,
        counts=counts,
        shared_ledger="" if file == state_dir / FILE else str(file),
    )


def _unit_of(entries: Sequence[LedgerEntry], of_settings: PrivacyUnit) -> PrivacyUnit:
    """Return the weakest unit among the entries."""
    if not all(each.per_person for each in entries):
        return PrivacyUnit()
    named = [PrivacyUnit(each.unit, each.group_by) for each in entries if each.unit]
    if not named:  # the entries do not say what the groups are
        return PrivacyUnit("group") if entries and of_settings.kind == "record" else of_settings
    if of_settings.group_by and all(one.group_by == of_settings.group_by for one in named):
        return of_settings  # the site may have confirmed since that these groups are persons
    return next((one for one in named if one.kind != "person"), named[-1])


def _of_legacy_split(state_dir: Path, entries: Sequence[LedgerEntry]) -> tuple[str, ...]:
    """Return what the budget of a site with the legacy split does not cover."""
    with suppress(DataError):  # the worker reports it
        if any(each.is_count for each in entries) and not (state_dir / RULE_FILE).exists():
            return ()  # a custom training script makes its own split
        if entries and read_rule(state_dir).is_legacy:
            moves = "" if all(each.query for each in entries) else ", and on which others are held out"
            return (f"one record's effect on how the others are read{moves}: the split is that of an earlier release",)
    return ()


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
    exact = [entry for entry in entries if entry["kind"] == "join" or not egress.is_private(entry)]
    statistics = {entry["digest"]: entry["words"] for entry in exact if entry["kind"] == egress.STATISTICS}
    return EgressSummary(
        private_updates=private,
        other_updates=len(updates) - private,
        update_bytes=sum(entry["size_bytes"] for entry in updates),
        evaluations=sum(entry["kind"] == "evaluation" for entry in exact),
        noised_sums=len(entries) - len(exact) - private,
        joins_without_noise=sum(entry["kind"] == "join" and not entry.get("training") for entry in entries),
        metrics=tuple(sorted({name for entry in entries for name in entry["metrics"]})),
        unreadable_lines=unreadable,
        head_statistics=len(statistics),
        masked_head_statistics=sum(words == egress.MASKED for words in statistics.values()),
        basis_sketches=len({entry["digest"] for entry in entries if entry["kind"] == SKETCH}),
        updates_with_moments=sum(INPUT_MOMENTS in entry.get("report", ()) for entry in updates),
        class_counts=sum("confusion" in entry.get("report", ()) for entry in entries),
        data_summaries=sum(bool(entry.get("report", {}).get("num_records")) for entry in entries),
        other_sums=tuple(
            n for n, one in QUANTITIES.items() if one.size and any(n in e.get("report", ()) for e in exact)
        ),
    )


def _not_covered(left: EgressSummary, policy: PrivacyPolicy | None, unit: PrivacyUnit) -> tuple[str, ...]:
    found = []
    if left.other_updates:
        found.append(f"updates that were trained without differential privacy: {left.other_updates}")
    if left.head_statistics:
        summed = ", only as part of a secure sum" if left.masked_head_statistics == left.head_statistics else ""
        found.append(f"head statistics: the number of records and the mean features of each class{summed}")
    if left.basis_sketches:
        found.append("a basis sketch: it reveals most words of a sample of the training records")
    if left.updates_with_moments:
        found.append(f"updates that hold or reveal the moments of the records' inputs: {left.updates_with_moments}")
    if left.joins_without_noise or policy is None or policy.num_examples == "exact":
        found.append("the number of this site's records, which was sent without noise")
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
        PERSONALIZED,
        "training on the same records by other workers, unless they share this ledger (privacy_ledger)",
        "a person's records that lack a group or have different ones"
        if unit.kind == "person"
        else f"several records of the same person: each {unit} is protected separately",
    )
    return tuple(found)
