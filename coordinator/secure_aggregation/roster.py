"""The roster of a secure aggregation round, reconstructed from its members' stored messages."""

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.modes import Protection, TrainedParts
from raflora.common.secure_aggregation.messages import Offer, Shares, check_marks, member_of, read_offer, read_shares
from raflora.common.secure_aggregation.report_roster import report_attempt, report_roster
from raflora.common.secure_aggregation.roster import Attempt, Roster
from raflora.common.secure_aggregation.signatures import signer_of
from raflora.common.secure_aggregation.training_roster import training_roster, with_narrow_words
from raflora.common.secure_aggregation.wide_sum import statistics_attempt, statistics_roster
from raflora.coordinator.federation.head import Head
from raflora.coordinator.federation.rounds import Assignment, Kind, OpenRound
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.stores.blobs import BlobStore


def roster_of(manifest: Manifest, opened: OpenRound, blobs: BlobStore, head: Head | None = None) -> Roster:
    """Build the round's roster, once its members are fixed. Blocking. Raises ProtocolTooOld as `check_offer` does."""
    attempt = attempt_of(manifest, opened)
    members = []
    plans = []
    for part in opened.assignments:
        if part.keys:
            offer = offer_of(part, blobs)
            check_offer(manifest, opened, offer, f"client {part.client_id!r}")
            signer = signer_of(offer, attempt, part.client_id, clock=None)  # its dates were checked on arrival
            members.append(member_of(offer, part.client_id, part.rank, signer))
            plans.append(offer.plan)
    if opened.kind is Kind.EVALUATE:
        return report_roster(attempt, members, plans, manifest.aggregation.min_organisations)
    if opened.kind is Kind.STATISTICS or manifest.protection is Protection.PRIVATE:
        return statistics_roster(attempt, members, manifest.aggregation.min_organisations)
    plan = _plan_of(manifest, opened, head)
    has_cores = manifest.trained_parts is TrainedParts.FACTORS_AND_CORE
    roster = training_roster(attempt, members, plan, manifest.aggregation.min_organisations, has_cores=has_cores)
    return with_narrow_words(roster, opened.change_bounds)


def check_offer(manifest: Manifest, opened: OpenRound, offer: Offer, whose: str) -> None:
    """Raise ProtocolTooOld if the offer's sender would derive another roster."""
    if opened.kind is Kind.TRAIN and manifest.protection is not Protection.PRIVATE:
        check_marks(offer, _plan_of(manifest, opened), whose)


def attempt_of(manifest: Manifest, opened: OpenRound) -> Attempt:
    """Return the identifier of this attempt: the manifest digest, the round number and the attempt number."""
    if opened.kind is Kind.STATISTICS:
        return statistics_attempt(manifest.digest, opened.attempt)
    return (report_attempt if opened.kind is Kind.EVALUATE else Attempt)(manifest.digest, opened.number, opened.attempt)


def offer_of(part: Assignment, blobs: BlobStore) -> Offer:
    """Read a member's keys. Blocking."""
    return read_offer(blobs.verify(part.keys).read_bytes(), f"client {part.client_id!r}")


def shares_of(part: Assignment, roster: Roster, blobs: BlobStore) -> Shares:
    """Read a member's secret shares, which are encrypted for the other members. Blocking."""
    return read_shares(blobs.verify(part.shares).read_bytes(), roster, roster.member(part.client_id))


def sharers_of(opened: OpenRound) -> frozenset[str]:
    """Return the IDs of the clients that have sent their secret shares."""
    return frozenset(part.client_id for part in opened.assignments if part.shares)


def arrived_of(opened: OpenRound) -> frozenset[str]:
    """Return the IDs of the clients whose masked updates have arrived."""
    return frozenset(part.client_id for part in opened.assignments if part.update)


def _plan_of(manifest: Manifest, opened: OpenRound, head: Head | None = None) -> TrainingPlan:
    num_sites = len(opened.assignments)
    return manifest.plan(
        opened.number, "", num_rounds=opened.num_rounds, head=head, training=opened.training, num_sites=num_sites
    )
