"""What the members of a masked sum send, as JSON: the coordinator keeps it, and hands each what is for it.

Every message is checked against the roster by whoever reads it; what does not fit raises InvalidRequest.
"""

import binascii
import json
from base64 import b64decode, b64encode
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any

from raflora.common.errors import InvalidRequest
from raflora.common.secure_aggregation.crypto import KEY_BYTES, SEAL_BYTES
from raflora.common.secure_aggregation.roster import Member, Roster
from raflora.common.secure_aggregation.shamir import SHARE_BYTES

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


@dataclass(frozen=True)
class Offer:
    """A member's keys for one attempt; signed where members have certificates."""

    channel_key: bytes
    mask_key: bytes
    num_examples: int
    scaling: float
    plan: str  # digest of how it was told to train: all members must have been told the same
    certificate: str = ""  # PEM
    signature: bytes = b""

    def to_bytes(self) -> bytes:
        """As it is sent."""
        return _written(
            {
                "channel_key": _text(self.channel_key),
                "mask_key": _text(self.mask_key),
                "num_examples": self.num_examples,
                "scaling": self.scaling,
                "plan": self.plan,
                "certificate": self.certificate,
                "signature": _text(self.signature),
            }
        )


@dataclass(frozen=True)
class Shares:
    """A member's secrets, divided: sealed for each member, and by what they will be known again."""

    sealed: Mapping[str, bytes]  # by receiver
    seed_digests: tuple[bytes, ...]  # SHA-256 of the seed of each of its segments

    def to_bytes(self) -> bytes:
        """As it is sent."""
        sealed = {client_id: _text(content) for client_id, content in sorted(self.sealed.items())}
        return _written({"sealed": sealed, "seed_digests": [_text(digest) for digest in self.seed_digests]})


@dataclass(frozen=True)
class Opening:
    """What a member hands out of others' secrets: of each either the seeds of its open segments, or its mask key."""

    shares: Mapping[str, tuple[bytes, ...]]

    def to_bytes(self) -> bytes:
        """As it is sent."""
        return _written({client_id: [_text(s) for s in shares] for client_id, shares in sorted(self.shares.items())})


def read_offer(content: bytes, whose: str) -> Offer:
    """The keys in these bytes."""
    if len(content) > _MAX_OFFER_BYTES:
        raise InvalidRequest(f"{whose}: keys of {len(content)} bytes; at most {_MAX_OFFER_BYTES} are accepted")
    told = _read(content, whose, set(_OFFERED))
    wrong = next((name for name, kind in _OFFERED.items() if type(told[name]) is not kind), None)
    if wrong or told["num_examples"] < 1 or not 0 < told["scaling"] < inf:
        raise InvalidRequest(f"{whose}: keys whose {wrong or 'num_examples or scaling'} cannot be meant")
    return Offer(
        _bytes(told["channel_key"], KEY_BYTES, whose),
        _bytes(told["mask_key"], KEY_BYTES, whose),
        told["num_examples"],
        told["scaling"],
        told["plan"],
        told["certificate"],
        _bytes(told["signature"], None, whose),
    )


def read_shares(content: bytes, roster: Roster, member: Member) -> Shares:
    """The shares of one member, for everybody in the roster."""
    whose, segments = f"client {member.client_id!r}", roster.segments_of(member)
    told = _read(content, whose, {"sealed", "seed_digests"})
    length = (1 + segments) * SHARE_BYTES + SEAL_BYTES
    sealed = _by_member(told["sealed"], set(roster.places), whose)
    digests = _list(told["seed_digests"], segments, whose)
    return Shares(
        {client_id: _bytes(text, length, whose) for client_id, text in sealed.items()},
        tuple(_bytes(text, _DIGEST_BYTES, whose) for text in digests),
    )


def read_opening(
    content: bytes, roster: Roster, sharers: Collection[str], arrived: Collection[str], whose: str
) -> Opening:
    """What one member hands out, once it was told who has arrived."""
    told = _by_member(_read(content, whose, None), set(sharers), whose)
    shares = {}
    for client_id, texts in told.items():
        count = len(open_segments(roster, client_id, arrived)) if client_id in arrived else 1
        shares[client_id] = tuple(_bytes(text, SHARE_BYTES, whose) for text in _list(texts, count, whose))
    return Opening(shares)


def open_segments(roster: Roster, client_id: str, arrived: Collection[str]) -> tuple[int, ...]:
    """Which segments of a member whose vector has arrived are opened."""
    owned = range(roster.segments_of(roster.member(client_id)))
    return tuple(segment for segment in owned if roster.opens(segment, arrived))


def _written(told: Mapping[str, Any]) -> bytes:
    return json.dumps(told, separators=(",", ":")).encode()


def _text(content: bytes) -> str:
    return b64encode(content).decode()


def _read(content: bytes, whose: str, fields: set[str] | None) -> dict[str, Any]:
    """A JSON object with exactly these fields; None: with any."""
    try:
        told = json.loads(content)
    except (ValueError, RecursionError):
        told = None
    if not isinstance(told, dict) or (fields is not None and set(told) != fields):
        raise InvalidRequest(f"{whose}: no message of a masked sum")
    return told


def _by_member(told: Any, expected: set[str], whose: str) -> Mapping[str, Any]:
    if not isinstance(told, dict) or set(told) != expected:
        raise InvalidRequest(f"{whose}: a message for others than the {len(expected)} members whom it is for")
    return told


def _list(told: Any, length: int, whose: str) -> Sequence[Any]:
    if not isinstance(told, list) or len(told) != length:
        raise InvalidRequest(f"{whose}: {length} entries are expected")
    return told


def _bytes(text: Any, length: int | None, whose: str) -> bytes:
    try:
        content = b64decode(text, validate=True)
    except (binascii.Error, TypeError, ValueError):
        raise InvalidRequest(f"{whose}: a field that is no base64") from None
    if length is not None and len(content) != length:
        raise InvalidRequest(f"{whose}: a field of {len(content)} bytes; {length} are expected")
    return content
