"""The total of the sites' data summaries, and the problems that they reveal before training. All functions are pure.

A withheld count is unknown, so it is reported as withheld, not as small.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from raflora.common.reports.data_summary import WITHHELD, DataSummary
from raflora.common.text.formatting import some_and_count

_SHOWN = 5  # names in a sentence
_MOSTLY = 0.5
# Fractions of a site's records.
_MANY_DUPLICATES = 0.1
_MANY_EMPTY = 0.01
_RARE = 0.05  # a class is rare below this fraction of the largest class
_FEW_TEST_EXAMPLES = 10  # with fewer, the 95 % interval of a sensitivity can be wider than 50 points
_FAR = 0.5  # total variation distance: half of a site's records would have to change class or length bin
_MAX_COMPARED = 64  # other sites with which a site is compared


@dataclass(frozen=True)
class SiteData:
    """A site and its summary. A site that sent none has an empty one."""

    client_id: str
    summary: DataSummary
    evaluates_only: bool = False


def total_of(sites: Sequence[SiteData]) -> DataSummary:
    """Add up the training sites' summaries. A sum with a withheld part is a lower bound, or withheld if it is 0."""
    parts = [site.summary for site in sites if not site.evaluates_only]
    distinct_tests = {part.test_digest or place: part for place, part in enumerate(parts) if part.test_class_counts}
    return DataSummary(
        num_records=sum(part.num_records for part in parts),
        class_counts=_column_sums([part.class_counts for part in parts]),
        test_class_counts=_column_sums([part.test_class_counts for part in distinct_tests.values()]),
        lengths=_column_sums([part.lengths for part in parts]),
        num_truncated=_sum([part.num_truncated for part in parts]),
        num_empty=_sum([part.num_empty for part in parts]),
        num_duplicates=_sum([part.num_duplicates for part in parts]),
    )


def findings_of(sites: Sequence[SiteData], names: Sequence[str]) -> list[str]:
    """Return a sentence for each problem in the federation's data, the most harmful first."""
    training = [site for site in sites if not site.evaluates_only]
    own = [f"{site.client_id}: {finding}" for site in sites for finding in site_findings(site.summary)]
    return [*_class_findings(training, names), *_copies(sites), *_outliers(training), *own]


def site_findings(summary: DataSummary) -> Iterator[str]:
    """Yield the problems that one site's summary shows by itself."""
    records = max(1, summary.num_records)
    if summary.num_truncated > _MOSTLY * records:
        yield (
            f"{summary.num_truncated / records:.0%} of the texts are truncated at {summary.max_length} tokens, so the "
            "model does not see their ends; raise data.max_length if the model allows it"
        )
    if summary.num_duplicates > _MANY_DUPLICATES * records:
        yield f"{summary.num_duplicates / records:.0%} of the records are duplicates, which inflate the site's weight"
    if summary.num_empty > _MANY_EMPTY * records:
        yield f"{summary.num_empty / records:.0%} of the records are empty"


def _sum(counts: Sequence[int]) -> int:
    return sum(count for count in counts if count > 0) or (WITHHELD if WITHHELD in counts else 0)


def _column_sums(rows: Sequence[tuple[int, ...]]) -> tuple[int, ...]:
    return tuple(_sum(column) for column in zip(*filter(None, rows), strict=True))


def _listed(names: Sequence[str]) -> str:
    return some_and_count(names, _SHOWN)


def _class_findings(sites: Sequence[SiteData], names: Sequence[str]) -> Iterator[str]:
    # A stored summary can have fewer counts than there are classes.
    known = {s.client_id: s.summary.class_counts for s in sites if len(s.summary.class_counts) == len(names)}
    if not (known and names):
        return
    site = "site" if len(known) == len(sites) else "reporting site"
    holders = [[who for who, counts in known.items() if counts[index]] for index in range(len(names))]
    if absent := [name for name, found in zip(names, holders, strict=True) if not found]:
        yield f"no {site} has training examples of {_listed(absent)}, so the model cannot learn to find them"
    for who, counts in known.items() if len(known) > 1 else ():
        if own := [name for name, found in zip(names, holders, strict=True) if found == [who]]:
            yield f"only one {site}, {who}, has training examples of {_listed(own)}"
        if lacking := [name for name, count, found in zip(names, counts, holders, strict=True) if found and not count]:
            yield f"{who} has no training examples of {_listed(lacking)}"
    total = total_of(sites)
    largest = max(total.class_counts)
    num_all = sum(count for count in total.class_counts if count > 0)
    pairs = zip(names, total.class_counts, strict=True)
    if rare := [f"{name} ({count / num_all:.1%})" for name, count in pairs if 0 < count < _RARE * largest]:
        yield f"rare classes: {_listed(rare)}; judge the model by their sensitivity and precision, not by accuracy"
    untold = _withheld([one.summary.test_class_counts for one in sites], names)
    for split, withheld in (("training", _withheld(list(known.values()), names)), ("test", untold)):
        if withheld:
            yield (
                f"the {split} counts of {_listed(withheld)} are withheld by a site's policy; at least one of these "
                "classes has very few examples there"
            )
    tested = zip(names, total.test_class_counts, holders, strict=False)
    if few := [name for name, count, found in tested if found and count < _FEW_TEST_EXAMPLES and name not in untold]:
        yield (
            f"fewer than {_FEW_TEST_EXAMPLES} test examples are reported for {_listed(few)}, too few to measure "
            "sensitivity; raise data.holdout or add test records"
        )


def _withheld(rows: Sequence[tuple[int, ...]], names: Sequence[str]) -> list[str]:
    places = {place for row in rows for place, count in enumerate(row) if count == WITHHELD}
    return [name for place, name in enumerate(names) if place in places]


def _copies(sites: Sequence[SiteData]) -> Iterator[str]:
    for split, effect in (("training", "they add no information"), ("test", "pooled metrics count them once")):
        groups: dict[str, list[str]] = defaultdict(list)
        for site in sites:
            groups[site.summary.test_digest if split == "test" else site.summary.train_digest].append(site.client_id)
        for digest, group in groups.items():
            if digest and len(group) > 1:
                yield f"{_listed(group)} have the same {split} records; {effect}"


def _outliers(sites: Sequence[SiteData]) -> Iterator[str]:
    """Yield the sites whose distribution is far from that of every other site."""
    for what, counts in (
        ("class shares", {site.client_id: site.summary.class_counts for site in sites}),
        ("text lengths", {site.client_id: site.summary.lengths for site in sites}),
    ):
        shares = _shares(counts)
        compared = list(shares.items())[:_MAX_COMPARED]
        distance = _length_distance if what == "text lengths" else _total_variation
        far = [
            who
            for who, own in shares.items()
            if len(shares) > 1 and all(distance(own, theirs) >= _FAR for other, theirs in compared if other != who)
        ]
        if far:
            yield f"the {what} of {_listed(far)} are far from those of every other site"


def _shares(counts: Mapping[str, tuple[int, ...]]) -> dict[str, list[float]]:
    complete = {who: row for who, row in counts.items() if any(row)}
    # Withheld counts are mostly small. A site is skipped if they may not be, because it has at most one other count.
    usable = {who: row for who, row in complete.items() if WITHHELD not in row or sum(n > 0 for n in row) > 1}
    totals = {who: sum(count for count in row if count > 0) for who, row in usable.items()}
    return {who: [max(0, count) / totals[who] for count in row] for who, row in usable.items()}


def _total_variation(one: Sequence[float], other: Sequence[float]) -> float:
    return sum(abs(a - b) for a, b in zip(one, other, strict=True)) / 2


def _length_distance(one: Sequence[float], other: Sequence[float]) -> float:
    """Return 0.5 if the mean bins are 1.5 apart, about a factor of 3. Nearly equal lengths can be in adjacent bins."""
    return abs(sum(place * (a - b) for place, (a, b) in enumerate(zip(one, other, strict=True)))) / 3
