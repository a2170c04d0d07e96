"""Immutable records of the closed-form head: whose statistics it contains, and which clients were asked for theirs."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from raflora.coordinator.federation.claims import PrivacyClaim, weakest
from raflora.coordinator.federation.rounds import OpenRound

DECLINED = "policy_refused:"  # the prefix of a failure that asking again cannot fix


@dataclass(frozen=True)
class Asked:
    """How often a client was asked for its head statistics."""

    times: int = 0
    after_round: int = -1  # the latest published round when it was last asked
    is_final: bool = False  # it declined, or its statistics are in a secure sum that was not unmasked


@dataclass(frozen=True)
class Retraining:
    """A rollback that leaves a removed site's data behind. No later rollback returns to an adapter that holds them."""

    after_round: int
    to_round: int
    start_digest: str = ""  # for round 0, the initial adapter without a computed head
    dropped_head: Mapping[str, int] = field(default_factory=dict)  # its `Head.since`; empty: the head is kept


@dataclass(frozen=True)
class Head:
    """The outcome of all exchanges of head statistics so far. It outlasts any change in a client's membership."""

    statistics_digest: str = ""  # the sum of all counted statistics; empty: no head was computed
    adapter_digest: str = ""  # the latest adapter with a newer head, until the next round is published
    counted: tuple[str, ...] = ()  # the clients whose statistics are in the sum, sorted
    missing_classes: int = 0  # classes without any record in the sum
    site_impurities: float = 0.0  # the sum of the counted clients' label impurities
    skew_factor: float = 1.0  # scales the learning rate down under label skew (aggregation/closed_form_head.py)
    is_trained: bool = False  # the first exchange gave no head, so there is never another
    failure: str = ""  # why the latest exchange gave no head
    asked: Mapping[str, Asked] = field(default_factory=dict)
    exchanges: int = 0  # opened so far
    after_round: int = 0  # the latest published round when the latest exchange opened
    in_a_row: int = 0  # exchanges opened after that round
    ended_at: float = 0.0  # of the latest exchange
    is_outdated: bool = False  # a rollback restored an adapter whose head may lack some of the counted statistics
    answered: tuple[str, ...] = ()  # a private head's sums so far; `statistics_digest` then names their whitening
    claims: Mapping[str, PrivacyClaim] = field(default_factory=dict)  # of the clients whose statistics all had noise

    @property
    def since(self) -> Mapping[str, int]:
        """For each counted client, the last round whose adapter lacks its statistics."""
        return {name: self.asked.get(name, Asked()).after_round for name in self.counted}

    def back_at(self, number: int) -> Head:
        """Return a copy for the time after a rollback to this round. The sum keeps all statistics."""
        is_older = self.after_round >= max(1, number)  # round 0 has the head that was computed before round 1
        return replace(self, adapter_digest="", is_outdated=is_older and bool(self.statistics_digest))

    def asking(self, opened: OpenRound, after_round: int) -> Head:
        """Return a copy that records an exchange that has just opened."""
        names = (assignment.client_id for assignment in opened.assignments)
        asked = {name: Asked(self.asked.get(name, Asked()).times + 1, after_round) for name in names}
        in_a_row = self.in_a_row + 1 if after_round == self.after_round else 1
        return replace(
            self, asked={**self.asked, **asked}, exchanges=opened.attempt, after_round=after_round, in_a_row=in_a_row
        )

    def claims_with(self, summed: OpenRound) -> Mapping[str, PrivacyClaim]:
        """Return `claims` once the noised sum of this exchange is in the head."""
        counted = set(self.counted)
        found = dict[str, PrivacyClaim | None](self.claims)
        for name, claim in ((a.client_id, a.claim) for a in summed.assignments if a.update is not None):
            found[name] = weakest(found.get(name), claim) if name in counted else claim
        return {name: claim for name, claim in found.items() if claim is not None}

    def after(self, ended: OpenRound) -> Head:
        """Return a copy that records which clients of a finished exchange must not be asked again."""
        # Two secure sums that differ in one member would reveal that member's statistics.
        final = (a.client_id for a in ended.assignments if a.failure.startswith(DECLINED) or (a.keys and a.update))
        return replace(self, asked={**self.asked, **{name: replace(self.asked[name], is_final=True) for name in final}})
