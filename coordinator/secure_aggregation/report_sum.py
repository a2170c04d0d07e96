"""Execution of the `SumReports` command: unmasks the secure sum of an evaluation and checks each part of it."""

from dataclasses import replace

from raflora.common.modes import Protection
from raflora.common.privacy.scores import noised_metrics
from raflora.common.reports.counts import ClassCounts, class_names, encode_counts
from raflora.common.reports.data_summary import DataSummary, check_summary
from raflora.common.reports.quantities import (
    CLASS_COUNTS,
    DATA_SUMMARY,
    NOISED_COUNTS,
    QUANTITIES,
    checked_sums,
    from_noised_sum,
)
from raflora.common.reports.sums import Sums, add_sums
from raflora.common.reports.vectors import counts_from, metrics_from, scale_of, summary_from_sums
from raflora.common.secure_aggregation.report_roster import ReportRoster
from raflora.common.secure_aggregation.wide_sum import from_wide_words
from raflora.common.tasks import Target, task_spec
from raflora.coordinator.aggregation.secure_aggregation import wide_totals
from raflora.coordinator.federation.requests import PublishSums
from raflora.coordinator.federation.rounds import Evaluation, SecureSum
from raflora.coordinator.federation.step import SumReports
from raflora.coordinator.global_adapter.head_exchange import stored_sum
from raflora.coordinator.incoming.class_counts import with_counts
from raflora.coordinator.initialization import CoordinatorContext
from raflora.coordinator.secure_aggregation.merging import inputs_of


def sum_reports(command: SumReports, context: CoordinatorContext) -> PublishSums:
    """Return the request that closes the evaluation. Blocking. Raises InvalidRequest if the sum is not plausible."""
    assert command.masked is not None, "an evaluation without a secure sum"  # noqa: S101
    for each in command.inputs:
        context.blobs.verify(each.update.digest)
    inputs = inputs_of(context.known_manifest, command.masked, context.blobs)
    model = context.config.model
    roster = inputs.roster
    num_classes = len(class_names(model.task, model.labels))
    assert isinstance(roster, ReportRoster), "not the roster of an evaluation"  # noqa: S101
    words = wide_totals(inputs, [part.size for part in roster.parts])
    sums = {roster.parts[place].name: tuple(from_wide_words(one).tolist()) for place, one in words.items()}
    is_noised = context.known_manifest.protection is Protection.PRIVATE
    num_examples, metrics = metrics_from(sums, scale_of(model.task, model.labels))
    counts = None
    counted = list[str]()
    requested = command.masked.quantity
    leading = requested or (NOISED_COUNTS.name if is_noised else "")
    if leading in sums:  # no metrics count its records
        members = next(part.members for part in roster.parts if part.name == leading).intersection(inputs.vectors)
        tested = (each.evaluation for each in command.masked.assignments if each.client_id in members)
        num_examples = sum(each.num_examples for each in tested if each)
        counted = sorted(members) if requested else []
    if is_noised and NOISED_COUNTS.name in sums:
        metrics = noised_metrics(sums[NOISED_COUNTS.name], model.task, model.labels)
    totals = [Evaluation(num_examples, metrics, sums=_further_sums(sums, num_examples, is_noised=is_noised))]
    withheld = [roster.withheld(inputs.vectors)]
    if CLASS_COUNTS.name in sums:
        num_counted, counts = counts_from(sums[CLASS_COUNTS.name], num_classes, model.task)
    if counts is not None and counts.is_reduced and not counts.confusion:
        withheld.append("class counts withheld because every site has a class below its policy.min_cell_size")
    elif counts is not None:
        own = with_counts(Evaluation(num_counted), encode_counts(counts), "", context.config)
        totals = [replace(totals[0], counts=own.counts)] if num_counted == num_examples else [*totals, own]
        members = next(part.members for part in roster.parts if part.name == CLASS_COUNTS.name)
        counted = sorted(members.intersection(inputs.vectors))
    data = _summary(sums, counts, command.statistics_digest, context) if DATA_SUMMARY.name in sums else None
    secure = SecureSum("; ".join(filter(None, withheld)), tuple(counted), data)
    return PublishSums(
        command.number, command.attempt, secure, tuple(one for one in totals if one.num_examples or one.sums)
    )


def _further_sums(sums: Sums, num_examples: int, *, is_noised: bool) -> Sums:
    """Return the totals of the quantities without a format of their own. Raises InvalidRequest if one does not fit."""
    further = {name: sums[name] for name, one in QUANTITIES.items() if one.size and name in sums}
    if is_noised:
        return add_sums([from_noised_sum(QUANTITIES[name], values) for name, values in further.items()])
    return checked_sums(further, num_examples, further)


def _summary(
    sums: Sums, counts: ClassCounts | None, statistics_digest: str, context: CoordinatorContext
) -> DataSummary:
    """Return the total data summary. Its class counts come from the sums that already hold them.

    A second sum of the same counts could have other members, and the difference would reveal those.
    """
    model = context.config.model
    layer = context.known_manifest.closed_form_layer
    summary = summary_from_sums(sums, num_classes := len(class_names(model.task, model.labels)))
    if counts is not None and not counts.is_reduced:
        tested = (
            sum(counts.confusion.get((row, at), 0) for at in range(num_classes + 1)) for row in range(num_classes)
        )
        summary = replace(summary, test_class_counts=tuple(tested))
    if statistics_digest and layer is not None and task_spec(model.task).target is Target.CLASS:
        total = stored_sum(context.blobs, statistics_digest, layer)
        summary = replace(summary, class_counts=tuple(round(count) for count in total.counts.tolist()))
    check_summary(summary, num_classes)
    return summary
