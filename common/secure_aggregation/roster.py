"""The participants of one secure aggregation and the rules derived from them, which all parties compute identically.

A segment is the part of a vector that belongs to one rank partition, that is, the indices between two adjacent ranks
of the members. Its owners are the members that train it.
"""

import json
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property
from hashlib import sha256

MIN_ORGANISATIONS = 3  # per sum; with only two, each could derive the other's update
# The minimum number of distinct batches that a site trains on per round. An optimizer's first step moves every
# parameter up or down by the learning rate, and a few steps on the same records do almost the same. Each site's update
# could be recovered from a sum of such updates.
MIN_BATCHES = 4
# The roster reaches each member in one gRPC message of at most 4 MiB, and each member's reply is one message too.
_ROSTER_BYTES = 4_000_000
_MEMBER_BYTES = 1500  # name, keys, signature and a certificate issued by raFLoRA
_SEGMENT_BYTES = 45  # one share of a segment's secret
_NAME_BYTES = 200  # a member's name and numeric fields, excluding its keys
# The largest weight of one organization in a sum after dropouts; only the rest hides its update.
_MAX_ORGANIZATION_WEIGHT = 2 / 3


class MaskedStep(StrEnum):
    """The current step of an open round. Without secure aggregation, a round has only the first step."""

    WORK = "work"  # train or evaluate; with secure aggregation, a client replies with its keys
    SHARE = "share"  # secret-share among the clients that have trained
    MASK = "mask"  # send the masked changes
    CONFIRM = "confirm"  # sign the list of arrivals; only if the roster `is_confirmed`
    OPEN = "open"  # reveal the shares that unmask the sum

    @property
    def is_unmasking(self) -> bool:
        """Whether the list of arrivals is fixed and announced."""
        return self in (MaskedStep.CONFIRM, MaskedStep.OPEN)


@dataclass(frozen=True)
class Attempt:
    """The identifier of one aggregation attempt. Keys, shares and masks are valid for a single attempt only."""

    manifest_digest: str
    round: int
    attempt: int

    @property
    def is_training(self) -> bool:
        """Whether this is a training round's sum. The other kinds put their name before the manifest's digest."""
        return "/" not in self.manifest_digest


@dataclass(frozen=True)
class Member:
    """A client's entry in the roster, which all members see."""

    client_id: str
    organisation: str
    rank: int
    num_examples: int
    scaling: float  # the factor by which the client multiplies lora_B @ lora_A
    channel_key: bytes  # public X25519 key for encrypted messages between two members
    mask_key: bytes  # public X25519 key for pairwise masks
    has_cores: bool = True  # False: it left the federation's core matrices at zero, as a site with DP-SGD does
    noise: float = 0.0  # in a noised sum, the noise multiplier that its privacy budget requires
    shares_noise: bool = False  # it adds only a part of that noise, and relies on the others for the rest
    has_loss: bool = True  # False: it withholds its training loss
    confirms: bool = False  # it promises the consistency round, which a sum has if all its members do
    needs_confirmation: bool = False  # it shares its noise only in such a sum
    key_digest: str = ""  # of its certificate
    knows_token_layers: bool = False  # it leaves them out if the sum would not hide them, which a custom script cannot
    freezes_token_layers: bool = False  # it has not trained them


def threshold_of(members: int) -> int:
    """Return the number of members that must reveal shares to unmask a sum: more than two thirds.

    Each member signs only one list of arrivals. Two different lists can therefore get this many signatures only if a
    third of the members break this rule.
    """
    return 2 * members // 3 + 1


def largest_roster(num_ranks: int) -> int:
    """Return the maximum number of members in a sum with `num_ranks` distinct ranks."""
    return _ROSTER_BYTES // (_MEMBER_BYTES + _SEGMENT_BYTES * num_ranks)


def room_for_keys(members: int, num_ranks: int) -> int:
    """Return the maximum size in bytes of one member's keys for which the roster still fits in one message."""
    return _ROSTER_BYTES // members - _SEGMENT_BYTES * num_ranks - _NAME_BYTES


@dataclass(frozen=True)
class Roster:
    """The members and parameters of one aggregation attempt."""

    attempt: Attempt
    members: tuple[Member, ...]  # sorted by client id
    limit: float  # the clipping limit; see quantization.py
    min_organisations: int = MIN_ORGANISATIONS
    # For core matrices that are trained with the slices, which are part of the first segment:
    core_limit: float = 0.0  # their clipping limit, before a layer's factor; 0: there are none
    core_divisors: tuple[float, ...] = ()  # of each member's number of examples, as in Manifest.core_steps
    epoch_part: tuple[int, ...] = ()  # the plan's `part_number` and `epoch_parts`, if it has parts
    # The longest change of a row of lora_A and of a column of lora_B, in narrow words. Empty: they have 16 bits.
    change_bounds: tuple[float, ...] = ()

    @cached_property
    def digest(self) -> bytes:
        """The SHA-256 of all fields."""
        header = [self.attempt.manifest_digest, self.attempt.round, self.attempt.attempt]
        header += [self.limit.hex(), self.min_organisations]
        if self.core_limit:
            header += [self.core_limit.hex(), *(weight.hex() for weight in self.core_weights.values())]
        header += self.epoch_part
        header += [f"change bound {bound.hex()}" for bound in self.change_bounds]
        header += [f"{m.client_id} {m.noise.hex()} {m.shares_noise}" for m in self.members if m.noise]
        header += [m.key_digest for m in self.members if self.is_confirmed]  # all must accept the same signatures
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
        return sha256(json.dumps([header, members], separators=(",", ":")).encode()).digest()

    @cached_property
    def is_confirmed(self) -> bool:
        """Whether shares are revealed only for a list of arrivals that `threshold` of its members have signed."""
        return all(member.confirms for member in self.members)

    @property
    def scaled_limit(self) -> float:
        """The clipping limit for lora_B, which is summed with the clients' scaling folded in."""
        return self.limit * max(member.scaling for member in self.members)

    @property
    def threshold(self) -> int:
        """The number of members that must reveal shares to unmask the sum."""
        return threshold_of(len(self.members))

    @cached_property
    def places(self) -> Mapping[str, int]:
        """The 1-based position of each member, by client id."""
        return {member.client_id: place for place, member in enumerate(self.members, 1)}

    @cached_property
    def segments(self) -> tuple[tuple[int, int], ...]:
        """The half-open range of rank indices of each segment."""
        bounds = sorted({member.rank for member in self.members})
        return tuple(zip((0, *bounds), bounds, strict=False))

    def segments_of(self, member: Member) -> int:
        """Return the number of segments that a member owns. A member always owns the first ones."""
        return sum(high <= member.rank for _, high in self.segments)

    def member(self, client_id: str) -> Member:
        """Return the member with this client id. Raises KeyError if there is none."""
        return self.members[self.places[client_id] - 1]

    def owners(self, segment: int) -> tuple[Member, ...]:
        """Return the members that train this segment's rank indices."""
        return tuple(member for member in self.members if member.rank >= self.segments[segment][1])

    def weights(self, segment: int) -> Mapping[str, float]:
        """Return each owner's weight in a segment's sum. Weights follow num_examples and sum to 1."""
        return self._capped({member.client_id: float(member.num_examples) for member in self.owners(segment)})

    @cached_property
    def core_weights(self) -> Mapping[str, float]:
        """Each member's weight in the sum of the cores. All are 0 if too few organizations have trained theirs."""
        pairs = zip(self.members, self.core_divisors, strict=False)
        weights = self._capped({m.client_id: m.num_examples / divisor for m, divisor in pairs if m.has_cores})
        hides = self._hides(weights, weights)
        return {name: weights.get(name, 0.0) * hides for name in self.places}

    @cached_property
    def sums_loss(self) -> bool:
        """Whether the members add their training losses. If some withhold theirs, the rest must hide each other.

        The loss is unmasked with the first segment, so that must hold after the worst dropouts too.
        """
        if all(member.has_loss for member in self.members):
            return True
        return self._hides_after_dropouts({c: w for c, w in self.weights(0).items() if self.member(c).has_loss})

    @cached_property
    def sums_token_layers(self) -> bool:
        """Whether the members add their token layers. If some have frozen theirs, the rest must hide each other."""
        for segment in range(len(self.segments)):
            weights = self.weights(segment)
            trained = {c: weight for c, weight in weights.items() if not self.member(c).freezes_token_layers}
            if trained and trained != weights and not self._hides_after_dropouts(trained):
                return False
        return True

    @cached_property
    def clipping_weights(self) -> Mapping[str, float]:
        """Each member's weight in the share of clipped values. Unequal weights can show whose values they were."""
        return dict.fromkeys(self.places, 1 / len(self.members)) if self.core_limit else self.weights(0)

    def opens(self, segment: int, arrived: Collection[str]) -> bool:
        """Return whether a segment may be unmasked, given the clients whose vectors arrived."""
        if not segment and any(self.core_weights.values()) and not self._hides(self.core_weights, arrived):
            return False
        return self._hides(self.weights(segment), arrived)

    def _capped(self, amounts: Mapping[str, float]) -> Mapping[str, float]:
        """Normalize the amounts, with no organization above all others combined: the sum would be close to its own."""
        totals = self._by_organisation(amounts)
        largest = max(totals, key=lambda name: (totals[name], name), default="")
        others = sum(totals.values()) - totals.get(largest, 0.0)
        factor = min(1.0, others / totals[largest]) if others else 1.0
        capped = {
            c: amount * (factor if self.member(c).organisation == largest else 1.0) for c, amount in amounts.items()
        }
        whole = sum(capped.values())
        return {client_id: amount / whole for client_id, amount in capped.items()}

    def _hides(self, weights: Mapping[str, float], arrived: Collection[str]) -> bool:
        sent = self._by_organisation({c: weight for c, weight in weights.items() if weight and c in arrived})
        return self._are_hidden(sent.values())

    def _hides_after_dropouts(self, own: Mapping[str, float]) -> bool:
        weights = sorted(self._by_organisation(own).values(), reverse=True)
        return self._are_hidden(weights[:1] + weights[1 + len(self.members) - self.threshold :])

    def _are_hidden(self, sent: Collection[float]) -> bool:
        return len(sent) >= self.min_organisations and max(sent) <= _MAX_ORGANIZATION_WEIGHT * sum(sent)

    def _by_organisation(self, amounts: Mapping[str, float]) -> dict[str, float]:
        totals: dict[str, float] = {}
        for client_id, amount in amounts.items():
            organisation = self.member(client_id).organisation
            totals[organisation] = totals.get(organisation, 0.0) + amount
        return totals


def smaller_batch_advice(num_examples: int) -> str:
    """Return the remedy for a site whose records fill fewer than MIN_BATCHES batches."""
    if not (batch_size := num_examples // MIN_BATCHES):
        return "Add records"
    return (
        f"Add records, or have the operator run `raflora set training.batch_size={batch_size}` "
        "and then start the worker again"
    )
