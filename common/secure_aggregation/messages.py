"""The JSON messages of secure aggregation. The coordinator stores them and relays each part to its recipient.

Every reader validates a message against the roster and raises InvalidRequest if it does not match.
"""

import json
from base64 import b64decode, b64encode
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any

from raflora.common.auth.certificates import Certificate
from raflora.common.errors import InvalidRequest, ProtocolTooOld
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.secure_aggregation.crypto import KEY_BYTES, SEAL_BYTES
from raflora.common.secure_aggregation.roster import Member, Roster
from raflora.common.secure_aggregation.shamir import SHARE_BYTES

MAX_OFFERED_NOISE = 1e6
_MAX_OFFER_BYTES = 16 << 10  # two keys, a signature and a certificate
_DIGEST_BYTES = 32
_OFFERED = {
    "channel_key": str,
    "mask_key": str,
    "num_examples": int,
    "scaling": float,
    "plan": str,
    "certificate": str,
    "signature": str,
}
_FLAGS = ("has_cores", "has_loss")  # written only if false
# Marks at the end of an offer's plan, which is signed.
OMITS_STEP_WEIGHTS = " knows moments"  # stored offers have these words
HAS_STEP_WEIGHTS = " has step weights"
BALANCES_SITES = " balances sites"
KNOWS_TOKEN_LAYERS = " knows token layers"  # noqa: S105
FREEZES_TOKEN_LAYERS = " freezes token layers"  # noqa: S105
CONFIRMS = " confirms"
NEEDS_CONFIRMATION = " needs confirmation"


@dataclass(frozen=True)
class Offer:
    """A member's public keys for one attempt, signed if members have certificates."""

    channel_key: bytes
    mask_key: bytes
    num_examples: int
    scaling: float
    plan: str  # digest of the member's training plan, which must be the same for all members
    certificate: str = ""  # PEM
    signature: bytes = b""
    has_cores: bool = True  # this field and the next three are as in Member
    noise: float = 0.0
    shares_noise: bool = False
    has_loss: bool = True

    @property
    def confirms(self) -> bool:
        """As in Member. A promise without a certificate is void."""
        return bool(self.certificate) and self.plan.endswith(CONFIRMS)

    def to_bytes(self) -> bytes:
        """Serialize the message."""
        return _written(
            {
                "channel_key": _text(self.channel_key),
                "mask_key": _text(self.mask_key),
                "num_examples": self.num_examples,
                "scaling": self.scaling,
                "plan": self.plan,
                "certificate": self.certificate,
                "signature": _text(self.signature),
                **{name: False for name in _FLAGS if not getattr(self, name)},
                **({"noise": self.noise, "shares_noise": self.shares_noise} if self.noise else {}),
            }
        )


@dataclass(frozen=True)
class Shares:
    """The shares of a member's secrets, encrypted for each member, with digests to verify the recovered seeds."""

    sealed: Mapping[str, bytes]  # by receiver
    seed_digests: tuple[bytes, ...]  # SHA-256 of the seed of each of its segments

    def to_bytes(self) -> bytes:
        """Serialize the message."""
        sealed = {client_id: _text(content) for client_id, content in sorted(self.sealed.items())}
        return _written({"sealed": sealed, "seed_digests": [_text(digest) for digest in self.seed_digests]})


@dataclass(frozen=True)
class RevealedShares:
    """The shares that a member reveals: for each member, either of its unmasked segments' seeds or of its mask key."""

    shares: Mapping[str, tuple[bytes, ...]]

    def to_bytes(self) -> bytes:
        """Serialize the message."""
        return _written({client_id: [_text(s) for s in shares] for client_id, shares in sorted(self.shares.items())})


def read_offer(content: bytes, whose: str) -> Offer:
    """Parse and validate a member's key offer."""
    if len(content) > _MAX_OFFER_BYTES:
        raise InvalidRequest(f"{whose}: keys of {len(content)} bytes; at most {_MAX_OFFER_BYTES} are accepted")
    payload = _read(content, whose, None)
    flags = {name: payload.pop(name, True) for name in _FLAGS}
    noise = payload.pop("noise", 0.0)
    shares_noise = payload.pop("shares_noise", False)
    if not (isinstance(noise, float) and 0 <= noise <= MAX_OFFERED_NOISE and isinstance(shares_noise, bool)):
        raise InvalidRequest(f"{whose}: the key offer has an invalid noise multiplier")
    if set(payload) != set(_OFFERED) or not all(isinstance(flag, bool) for flag in flags.values()):
        raise InvalidRequest(f"{whose}: not a secure aggregation message")
    wrong = next((name for name, kind in _OFFERED.items() if type(payload[name]) is not kind), None)
    if wrong or payload["num_examples"] < 1 or not 0 < payload["scaling"] < inf:
        raise InvalidRequest(f"{whose}: the key offer has an invalid {wrong or 'num_examples or scaling'}")
    return Offer(
        _bytes(payload["channel_key"], KEY_BYTES, whose),
        _bytes(payload["mask_key"], KEY_BYTES, whose),
        payload["num_examples"],
        payload["scaling"],
        payload["plan"],
        payload["certificate"],
        _bytes(payload["signature"], None, whose),
        noise=noise,
        shares_noise=shares_noise and bool(noise),
        **flags,
    )


def member_of(offer: Offer, client_id: str, rank: int, signer: Certificate | None) -> Member:
    """Build a client's roster entry from its offer."""
    return Member(
        client_id=client_id,
        organisation=client_id if signer is None else signer.subject.organisation,
        rank=rank,
        num_examples=offer.num_examples,
        scaling=offer.scaling,
        channel_key=offer.channel_key,
        mask_key=offer.mask_key,
        has_cores=offer.has_cores,
        noise=offer.noise,
        shares_noise=offer.shares_noise,
        has_loss=offer.has_loss,
        confirms=offer.confirms,
        needs_confirmation=offer.plan.removesuffix(CONFIRMS).endswith(NEEDS_CONFIRMATION),
        key_digest="" if signer is None else signer.key_digest,
        knows_token_layers=KNOWS_TOKEN_LAYERS in offer.plan,
        freezes_token_layers=FREEZES_TOKEN_LAYERS in offer.plan,
    )


def check_marks(offer: Offer, plan: TrainingPlan, whose: str) -> None:
    """Raise ProtocolTooOld unless the offer for a training round promises the weights that this plan asks for."""
    asked = {
        OMITS_STEP_WEIGHTS: plan.omits_step_weights,
        HAS_STEP_WEIGHTS: plan.has_step_weights,
        BALANCES_SITES: plan.balances_sites,
    }
    if lacking := [mark for mark, is_asked in asked.items() if is_asked and mark not in offer.plan]:
        raise ProtocolTooOld(
            f"{whose}: its keys lack the mark {lacking[0]!r}, which this sum needs; upgrade the worker"
        )


def read_shares(content: bytes, roster: Roster, member: Member) -> Shares:
    """Parse and validate one member's shares, which must cover every member of the roster."""
    whose = f"client {member.client_id!r}"
    segments = roster.segments_of(member)
    payload = _read(content, whose, {"sealed", "seed_digests"})
    length = (1 + segments) * SHARE_BYTES + SEAL_BYTES
    sealed = _by_member(payload["sealed"], set(roster.places), whose)
    digests = _list(payload["seed_digests"], segments, whose)
    return Shares(
        {client_id: _bytes(text, length, whose) for client_id, text in sealed.items()},
        tuple(_bytes(text, _DIGEST_BYTES, whose) for text in digests),
    )


def read_revealed_shares(
    content: bytes, roster: Roster, sharers: Collection[str], arrived: Collection[str], whose: str
) -> RevealedShares:
    """Parse and validate the shares that one member reveals after it learns whose vectors arrived."""
    payload = _by_member(_read(content, whose, None), set(sharers), whose)
    shares = {}
    for client_id, texts in payload.items():
        count = len(open_segments(roster, client_id, arrived)) if client_id in arrived else 1
        shares[client_id] = tuple(_bytes(text, SHARE_BYTES, whose) for text in _list(texts, count, whose))
    return RevealedShares(shares)


def open_segments(roster: Roster, client_id: str, arrived: Collection[str]) -> tuple[int, ...]:
    """Return the segments to unmask for a member whose vector has arrived."""
    owned = range(roster.segments_of(roster.member(client_id)))
    return tuple(segment for segment in owned if roster.opens(segment, arrived))


def _written(payload: Mapping[str, Any]) -> bytes:
    return json.dumps(payload, separators=(",", ":")).encode()


def _text(content: bytes) -> str:
    return b64encode(content).decode()


def _read(content: bytes, whose: str, fields: set[str] | None) -> dict[str, Any]:
    """Parse a JSON object that has exactly these fields, or any fields if `fields` is None."""
    try:
        payload = json.loads(content)
    except ValueError, RecursionError:
        payload = None
    if not isinstance(payload, dict) or (fields is not None and set(payload) != fields):
        raise InvalidRequest(f"{whose}: not a secure aggregation message")
    return payload


def _by_member(payload: Any, expected: set[str], whose: str) -> Mapping[str, Any]:
    if not isinstance(payload, dict) or set(payload) != expected:
        raise InvalidRequest(f"{whose}: the message does not list exactly the {len(expected)} expected members")
    return payload


def _list(payload: Any, length: int, whose: str) -> Sequence[Any]:
    if not isinstance(payload, list) or len(payload) != length:
        raise InvalidRequest(f"{whose}: {length} entries are expected")
    return payload


def _bytes(text: Any, length: int | None, whose: str) -> bytes:
    try:
        content = b64decode(text, validate=True)
    except TypeError, ValueError:
        raise InvalidRequest(f"{whose}: a field is not valid base64") from None
    if length is not None and len(content) != length:
        raise InvalidRequest(f"{whose}: a field of {len(content)} bytes; {length} are expected")
    return content
