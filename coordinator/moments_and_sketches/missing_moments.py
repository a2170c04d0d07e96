"""The count of a round's updates without input moments, from which the status warns."""

from dataclasses import replace

from raflora.coordinator.aggregation.report import RoundReport
from raflora.coordinator.federation.step import Aggregate
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.secure_aggregation.roster import roster_of
from raflora.coordinator.stores.blobs import FileBlobs


def with_missing_moments(report: RoundReport, command: Aggregate, manifest: Manifest, blobs: FileBlobs) -> RoundReport:
    """Add to the report how many of the round's updates were merged without input moments."""
    if not manifest.adapter.merges_by_moments:
        return report
    senders = [each.client_id for each in command.inputs if manifest.has_moments(each.rank, each.update.size_bytes)]
    if senders and command.masked is not None:  # all vectors of a sum have the same size
        roster = roster_of(manifest, command.masked, blobs, command.head)
        senders = [name for name in senders if roster.member(name).has_moments]
    return replace(report, lacks_moments=not senders, updates_without_moments=len(command.inputs) - len(senders))
