"""A member's secrets and answers in one secure aggregation sum, as pure functions that answer each step only once.

Two different answers to one step, or one key used for two vectors, would reveal an update. Every result is therefore
stored (record.py) before anything derived from it is sent.
"""

import secrets
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from hashlib import sha256

from raflora.common.secure_aggregation import crypto
from raflora.common.secure_aggregation.messages import RevealedShares, Shares, open_segments
from raflora.common.secure_aggregation.roster import Attempt, Member, Roster
from raflora.common.secure_aggregation.shamir import SECRET_BYTES, SHARE_BYTES, split_secret
from raflora.worker.agent.guard.policy import PolicyRefused


@dataclass(frozen=True)
class Secrets:
    """The secrets of one attempt and the answers given so far. An empty field means that its step is still to come."""

    attempt: Attempt
    client_id: str
    update: str  # the digest or checksum of the trained factors that are summed
    channel_key: bytes
    mask_key: bytes
    roster: str = ""  # digest
    seeds: tuple[bytes, ...] = ()  # seeds of the self masks, one per segment
    shares: bytes = b""  # the shares message, as sent
    sharers: str = ""  # digest of the member list with which the vector was masked
    vector: str = ""  # digest of the masked vector; no other vector may use the same masks
    arrived: str = ""  # digest of the member list that was confirmed, or for which the sum was unmasked

    @classmethod
    def new(cls, attempt: Attempt, client_id: str, update: str) -> Secrets:
        """Create secrets with fresh keys."""
        return cls(attempt, client_id, update, crypto.new_key(), crypto.new_key())


def share(kept: Secrets, roster: Roster) -> Secrets:
    """Split the secrets into Shamir shares. Raises PolicyRefused for a second roster, or one without this site."""
    digest = roster.digest.hex()
    if kept.shares:
        _check_same(kept.roster, digest, "the roster", kept.attempt)
        return kept
    _check_keys(kept, roster)
    member = roster.member(kept.client_id)
    seeds = tuple(secrets.token_bytes(SECRET_BYTES) for _ in range(roster.segments_of(member)))
    divided = [split_secret(secret, roster.threshold, len(roster.members)) for secret in (kept.mask_key, *seeds)]
    sealed = {
        peer.client_id: crypto.seal(_channel(kept, peer, roster), b"".join(parts), peer.client_id)
        for peer, *parts in zip(roster.members, *divided, strict=True)
    }
    message = Shares(sealed, tuple(sha256(seed).digest() for seed in seeds)).to_bytes()
    return replace(kept, roster=digest, seeds=seeds, shares=message)


def agree_on_sharers(kept: Secrets, roster: Roster, sharers: Collection[str]) -> Secrets:
    """Fix the members used for pairwise masks. Raises PolicyRefused if the list has changed or is too short."""
    _check_shared(kept, roster)
    _check_list(kept.client_id, roster, sharers, among=set(roster.places))
    digest = _digest_of(sharers)
    if kept.sharers:
        _check_same(kept.sharers, digest, "the list of members that sent shares", kept.attempt)
    return replace(kept, sharers=digest)


def masks_of(
    kept: Secrets, roster: Roster, sharers: Collection[str], segment: int
) -> tuple[list[crypto.MaskStream], list[crypto.MaskStream]]:
    """Return the masks to add to a segment and the masks to subtract from it."""
    added = [crypto.MaskStream(kept.seeds[segment], segment)]
    subtracted: list[crypto.MaskStream] = []
    for peer in roster.owners(segment):
        if peer.client_id != kept.client_id and peer.client_id in sharers:
            pad = crypto.MaskStream(
                crypto.derive_shared_key(kept.mask_key, peer.mask_key, b"mask" + roster.digest), segment
            )
            (added if kept.client_id < peer.client_id else subtracted).append(pad)
    return added, subtracted


def fix_vector(kept: Secrets, digest: str) -> Secrets:
    """Fix the vector that may be sent. Raises PolicyRefused for a second one, as their difference is unmasked."""
    if kept.vector:
        _check_same(kept.vector, digest, "the masked vector", kept.attempt)
    return replace(kept, vector=digest)


def agree_on_arrivals(kept: Secrets, roster: Roster, sharers: Collection[str], arrived: Collection[str]) -> Secrets:
    """Fix the members whose vectors are unmasked. Raises PolicyRefused if a list has changed or is too short."""
    _check_shared(kept, roster)
    _check_same(kept.sharers, _digest_of(sharers), "the list of members that sent shares", kept.attempt)
    _check_list(kept.client_id, roster, arrived, among=set(sharers))
    digest = _digest_of(arrived)
    if kept.arrived:
        _check_same(kept.arrived, digest, "the list of members whose vectors arrived", kept.attempt)
    return replace(kept, arrived=digest)


def reveal_shares(
    kept: Secrets,
    roster: Roster,
    sealed: Mapping[str, bytes],
    arrived: Collection[str],
    confirmed_by: Collection[str] = (),
) -> tuple[Secrets, RevealedShares]:
    """Return the updated secrets and the shares to reveal for unmasking, given the members whose vectors arrived.

    Shares of both the mask key and a seed are never revealed for the same member. Raises PolicyRefused if a list has
    changed or is too short, or if the roster `is_confirmed` and too few have signed `arrived`.
    """
    kept = agree_on_arrivals(kept, roster, sealed, arrived)
    # A signer outside the list does not count: its noise and its masks are not in the sum.
    if roster.is_confirmed and (found := len(set(confirmed_by).intersection(arrived))) < roster.threshold:
        raise _refusal(
            kept.attempt,
            f"{found} members have signed this list of arrivals, but {roster.threshold} are needed; the others may "
            "have been told another list",
        )
    shares = {}
    for client_id, content in sealed.items():
        peer = roster.member(client_id)
        key = crypto.derive_shared_key(kept.channel_key, peer.channel_key, _purpose(client_id, roster))
        opened = crypto.unseal(key, content, kept.client_id, client_id)
        parts = [opened[at : at + SHARE_BYTES] for at in range(0, len(opened), SHARE_BYTES)]
        if client_id in arrived:
            shares[client_id] = tuple(parts[1 + segment] for segment in open_segments(roster, client_id, arrived))
        else:
            shares[client_id] = (parts[0],)
    return kept, RevealedShares(shares)


def _channel(kept: Secrets, peer: Member, roster: Roster) -> bytes:
    return crypto.derive_shared_key(kept.channel_key, peer.channel_key, _purpose(kept.client_id, roster))


def _purpose(sender: str, roster: Roster) -> bytes:
    return b"from " + sender.encode() + b" " + roster.digest


def _digest_of(client_ids: Collection[str]) -> str:
    return sha256("\n".join(sorted(client_ids)).encode()).hexdigest()


def _check_keys(kept: Secrets, roster: Roster) -> None:
    """Raise PolicyRefused unless the roster is for this attempt and lists this member with the keys it offered."""
    known = roster.places.get(kept.client_id)
    mine = roster.members[known - 1] if known else None
    keys = crypto.public_of(kept.channel_key), crypto.public_of(kept.mask_key)
    if roster.attempt != kept.attempt or mine is None or (mine.channel_key, mine.mask_key) != keys:
        raise _refusal(kept.attempt, "the roster does not match this site's offer")


def _check_shared(kept: Secrets, roster: Roster) -> None:
    if not kept.shares:
        raise _refusal(kept.attempt, "a step was requested before this site shared its secrets")
    _check_same(kept.roster, roster.digest.hex(), "the roster", kept.attempt)


def _check_list(me: str, roster: Roster, listed: Collection[str], among: set[str]) -> None:
    if me not in listed or not set(listed) <= among or len(set(listed)) < roster.threshold:
        raise _refusal(
            roster.attempt,
            f"a list of {len(listed)} members; {roster.threshold} or more of {len(among)} are expected, this site "
            "among them",
        )


def _check_same(before: str, now: str, what: str, attempt: Attempt) -> None:
    if before != now:
        raise _refusal(attempt, f"{what} has changed; two answers would reveal a single site's update")


def _refusal(attempt: Attempt, found: str) -> PolicyRefused:
    return PolicyRefused(f"secure aggregation in round {attempt.round}, attempt {attempt.attempt}: {found}")
