"""The warnings about input moments: of updates that had none, and of settings under which they reveal records."""

from collections.abc import Iterator
from dataclasses import replace

from raflora.coordinator.aggregation.report import RoundReport
from raflora.coordinator.federation.rounds import RoundRecord
from raflora.coordinator.federation.state import State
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


def missing_moment_warnings(record: RoundRecord, report: RoundReport) -> Iterator[tuple[str, str]]:
    """Yield the subject and the sentence of a warning if a round had updates without input moments."""
    reasons = "A site sends none with a privacy budget, a custom script or policy.may_send_input_moments = false"
    advice = "Add rounds while the test loss falls; see `raflora docs input-moments`"
    if report.lacks_moments:
        yield (
            "no input moments",
            f"round {record.number} took the plain mean of the core matrices, which learns more slowly: too few sites "
            f"sent input moments. {reasons}. A secure sum with such a site needs moments from at least four other "
            f"organizations. {advice}",
        )
    elif report.updates_without_moments:
        yield (
            "some updates had no input moments",
            f"{report.updates_without_moments} of the {len(record.contributions)} updates in round {record.number} had "
            f"no input moments, so the records behind them are learned more slowly. {reasons}. {advice}",
        )


def overlap_warning(manifest: Manifest, state: State) -> str:
    """Return a warning if the next round's records would overlap the parts that the latest one used, or else ""."""
    latest = state.open_training or (state.history[-1] if state.history else None)
    has_blocks = state.training is not None and state.training.passes is not None
    if not manifest.uses_moments or (manifest.epoch_parts == 1 and not has_blocks) or latest is None:
        return ""
    used = latest.training or manifest.training
    new = state.training or manifest.training
    if used.local_steps or (new.batch_size == used.batch_size and not new.local_steps):
        return ""
    return (
        "These settings change the parts of an epoch. Two rounds can then differ by a few records, which their input "
        f"moments can reveal. To keep the parts, set training.batch_size={used.batch_size} training.local_steps=0 "
        "before the next round"
    )
