"""Who takes part in one masked sum, and the rules that follow from it: everybody computes them alike.

A **segment** is the part of a vector that belongs to one rank partition, the indices between two neighbouring ranks of
the members. Its owners are those who train it.
"""

import json
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property
from hashlib import sha256

MIN_ORGANISATIONS = 3  # in a sum: of two, each would know the other's part
# That a site trains on in a round, each of other records. An optimizer's first step moves every number by the learning
# rate, up or down, and a few such steps on the same records hardly less: out of such a sum each site's can be read.
MIN_BATCHES = 4
# All members are told of all in one message, which gRPC takes up to 4 MiB, and each answers all in one.
_ROSTER_BYTES = 4_000_000
_MEMBER_BYTES = 1500  # name, keys, signature and a certificate of ours
_SEGMENT_BYTES = 45  # of each segment's secret, once it is divided
_NAME_BYTES = 200  # and numbers, beside the keys
_MOST = 2 / 3  # of a sum that one organisation may weigh once others were lost: the rest is all that hides it


class MaskedStep(StrEnum):
    """What an open round asks now. Where updates are masked it takes all steps, else it has the first one alone."""

    WORK = "work"  # train, or evaluate; who masks its update answers with keys
    SHARE = "share"  # divide secrets among those who have trained
    MASK = "mask"  # send the masked changes
    OPEN = "open"  # hand out what opens their sum


@dataclass(frozen=True)
class Attempt:
    """Which sum; nothing that was made for one is of any use in another."""

    manifest_digest: str
    round: int
    attempt: int


@dataclass(frozen=True)
class Member:
    """One client, as everybody is told of it."""

    client_id: str
    organisation: str
    rank: int
    num_examples: int
    scaling: float  # before its lora_B lora_A
    channel_key: bytes  # X25519, public: for what only one other member may read
    mask_key: bytes  # X25519, public: for the pads that two members share


def threshold_of(members: int) -> int:
    """How many of a roster's members must answer to open its sum: more than two thirds.

    Each of them answers one list only, so that two lists could be opened only if a third of them break that rule.
    """
    return 2 * members // 3 + 1


def largest_roster(num_ranks: int) -> int:
    """How many members a sum can have that train at so many different ranks."""
    return _ROSTER_BYTES // (_MEMBER_BYTES + _SEGMENT_BYTES * num_ranks)


def room_for_keys(members: int, num_ranks: int) -> int:
    """The bytes that one member's keys may have, so that all can be told of them."""
    return _ROSTER_BYTES // members - _SEGMENT_BYTES * num_ranks - _NAME_BYTES


@dataclass(frozen=True)
class Roster:
    """Who sums what with whom."""

    attempt: Attempt
    members: tuple[Member, ...]  # by client id
    limit: float  # see words.py
    min_organisations: int = MIN_ORGANISATIONS

    @cached_property
    def digest(self) -> bytes:
        """Of all that is in it."""
        told = [self.attempt.manifest_digest, self.attempt.round, self.attempt.attempt]
        told += [self.limit.hex(), self.min_organisations]
        members = [
            [
                m.client_id,
                m.organisation,
                m.rank,
                m.num_examples,
                m.scaling.hex(),
                m.channel_key.hex(),
                m.mask_key.hex(),
            ]
            for m in self.members
        ]
        return sha256(json.dumps([told, members], separators=(",", ":")).encode()).digest()

    @property
    def scaled_limit(self) -> float:
        """The largest change of a number of lora_B, which is summed with the clients' scaling."""
        return self.limit * max(member.scaling for member in self.members)

    @property
    def threshold(self) -> int:
        """How many must answer."""
        return threshold_of(len(self.members))

    @cached_property
    def places(self) -> Mapping[str, int]:
        """Every member's number, from 1."""
        return {member.client_id: place for place, member in enumerate(self.members, 1)}

    @cached_property
    def segments(self) -> tuple[tuple[int, int], ...]:
        """The rank indices of each, from (inclusive) and to (exclusive)."""
        bounds = sorted({member.rank for member in self.members})
        return tuple(zip((0, *bounds), bounds, strict=False))

    def segments_of(self, member: Member) -> int:
        """How many segments a member has: the first ones."""
        return sum(high <= member.rank for _, high in self.segments)

    def member(self, client_id: str) -> Member:
        """One of them. Raises KeyError."""
        return self.members[self.places[client_id] - 1]

    def owners(self, segment: int) -> tuple[Member, ...]:
        """Who trains these rank indices."""
        return tuple(member for member in self.members if member.rank >= self.segments[segment][1])

    def weights(self, segment: int) -> Mapping[str, float]:
        """Every owner's share of a segment's sum, by examples; together 1.

        An organisation counts for no more than all others together, or the sum would be nearly its own update.
        """
        owners = self.owners(segment)
        totals = _by_organisation({m.client_id: float(m.num_examples) for m in owners}, owners)
        largest = max(totals, key=lambda name: (totals[name], name))
        others = sum(totals.values()) - totals[largest]
        factor = min(1.0, others / totals[largest]) if others else 1.0
        capped = {m.client_id: m.num_examples * (factor if m.organisation == largest else 1.0) for m in owners}
        whole = sum(capped.values())
        return {client_id: examples / whole for client_id, examples in capped.items()}

    def opens(self, segment: int, arrived: Collection[str]) -> bool:
        """Whether a segment may be opened that these clients have sent."""
        owners = [member for member in self.owners(segment) if member.client_id in arrived]
        weights = self.weights(segment)
        sent = _by_organisation({m.client_id: weights[m.client_id] for m in owners}, owners)
        return len(sent) >= self.min_organisations and max(sent.values()) <= _MOST * sum(sent.values())


def _by_organisation(amounts: Mapping[str, float], members: Collection[Member]) -> dict[str, float]:
    totals: dict[str, float] = {}
    for member in members:
        totals[member.organisation] = totals.get(member.organisation, 0.0) + amounts[member.client_id]
    return totals
