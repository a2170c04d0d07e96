"""An experiment's findings as sentences, unfavorable ones first: where raFLoRA loses, diverges or costs more. Pure.

Every sentence is computed from this experiment's rows and claims nothing beyond them. A difference is significant if
there are at least three seeds and the 95 % Student's t interval of the differences, paired by seed, excludes zero. Only
arms with the same settings are compared. The main findings cover plain raFLoRA and its best variant; the others are
marked as details.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from raflora.simulation.report.stages import by_setting, have_one_rate
from raflora.simulation.report.summary import (
    MIN_SEEDS,
    ArmSummary,
    Difference,
    Spread,
    difference,
    difference_at_rank,
    rivals_of,
)
from raflora.simulation.results import ALONE, POOLED, WITHOUT_FEDERATION
from raflora.simulation.schedule import SAME, TuningChoice

OURS = "raflora"
SAME_BYTES = 1.05  # downloads within this factor of each other count as equal
FEW_ROUNDS = 3
NO_GAP_POINTS = 1.0  # a smaller gap between the lowest-rank and highest-rank references means that rank hardly matters
HEADLINES_OF_A_KIND = 3  # the maximum number of main findings of one kind about failing arms; the rest are details


@dataclass(frozen=True)
class Finding:
    """One sentence, and whether it counts against raFLoRA or against the reliability of the results."""

    sentence: str
    is_against: bool
    is_detail: bool = False  # shown only in the full list


def findings_of(summaries: Sequence[ArmSummary], choices: Sequence[TuningChoice] = ()) -> tuple[Finding, ...]:
    """Return the findings for one stage's arms: unfavorable ones first, and details last within each kind."""
    found = [*_about_unfinished(summaries), *_about_divergence(summaries)]
    for of_setting in by_setting(summaries).values():
        federations = [each for each in of_setting if each.method not in WITHOUT_FEDERATION]
        found += [*_about_raflora(federations), *_against_local_only(of_setting), *_against_pooled(of_setting)]
        found += _about_ranks([each for each in federations if each.is_reference and each.accuracy.n])
    found += [*_about_rounds(summaries), *_about_trust(summaries), *_about_tuning(summaries, choices)]
    return tuple(sorted(found, key=lambda finding: (not finding.is_against, finding.is_detail)))


def best_and_worst(summaries: Sequence[ArmSummary]) -> Mapping[str, tuple[str, str]]:
    """Return the best and worst mixed-rank arm of one setting, per metric. A tied or incomplete arm is never best."""
    rivals = rivals_of(summaries)
    measures: Mapping[str, Callable[[ArmSummary], float]] = {
        "accuracy": lambda each: -each.accuracy.mean,
        "own ranks": lambda each: -each.own_ranks.mean,
        "effective rank": lambda each: -each.effective_rank.mean,
        "download": lambda each: each.download_bytes,
    }
    found = {}
    for name, measure in measures.items():
        ordered = sorted((each for each in rivals if math.isfinite(measure(each))), key=measure)
        if len(ordered) < 2 or measure(ordered[0]) == measure(ordered[1]):
            continue
        gap = difference(ordered[0], ordered[1])
        is_significant = {"accuracy": gap.is_clear, "own ranks": gap.at_own_ranks.is_clear}
        if not is_significant.get(name, True):
            continue
        found[name] = (ordered[0].arm, ordered[-1].arm)
    return found


def _about_raflora(summaries: Sequence[ArmSummary]) -> Iterator[Finding]:
    """Yield the findings on the raFLoRA arms of one setting. Only arms with the same `level` are compared."""
    measured = [each for each in summaries if each.accuracy.n]
    for level in sorted({each.level for each in measured}):
        peers = [each for each in measured if each.level == level]
        ours = [each for each in peers if each.method == OURS]
        if not ours:
            continue
        plain = next((each for each in ours if each.census.is_plain), ours[0])
        variants = sorted((each for each in ours if each is not plain), key=lambda each: -each.accuracy.mean)
        others = [each for each in peers if each.method != OURS]
        for arm in (plain, *variants):
            is_featured = arm in (plain, *variants[:1])
            for finding in (*_against_rivals(arm, others), *_by_rank(arm, others)):
                # For the best variant, show only unfavorable findings; the others are close to plain raFLoRA's.
                is_shown = arm is plain or (is_featured and finding.is_against)
                yield replace(finding, is_detail=not is_shown)
        if variants:
            yield _best_variant(plain, variants[0])
        if not level:
            for reference in (each for each in measured if each.is_reference):
                yield from _against_reference(plain, reference)


def _against_local_only(summaries: Sequence[ArmSummary]) -> Iterator[Finding]:
    """Compare the first raFLoRA arm with local-only training, as the mean over all clients."""
    for arm in [each for each in summaries if each.method == OURS][:1]:
        for alone in (each for each in summaries if each.method == ALONE):
            if (gap := difference(arm, alone).at_own_ranks).n:
                yield Finding(
                    f"On the shared test data, the average client scores {_points(gap)} with {arm.arm} over local-only "
                    f"training ({alone.arm}){'' if gap.is_clear else ', not significant'}. "
                    "To compare on each client's own records, add --set home.test=0.2.",
                    not gap.is_clear or gap.mean < 0,
                )


def _against_pooled(summaries: Sequence[ArmSummary]) -> Iterator[Finding]:
    """Compare the first raFLoRA arm with pooled training, as the mean over all clients."""
    for arm in [each for each in summaries if each.method == OURS][:1]:
        for pooled in (each for each in summaries if each.method == POOLED and each.own_ranks.mean > 0):
            if (gap := difference(arm, pooled).at_own_ranks).n:
                yield Finding(
                    f"{arm.arm} reaches {arm.own_ranks.mean / pooled.own_ranks.mean:.2f} times the score of training "
                    f"on pooled data ({pooled.arm}): {_points(gap)}{'' if gap.is_clear else ', not significant'}.",
                    gap.mean < 0,
                )


def _against_rivals(arm: ArmSummary, rivals: Sequence[ArmSummary]) -> Iterator[Finding]:
    """Yield one sentence per verdict, listing all the rivals that it applies to."""
    against = [(rival, difference(rival, arm)) for rival in rivals]
    unpaired = [rival.arm for rival, found in against if not found.difference.n]
    if unpaired:
        yield Finding(f"No seed finished by both {arm.arm} and {_listed(unpaired)}: no comparison.", True)
    against = [(rival, found) for rival, found in against if found.difference.n]
    above = [pair for pair in against if pair[1].is_clear and pair[1].difference.mean > 0]
    below = [pair for pair in against if pair[1].is_clear and pair[1].difference.mean < 0]
    level = [pair for pair in against if not pair[1].is_clear]
    if above:
        yield Finding(f"Above {arm.arm}: {_named(arm, above)}.", True)
    if level:
        yield Finding(f"Not significantly different from {arm.arm}: {_named(arm, level)}.", True)
    if below:
        yield Finding(f"Below {arm.arm}: {_named(arm, below)}.", False)
    yield from _at_own_ranks(arm, [found for _, found in against])


def _named(arm: ArmSummary, pairs: Iterable[tuple[ArmSummary, Difference]]) -> str:
    ordered = sorted(pairs, key=lambda pair: -pair[1].difference.mean)
    return "; ".join(
        f"{rival.arm} ({_points(found.difference)}{_wins(found)}{_cost(rival, arm)})" for rival, found in ordered
    )


def _wins(found: Difference) -> str:
    return "" if found.is_clear else f", higher in {found.wins} of {_seeds(found.difference.n)}"


def _at_own_ranks(arm: ArmSummary, found: Sequence[Difference]) -> Iterator[Finding]:
    """Compare the mean accuracy of the slices that clients receive, which is what heterogeneous clients get."""
    known = sorted((each for each in found if each.at_own_ranks.n), key=lambda each: -each.at_own_ranks.mean)
    verdicts = {
        f"above {arm.arm}": [each for each in known if each.at_own_ranks.is_clear and each.at_own_ranks.mean > 0],
        f"not significantly different from {arm.arm}": [each for each in known if not each.at_own_ranks.is_clear],
        f"below {arm.arm}": [each for each in known if each.at_own_ranks.is_clear and each.at_own_ranks.mean < 0],
    }
    clauses = [
        f"{verdict}: {', '.join(f'{each.arm} ({_points(each.at_own_ranks)})' for each in those)}"
        for verdict, those in verdicts.items()
        if those
    ]
    if clauses and not arm.is_reference:
        is_against = any(not each.at_own_ranks.is_clear or each.at_own_ranks.mean > 0 for each in known)
        yield Finding(f"At the clients' own ranks, {'; '.join(clauses)}.", is_against)


def _by_rank(arm: ArmSummary, rivals: Sequence[ArmSummary]) -> Iterator[Finding]:
    """Yield the client ranks whose slice is significantly more accurate under a rival."""
    clauses = []
    for rank, ours in arm.accuracy_at_rank.items():
        gaps = {rival.arm: difference_at_rank(rival, arm, rank) for rival in rivals}
        better = [f"{name} ({_points(gap)})" for name, gap in gaps.items() if gap.is_clear and gap.mean > 0]
        if better and rank != arm.global_rank:
            clauses.append(f"at rank {rank} ({100 * ours.mean:.1f} %) {', '.join(better)}")
    if clauses:
        yield Finding(f"Slices significantly more accurate than {arm.arm}'s: {'; '.join(clauses)}.", True)


def _best_variant(plain: ArmSummary, variant: ArmSummary) -> Finding:
    found = difference(variant, plain)
    gap = f"{_points(found.difference)}{'' if found.is_clear else ', not significant'}"
    if found.at_own_ranks.n:
        certain = "" if found.at_own_ranks.is_clear else ", not significant"
        gap += f"; at the clients' own ranks {_points(found.at_own_ranks)}{certain}"
    return Finding(f"The most accurate variant of {plain.arm} is {variant.arm} ({gap}).", False)


def _against_reference(arm: ArmSummary, reference: ArmSummary) -> Iterator[Finding]:
    gap = difference(reference, arm).difference
    if not gap.n:
        return
    what = f"{reference.arm} (all clients at rank {reference.global_rank})"
    is_low = reference.global_rank <= arm.smallest_rank
    amount = f"{abs(100 * gap.mean):.1f} points"
    if not gap.is_clear:
        yield Finding(
            f"{what} and {arm.arm} do not differ significantly over {_seeds(gap.n)} ({_points(gap)}).", is_low
        )
    elif gap.mean > 0 and is_low:
        yield Finding(f"{what} reaches {amount} more than {arm.arm}: here mixed ranks gain nothing.", True)
    elif gap.mean > 0:
        yield Finding(f"{what} reaches {amount} more than {arm.arm}: the cost of having lower-rank clients.", False)
    elif is_low:
        yield Finding(f"{arm.arm} is {amount} above {what}: the higher ranks contribute.", False)
    else:
        yield Finding(f"{arm.arm} is {amount} above {what}.", False)


def _about_unfinished(summaries: Sequence[ArmSummary]) -> Iterator[Finding]:
    for index, each in enumerate(each for each in summaries if each.lost):
        of = f"{len(each.lost)} of {len(each.lost) + each.finished} runs"
        yield Finding(
            f"{each.arm}: {of} did not finish at learning rate {each.learning_rate:g} ({each.decay}): "
            f"{each.lost[0]}. The means exclude these runs.",
            True,
            index >= HEADLINES_OF_A_KIND,
        )


def _about_divergence(summaries: Sequence[ArmSummary]) -> Iterator[Finding]:
    for index, each in enumerate(each for each in summaries if each.running_away):
        yield Finding(
            f"{each.arm}: in {each.running_away} of {each.finished} finished runs the norm of the global update "
            f"kept doubling while the loss rose: learning rate {each.learning_rate:g} ({each.decay}) is too high "
            "for this arm.",
            True,
            index >= HEADLINES_OF_A_KIND,
        )


def _about_ranks(references: Sequence[ArmSummary]) -> Iterator[Finding]:
    """Yield a finding if a higher rank does not help on this data."""
    if len(references) < 2:
        return
    low = min(references, key=lambda each: each.global_rank)
    high = max(references, key=lambda each: each.global_rank)
    gap = difference(high, low).difference
    if low.global_rank == high.global_rank or not gap.n:
        return
    if gap.is_within(NO_GAP_POINTS / 100):
        yield Finding(
            f"Rank {high.global_rank} for all clients differs by only {_points(gap)} from rank "
            f"{low.global_rank}: rank hardly matters on this data, so no method can gain by preserving it.",
            True,
        )
    elif gap.is_clear and gap.mean < 0:
        yield Finding(
            f"Rank {high.global_rank} for all clients is {-100 * gap.mean:.1f} points below rank "
            f"{low.global_rank}: on this data and at this learning rate, a higher rank hurts.",
            True,
        )


def _about_rounds(summaries: Sequence[ArmSummary]) -> Iterator[Finding]:
    mixed = [each for each in summaries if not each.is_reference]
    if not mixed:
        yield Finding(
            "In every arm all clients have the same rank: no rank can collapse, and raFLoRA equals FlexLoRA.", True
        )
    few: list[ArmSummary] = []
    for of_setting in by_setting(mixed).values():
        # Use the longest arm, because an arm that diverged early does not show how long the others ran.
        if max(each.rounds for each in of_setting) <= FEW_ROUNDS:
            few += of_setting
    if few:
        rounds = max(each.rounds for each in few)
        whose = "" if len(few) == len(mixed) else f" ({_listed([each.arm for each in few])})"
        number = "one round" if rounds == 1 else f"{rounds} rounds"
        yield Finding(f"Only {number}{whose}: the rank collapse that raFLoRA prevents needs more rounds to show.", True)


def _about_trust(summaries: Sequence[ArmSummary]) -> Iterator[Finding]:
    seeds = max((each.accuracy.n for each in summaries), default=0)
    if seeds < MIN_SEEDS:
        number = _seeds(seeds) if seeds else "no seed"
        yield Finding(f"{number[0].upper()}{number[1:]} only: no difference here can be called significant.", True)


def _about_tuning(summaries: Sequence[ArmSummary], choices: Sequence[TuningChoice]) -> Iterator[Finding]:
    if len(summaries) > 1 and summaries[0].stage == SAME:
        values = "one shared value suits" if have_one_rate(summaries) else "the configured values suit"
        yield Finding(f"Learning rates were not tuned here: {values} some arms better than others.", True)
    edge = [f"{each.arm} ({each.learning_rate:g})" for each in choices if each.at_the_edge]
    if edge:
        yield Finding(
            f"Best learning rate at the edge of the grid; a wider grid might do better: {_listed(edge)}.", True
        )
    lost = [each.arm for each in choices if math.isinf(each.validation_accuracy)]
    if lost:
        yield Finding(f"At every learning rate of the grid, a tuning run did not finish: {_listed(lost)}.", True)


def _cost(rival: ArmSummary, arm: ArmSummary) -> str:
    """Describe the rival's download size relative to the arm's; empty if they are about equal."""
    if not (rival.download_bytes > 0 and arm.download_bytes > 0):
        return ""
    ratio = rival.download_bytes / arm.download_bytes
    if ratio > SAME_BYTES:
        return f", at {ratio:.1f} times its download"
    if ratio < 1 / SAME_BYTES:
        return f", at {ratio:.0%} of its download"
    return ""


def _points(gap: Spread) -> str:
    return f"{100 * gap.mean:+.1f} points"


def _seeds(number: int) -> str:
    return "one seed" if number == 1 else f"{number} seeds"


def _listed(words: Sequence[str]) -> str:
    return words[0] if len(words) == 1 else f"{', '.join(words[:-1])} and {words[-1]}"
